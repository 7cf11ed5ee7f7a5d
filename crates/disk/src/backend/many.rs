//! Batched lookup of keys that are far apart.
//!
//! In a large tree, each search step stalls on memory or the disk. The searches are interleaved so
//! that their stalls overlap. For keys that are close together, use a cursor.

use std::hint::select_unpredictable;
use std::io;

use super::page::{IS_BUCKET, MAX_DEPTH, Page, View, compare, damaged};
use crate::fs::prefetch;

/// The maximum number of keys in a batched lookup. It is about the number of cache lines that a CPU
/// can fetch concurrently.
pub const AT_ONCE: usize = 16;
/// The number of bytes prefetched before a page is searched: the header and a few elements.
const HEAD: usize = 128;

/// The search for one key.
#[derive(Clone, Copy)]
struct Search<'a, 'k> {
    key: &'k [u8],
    page: Page<'a>,
    /// The remaining range of the binary search is `at..at + left`. It contains the last element
    /// that is not greater than the key, if there is one.
    at: usize,
    left: usize,
    /// The key in the middle of the remaining range.
    middle: &'a [u8],
}

/// Looks up at most [`AT_ONCE`] keys in the tree rooted at `start`. Returns the values in the order
/// of `keys`.
pub(super) fn values<'a>(
    view: View<'a>,
    start: Page<'a>,
    keys: &[impl AsRef<[u8]>],
) -> io::Result<[Option<&'a [u8]>; AT_ONCE]> {
    let mut searches =
        [Search { key: &[], page: start, at: 0, left: start.count, middle: &[] }; AT_ONCE];
    let searches = &mut searches[..keys.len()];
    for (search, key) in searches.iter_mut().zip(keys) {
        search.key = key.as_ref();
    }
    for _ in 0..MAX_DEPTH {
        while halve(searches)? {}
        if searches.iter().all(|search| search.page.leaf) {
            searches.iter().for_each(Search::prefetch_row);
            let mut values = [None; AT_ONCE];
            for (value, search) in values.iter_mut().zip(searches) {
                *value = search.value(view)?;
            }
            return Ok(values);
        }
        descend(view, searches)?;
    }
    Err(damaged(start.id, "branches nested too deep"))
}

/// Advances each unfinished binary search by one step. Returns false if all were already finished.
fn halve(searches: &mut [Search<'_, '_>]) -> io::Result<bool> {
    let mut any = false;
    for search in searches.iter_mut().filter(|search| search.left > 1) {
        search.middle = search.page.key(search.at + search.left / 2)?;
        prefetch(&search.middle[..search.middle.len().min(1)]);
        any = true;
    }
    for search in searches.iter_mut().filter(|search| search.left > 1) {
        let half = search.left / 2;
        let is_above = compare(search.middle, search.key).is_gt();
        // Avoid a conditional jump here, which the CPU would mispredict half of the time.
        search.at += select_unpredictable(is_above, 0, half);
        search.left -= half;
        search.page.prefetch_element(search.at + search.left / 2);
    }
    Ok(any)
}

/// Moves each search that is on a branch page down to the child that it has found.
fn descend<'a>(view: View<'a>, searches: &mut [Search<'a, '_>]) -> io::Result<()> {
    for search in searches.iter().filter(|search| !search.page.leaf) {
        let child = search.page.child(search.at)?;
        view.fetch_node(child);
        view.prefetch(child, HEAD);
    }
    for search in searches.iter_mut().filter(|search| !search.page.leaf) {
        search.page = view.page(search.page.child(search.at)?)?;
        (search.at, search.left) = (0, search.page.count);
        search.page.prefetch_element(search.left / 2);
    }
    Ok(())
}

impl<'a> Search<'a, '_> {
    /// Prefetches the row and its checksum into the CPU cache.
    fn prefetch_row(&self) {
        prefetch(self.page.entry(self.at).map_or(&[], |entry| entry.bytes));
        prefetch(&self.page.bytes[self.page.bytes.len() - 1..]);
    }

    /// Returns the value that the finished search has found in its leaf, if the key exists.
    fn value(&self, view: View<'a>) -> io::Result<Option<&'a [u8]>> {
        if self.page.count == 0 {
            return Ok(None);
        }
        let entry = self.page.entry(self.at)?;
        let is_found = compare(entry.key, self.key).is_eq() && entry.flags & IS_BUCKET == 0;
        is_found.then(|| Ok(view.require.row(&self.page, self.at)?.value)).transpose()
    }
}
