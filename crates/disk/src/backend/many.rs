//! Looks up several keys that lie far apart. In a large tree each step of a search waits for memory or the disk, so the
//! searches take their steps in turns and wait together. Not here: keys that lie near each other (`cursor`).

use std::hint::select_unpredictable;
use std::io;

use super::page::{IS_BUCKET, MAX_DEPTH, Page, View, compare, damaged};
use crate::fs::prefetch;

/// Keys that are looked up together: about as many as a processor fetches lines of memory at once.
pub const AT_ONCE: usize = 16;
/// Bytes of a page that are fetched before it is searched: its header, and a few elements.
const HEAD: usize = 128;

/// The search for one key.
#[derive(Clone, Copy)]
struct Search<'a, 'k> {
    key: &'k [u8],
    page: Page<'a>,
    /// The last element of the page that is not above the key is among `left` elements from `at` on, if there is one.
    at: usize,
    left: usize,
    /// The key in the middle of those.
    middle: &'a [u8],
}

/// The values of at most [`AT_ONCE`] keys in the tree that begins with `start`, in the order of the keys.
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

/// One step of each binary search that is not over. False if all are.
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
        // A branch here would be mispredicted every second time.
        search.at += select_unpredictable(is_above, 0, half);
        search.left -= half;
        search.page.prefetch_element(search.at + search.left / 2);
    }
    Ok(any)
}

/// Takes each search that is in a branch to the child that it has found.
fn descend<'a>(view: View<'a>, searches: &mut [Search<'a, '_>]) -> io::Result<()> {
    for search in searches.iter().filter(|search| !search.page.leaf) {
        let child = search.page.child(search.at)?;
        view.fetch(child..child.saturating_add(1));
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
    /// Has the processor fetch the row and its checksum.
    fn prefetch_row(&self) {
        prefetch(self.page.entry(self.at).map_or(&[], |entry| entry.bytes));
        prefetch(&self.page.bytes[self.page.bytes.len() - 1..]);
    }

    /// What it has found in its leaf.
    fn value(&self, view: View<'a>) -> io::Result<Option<&'a [u8]>> {
        if self.page.count == 0 {
            return Ok(None);
        }
        let entry = self.page.entry(self.at)?;
        let is_found = compare(entry.key, self.key).is_eq() && entry.flags & IS_BUCKET == 0;
        is_found.then(|| Ok(view.require.row(&self.page, self.at)?.value)).transpose()
    }
}
