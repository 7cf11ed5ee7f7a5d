//! Reads the intact rows of a damaged bucket, where an ordinary cursor would fail.

use std::io;

use super::Bucket;
use super::cursor::Row;
use super::damage::Damage;
use super::page::{IS_BUCKET, MAX_DEPTH, Page, View, damaged};
use super::read_ahead::{Leaves, ReadAhead};
use super::snapshot::Snapshot;

type Visit<'v, 's> = &'v mut dyn FnMut(Result<Row<'s>, Damage>) -> io::Result<()>;

impl Snapshot {
    /// Calls `visit` with each intact row of a bucket in key order, and with a [`Damage`] wherever
    /// rows may be missing.
    pub fn salvage<'s>(&'s self, bucket: Bucket, visit: Visit<'_, 's>) -> io::Result<()> {
        let view = self.root.view();
        let Some(start) = self.root.start(view.rows_only(), bucket)? else { return Ok(()) };
        let ahead = ReadAhead::new(Leaves::after_key(view, start, &[]));
        Salvage { view, ahead, last: None, nodes_left: view.high, visit }.node(start, MAX_DEPTH)
    }
}

struct Salvage<'v, 's> {
    view: View<'s>,
    ahead: ReadAhead<'s>,
    /// The key of the last row visited.
    last: Option<&'s [u8]>,
    /// How many more nodes may be visited. This bounds the scan if damaged branches form a cycle.
    nodes_left: u64,
    visit: Visit<'v, 's>,
}

impl<'s> Salvage<'_, 's> {
    fn report(&mut self, error: io::Error) -> io::Result<()> {
        let damage = Damage::of(&error).cloned().ok_or(error)?;
        (self.visit)(Err(damage))
    }

    fn node(&mut self, page: Page<'s>, depth_left: usize) -> io::Result<()> {
        if depth_left == 0 || self.nodes_left == 0 {
            return Err(damaged(page.id, "branches nested too deep"));
        }
        self.nodes_left -= 1;
        let checked = page.check().and_then(|()| self.view.require.structure(&page));
        if page.leaf {
            self.ahead.advance();
            return match checked {
                Ok(()) => self.leaf(&page),
                Err(error) => self.damaged_leaf(&page, error),
            };
        }
        for i in 0..page.count {
            match self.child(&page, i, checked.is_ok()) {
                Ok(child) => self.node(child, depth_left - 1)?,
                Err(error) => self.report(error)?,
            }
        }
        // A damaged branch may have had more children.
        checked.or_else(|error| self.report(error))
    }

    /// Returns child `i` of `branch`. In a damaged branch, an element is still trusted if its key
    /// equals the child's first key, so that one bad byte does not lose the whole subtree.
    fn child(&self, branch: &Page<'s>, i: usize, is_intact: bool) -> io::Result<Page<'s>> {
        let child = self.view.rows_only().page(branch.child(i)?)?;
        // A branch without checksums can seem intact although it points to itself.
        if child.id == branch.id
            || !is_intact && (child.count == 0 || child.key(0)? != branch.key(i)?)
        {
            return Err(damaged(branch.id, "an element does not match its child"));
        }
        Ok(child)
    }

    /// Visits the rows whose own checksums hold, in a leaf whose structure is damaged. The place of
    /// the checksums depends on the number of rows, so none holds if that number is wrong.
    fn damaged_leaf(&mut self, page: &Page<'s>, error: io::Error) -> io::Result<()> {
        let damage = Damage::of(&error).cloned().ok_or(error)?;
        // A leaf that seems empty has lost its rows, and is reported too.
        for i in 0..page.count.max(1) {
            let row = self.view.require.proven_row(page, i);
            match row.filter(|row| i < page.count && Some(row.key) > self.last) {
                Some(row) => {
                    self.last = Some(row.key);
                    (self.visit)(Ok((row.key, row.value)))?;
                }
                None => (self.visit)(Err(damage.clone()))?,
            }
        }
        Ok(())
    }

    fn leaf(&mut self, page: &Page<'s>) -> io::Result<()> {
        for i in 0..page.count {
            match self.view.require.row(page, i) {
                Ok(row) if Some(row.key) <= self.last => {
                    return self.report(damaged(page.id, "keys out of order"));
                }
                Ok(row) if row.flags & IS_BUCKET != 0 => {}
                Ok(row) => {
                    self.last = Some(row.key);
                    (self.visit)(Ok((row.key, row.value)))?;
                }
                Err(error) => self.report(error)?,
            }
        }
        Ok(())
    }
}
