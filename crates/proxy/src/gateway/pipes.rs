//! Kernel pipes that move bytes between sockets without copying them to user space. Not here: when they are
//! used.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use etch_host::system::splice_pipe;

/// What a pipe should hold: the more, the fewer calls. The kernel may give less.
const SIZE: usize = 256 * 1024;
/// So many are kept for later; the others are closed.
const KEPT: usize = 32;

/// A pipe's two ends.
pub(super) struct Pipe {
    /// Where bytes come out.
    pub(super) out: OwnedFd,
    /// Where they go in.
    pub(super) into: OwnedFd,
    _counted: Rc<()>,
}

/// The pipes of one thread.
pub(super) struct Pipes {
    /// All of them are empty.
    idle: RefCell<Vec<Pipe>>,
    /// Each open pipe has a clone.
    open: Rc<()>,
    max: usize,
}

impl Pipes {
    /// At most `max` are open at a time: clients that do not read would otherwise use up the descriptors.
    pub(super) fn new(max: usize) -> Self {
        Self { idle: RefCell::default(), open: Rc::default(), max }
    }

    /// A pipe, or none if no more can be opened.
    pub(super) fn take(&self) -> Option<Pipe> {
        if let Some(pipe) = self.idle.borrow_mut().pop() {
            return Some(pipe);
        }
        if Rc::strong_count(&self.open) > self.max {
            return None;
        }
        let (out, into) = splice_pipe(SIZE)?;
        Some(Pipe { out, into, _counted: Rc::clone(&self.open) })
    }

    /// Gives an empty pipe back.
    pub(super) fn give(&self, pipe: Pipe) {
        let mut kept = self.idle.borrow_mut();
        if kept.len() < KEPT {
            kept.push(pipe);
        }
    }

    /// How many wait for use.
    #[cfg(test)]
    pub(super) fn idle(&self) -> usize {
        self.idle.borrow().len()
    }
}

/// What one call may move at the most: all that a pipe holds.
pub(super) const AT_ONCE: usize = SIZE;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_pipes_are_open_than_allowed() {
        let pipes = Pipes::new(2);
        let mut taken: Vec<Pipe> = std::iter::from_fn(|| pipes.take()).take(10).collect();
        assert_eq!(taken.len(), 2);
        taken.pop();
        assert!(pipes.take().is_some());
    }
}
