//! Iterates over a bucket in key order.

use std::io;

use super::damage::Findings;
use super::page::{IS_BUCKET, MAX_DEPTH, Page, Paging, View, compare, damaged};
use super::read_ahead::{Direction, Leaves, ReadAhead};

/// A key and its value, borrowed from the mapped file.
pub type Row<'s> = (&'s [u8], &'s [u8]);

/// A cursor over a bucket of a snapshot. A new cursor is positioned before the first key.
///
/// After returning an error for a damaged value ([`Damage::row`](super::Damage::row)), the cursor
/// is on that row and can continue.
pub struct Cursor<'s> {
    position: Position<'s>,
    findings: &'s Findings,
}

impl<'s> Cursor<'s> {
    pub(super) fn new(position: Position<'s>, findings: &'s Findings) -> Self {
        Self { position, findings }
    }

    /// Moves to the first key at or after `key`, and returns its row.
    pub fn seek(&mut self, key: &[u8]) -> io::Result<Option<Row<'s>>> {
        self.findings.note(self.position.seek(key))
    }

    /// Moves the cursor to the last key of the bucket, and returns its row.
    pub fn last(&mut self) -> io::Result<Option<Row<'s>>> {
        self.findings.note(self.position.last())
    }

    /// Moves to the next key. Returns `None` after the last key.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> io::Result<Option<Row<'s>>> {
        self.findings.note(self.position.next())
    }

    /// Moves to the previous key. Returns `None` before the first key.
    pub fn prev(&mut self) -> io::Result<Option<Row<'s>>> {
        self.findings.note(self.position.prev())
    }

    /// Returns the value of `key`. The cursor moves to `key`, or to the following key if `key` does
    /// not exist.
    ///
    /// A key in the current leaf or in a sibling leaf is found without descending from the root.
    /// The very next key is the fastest case.
    pub fn get(&mut self, key: &[u8]) -> io::Result<Option<&'s [u8]>> {
        self.findings.note(self.position.get(key))
    }
}

/// The path from the root of a bucket to a key. Its methods are those of [`Cursor`].
pub(super) struct Position<'s> {
    view: View<'s>,
    root: Option<Page<'s>>,
    /// The pages from the root to the current leaf, each with the index of the selected element.
    stack: Vec<(Page<'s>, usize)>,
    state: State,
    /// Set while the cursor goes from leaf to leaf in one direction.
    ahead: Option<(Direction, Box<ReadAhead<'s>>)>,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Before,
    /// The cursor is on the element at the top of the stack.
    On,
    After,
}

impl<'s> Position<'s> {
    pub(super) fn new(view: View<'s>, root: Option<Page<'s>>) -> Self {
        Self { view, root, stack: Vec::new(), state: State::Before, ahead: None }
    }

    pub fn seek(&mut self, key: &[u8]) -> io::Result<Option<Row<'s>>> {
        if !self.descend(|page| page.child_index(key, 0))? {
            return self.end(State::After);
        }
        let (leaf, at) = self.stack.last_mut().expect("descended");
        *at = leaf.search(key, 0)?.0;
        self.forward()
    }

    pub fn first(&mut self) -> io::Result<Option<Row<'s>>> {
        if !self.descend(|_| Ok(0))? {
            return self.end(State::After);
        }
        self.forward()
    }

    pub fn last(&mut self) -> io::Result<Option<Row<'s>>> {
        if !self.descend(|page| Ok(page.count.saturating_sub(1)))? {
            return self.end(State::Before);
        }
        let (leaf, at) = self.stack.last_mut().expect("descended");
        *at = leaf.count;
        self.backward()
    }

    pub fn next(&mut self) -> io::Result<Option<Row<'s>>> {
        match self.state {
            State::Before => self.first(),
            State::After => Ok(None),
            State::On => {
                self.stack.last_mut().expect("on a key").1 += 1;
                self.forward()
            }
        }
    }

    pub fn prev(&mut self) -> io::Result<Option<Row<'s>>> {
        match self.state {
            State::Before => Ok(None),
            State::After => self.last(),
            State::On => self.backward(),
        }
    }

    pub fn get(&mut self, key: &[u8]) -> io::Result<Option<&'s [u8]>> {
        if self.state == State::On
            && let Some((leaf, at)) = self.stack.last_mut()
        {
            let next = *at + 1;
            if next < leaf.count && compare(leaf.key(next)?, key).is_eq() {
                *at = next;
                return self.here(key);
            }
            if !below(key, leaf.key(0)?) && !below(leaf.key(leaf.count - 1)?, key) {
                *at = leaf.search(key, 0)?.0;
                return self.here(key);
            }
            if let Some(parent) = self.stack.len().checked_sub(2)
                && let Some(to) = beside(&self.stack[parent].0, self.stack[parent].1, key)?
            {
                self.ahead = None;
                self.stack.truncate(parent + 1);
                self.stack[parent].1 = to;
                self.prefetch_leaf(parent, to + 1);
                let child = self.view.page(self.stack[parent].0.child(to)?)?;
                self.down(child, |page| page.child_index(key, 0))?;
                let (leaf, at) = self.stack.last_mut().expect("went down");
                *at = leaf.search(key, 0)?.0;
                if *at < leaf.count {
                    self.state = State::On;
                    return self.here(key);
                }
            }
        }
        match self.seek(key)? {
            Some((found, value)) if found == key => Ok(Some(value)),
            _ => Ok(None),
        }
    }

    /// Prefetches the leaf that most likely comes next into the CPU cache.
    fn prefetch_leaf(&self, parent: usize, child: usize) {
        if let Ok(id) = self.stack[parent].0.child(child) {
            self.view.prefetch(id, self.view.page_size);
        }
    }

    fn here(&self, key: &[u8]) -> io::Result<Option<&'s [u8]>> {
        let Some((leaf, at)) = self.stack.last() else { return Ok(None) };
        let entry = leaf.entry(*at)?;
        let is_found = compare(entry.key, key).is_eq() && entry.flags & IS_BUCKET == 0;
        is_found.then(|| Ok(self.view.require.row(leaf, *at)?.value)).transpose()
    }

    /// Builds the stack down to a leaf; false if there is no bucket.
    fn descend(&mut self, pick: impl Fn(&Page<'s>) -> io::Result<usize>) -> io::Result<bool> {
        self.ahead = None;
        self.stack.clear();
        let Some(root) = self.root else { return Ok(false) };
        self.down(root, pick)?;
        Ok(true)
    }

    fn down(
        &mut self,
        mut page: Page<'s>,
        pick: impl Fn(&Page<'s>) -> io::Result<usize>,
    ) -> io::Result<()> {
        // The caller sets the state on success. After an error, the cursor has no position.
        self.state = State::Before;
        loop {
            if self.stack.len() >= MAX_DEPTH {
                return Err(damaged(page.id, "branches nested too deep"));
            }
            if page.leaf {
                self.check_leaf(&page)?;
                self.stack.push((page, 0));
                return Ok(());
            }
            let i = pick(&page)?;
            self.stack.push((page, i));
            page = self.view.page(page.child(i)?)?;
        }
    }

    /// Checks that the first and last keys of a leaf are in order. Together with the order check
    /// between leaves, this ensures that a cursor visits each leaf once, even in a damaged file.
    fn check_leaf(&self, leaf: &Page<'s>) -> io::Result<()> {
        if leaf.count == 0 {
            // Only an empty bucket has an empty leaf.
            return if self.stack.is_empty() {
                Ok(())
            } else {
                Err(damaged(leaf.id, "an empty leaf"))
            };
        }
        if below(leaf.key(leaf.count - 1)?, leaf.key(0)?) {
            return Err(damaged(leaf.id, "keys out of order"));
        }
        Ok(())
    }

    /// Moves to the first key at or after the position at the top of the stack.
    fn forward(&mut self) -> io::Result<Option<Row<'s>>> {
        loop {
            let Some((leaf, at)) = self.stack.last_mut() else { return self.end(State::After) };
            if *at < leaf.count {
                let entry = leaf.entry(*at)?;
                if entry.flags & IS_BUCKET != 0 {
                    *at += 1;
                    continue;
                }
                self.state = State::On;
                return self.view.require.row(leaf, *at).map(|row| Some((row.key, row.value)));
            }
            let last = if leaf.count > 0 { leaf.key(leaf.count - 1)? } else { &[] };
            if !self.step(Direction::Forward)? {
                return self.end(State::After);
            }
            let (leaf, at) = self.stack.last_mut().expect("stepped");
            if leaf.key(0)? <= last {
                return Err(damaged(leaf.id, "keys out of order"));
            }
            *at = 0;
        }
    }

    /// Moves to the last key before the position at the top of the stack.
    fn backward(&mut self) -> io::Result<Option<Row<'s>>> {
        loop {
            let Some((leaf, at)) = self.stack.last_mut() else { return self.end(State::Before) };
            if *at > 0 {
                *at -= 1;
                let entry = leaf.entry(*at)?;
                if entry.flags & IS_BUCKET != 0 {
                    continue;
                }
                self.state = State::On;
                return self.view.require.row(leaf, *at).map(|row| Some((row.key, row.value)));
            }
            if leaf.count == 0 {
                return self.end(State::Before);
            }
            let first = leaf.key(0)?;
            if !self.step(Direction::Backward)? {
                return self.end(State::Before);
            }
            let (leaf, at) = self.stack.last_mut().expect("stepped");
            if leaf.key(leaf.count - 1)? >= first {
                return Err(damaged(leaf.id, "keys out of order"));
            }
            *at = leaf.count;
        }
    }

    /// Goes to a neighbouring leaf: up to a branch that has another child, and down again.
    fn step(&mut self, direction: Direction) -> io::Result<bool> {
        self.stack.pop_if(|(page, _)| page.leaf);
        self.read_ahead(direction);
        while let Some((branch, at)) = self.stack.last_mut() {
            if let Some(to) = direction.next(*at, branch.count) {
                *at = to;
                let child = self.view.page(branch.child(to)?)?;
                self.down(child, |page| Ok(direction.first(page.count)))?;
                return Ok(true);
            }
            self.stack.pop();
        }
        Ok(false)
    }

    /// Requests the leaves that follow the leaf to which the stack leads.
    fn read_ahead(&mut self, direction: Direction) {
        if self.view.paging == Paging::Refuse || self.stack.is_empty() {
            return;
        }
        self.ahead.take_if(|(so_far, _)| *so_far != direction);
        let (_, ahead) = self.ahead.get_or_insert_with(|| {
            let leaves = Leaves::after(self.view, self.stack.clone(), direction);
            (direction, Box::new(ReadAhead::new(leaves)))
        });
        ahead.advance();
    }

    fn end(&mut self, state: State) -> io::Result<Option<Row<'s>>> {
        self.state = state;
        self.stack.clear();
        Ok(None)
    }
}

fn below(a: &[u8], b: &[u8]) -> bool {
    compare(a, b).is_lt()
}

/// Returns the index of the child of `branch` that covers `key`, which is usually `at + 1`. Returns
/// `None` if that child is `at`, or if `key` may lie outside the branch.
fn beside(branch: &Page<'_>, at: usize, key: &[u8]) -> io::Result<Option<usize>> {
    let next = at + 1;
    if next + 1 < branch.count
        && !below(key, branch.key(next)?)
        && below(key, branch.key(next + 1)?)
    {
        return Ok(Some(next));
    }
    if below(key, branch.key(0)?) || !below(key, branch.key(branch.count - 1)?) {
        return Ok(None);
    }
    Ok(Some(branch.child_index(key, 0)?).filter(|to| *to != at))
}
