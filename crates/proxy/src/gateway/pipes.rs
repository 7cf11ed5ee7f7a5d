//! Kernel pipes that move bytes between sockets without copying them to user space.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use etch_os::system::splice_pipe;

/// The capacity in bytes that is requested for each pipe. A larger pipe needs fewer system calls.
/// The kernel may grant less.
const SIZE: usize = 256 * 1024;
/// The maximum number of unused pipes that a thread keeps open for reuse.
const IDLE_MAX: usize = 32;

/// A pipe's two ends.
pub(super) struct Pipe {
    /// The read end.
    pub(super) out: OwnedFd,
    /// The write end.
    pub(super) into: OwnedFd,
    _counted: Rc<()>,
}

/// The pipes of one thread.
pub(super) struct Pipes {
    /// The pool of unused pipes, all of which are empty.
    idle: RefCell<Vec<Pipe>>,
    /// Counts the open pipes: each holds a clone of this `Rc`.
    open: Rc<()>,
    max: usize,
}

impl Pipes {
    /// Creates a pool that allows `max` open pipes. Without a limit, clients that do not read would
    /// use up the file descriptors.
    pub(super) fn new(max: usize) -> Self {
        Self { idle: RefCell::default(), open: Rc::default(), max }
    }

    /// Takes an unused pipe from the pool, or opens a new pipe. Returns `None` if no more pipes can
    /// be opened.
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

    /// Returns an empty pipe to the pool, or closes the pipe if the pool is full.
    pub(super) fn give(&self, pipe: Pipe) {
        let mut kept = self.idle.borrow_mut();
        if kept.len() < IDLE_MAX {
            kept.push(pipe);
        }
    }

    /// The number of idle pipes.
    #[cfg(test)]
    pub(super) fn idle(&self) -> usize {
        self.idle.borrow().len()
    }
}

/// The most bytes for one `splice`.
pub(super) const SPLICE_BYTES_MAX: usize = SIZE;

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
