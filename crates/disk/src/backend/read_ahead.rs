//! Read-ahead in key order. The kernel reads ahead in file order, which differs from key order once
//! pages freed by compactions have been reused.

use std::io;
use std::ops::Range;

use super::page::{MAX_DEPTH, Page, View, damaged};

/// The length of a leaf is unknown while its header is not cached. If the next leaf starts within
/// this many pages, the gap is assumed to be overflow pages and is read too.
const GAP_PAGES: u64 = 8;

/// Starts reading about `bytes` of leaves, beginning with the leaf for `key`. Blocks only on branch
/// pages and the first leaf.
pub(super) fn leaves_from(
    view: View<'_>,
    start: Page<'_>,
    key: &[u8],
    bytes: usize,
) -> io::Result<()> {
    let mut page = start;
    let mut height = 0;
    while !page.leaf {
        if height == MAX_DEPTH {
            return Err(damaged(page.id, "branches nested too deep"));
        }
        page = view.page(page.child(page.child_index(key, 0)?)?)?;
        height += 1;
    }
    let mut leaves = Leaves { view, run: 0..0, left: (bytes / view.page_size) as u64 };
    leaves.add_below(start, height, key)?;
    view.fetch(leaves.run);
    Ok(())
}

/// Joins leaves into runs of pages, each of which is one request to the disk.
struct Leaves<'a> {
    view: View<'a>,
    run: Range<u64>,
    /// The number of pages left in the read-ahead budget.
    left: u64,
}

impl Leaves<'_> {
    fn add_below(&mut self, page: Page<'_>, height: usize, key: &[u8]) -> io::Result<()> {
        if page.leaf {
            return Ok(());
        }
        for i in page.child_index(key, 0)?..page.count {
            match page.child(i)? {
                _ if self.left == 0 => break,
                id if height == 1 => self.add(id),
                id => self.add_below(self.view.page(id)?, height - 1, key)?,
            }
        }
        Ok(())
    }

    fn add(&mut self, id: u64) {
        let end = id.saturating_add(self.view.cached_length(id).unwrap_or(1));
        let continues = id.checked_sub(self.run.end).is_some_and(|gap| gap <= GAP_PAGES);
        if self.run.is_empty() || !continues {
            self.view.fetch(std::mem::replace(&mut self.run, id..id));
        }
        self.left = self.left.saturating_sub(end - self.run.end);
        self.run.end = end;
    }
}
