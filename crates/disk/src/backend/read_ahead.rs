//! Read-ahead in key order. The kernel's own follows the order of the file, which is another one once compactions have
//! freed pages. Not here: reading the rows (`cursor`).

use std::io;
use std::ops::Range;

use super::page::{MAX_DEPTH, Page, View, damaged};

/// A leaf whose header is not cached has an unknown length. If the next leaf begins at most this far behind it, the
/// pages between them are taken to be its own.
const GAP_PAGES: u64 = 8;

/// Starts to read about `bytes` of leaves, from that of `key` on. It waits only for branches and the first leaf.
pub(super) fn leaves_from(
    view: View<'_>,
    start: Page<'_>,
    key: &[u8],
    bytes: usize,
) -> io::Result<()> {
    let (mut page, mut height) = (start, 0);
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
    /// The pages that are still to be added.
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
