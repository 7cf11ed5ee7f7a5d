//! The views of the double, and a page cache that tests can empty. Not here: the files (`image`).

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::MemDisk;
use crate::fs::Mapping;

const PAGE_BYTES: usize = 4096;

/// The numbers of the pages that were fetched since the last eviction, in whatever file. `None` before the first one:
/// everything is cached.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<BTreeSet<usize>>>);

impl Cache {
    fn lock(&self) -> MutexGuard<'_, Option<BTreeSet<usize>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn pages(bytes: Range<usize>) -> Range<usize> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}

impl MemDisk {
    /// Empties the page cache: no page counts as cached until it is fetched. It can be read all the same.
    pub fn evict(&self) {
        *self.lock().cache.lock() = Some(BTreeSet::new());
    }

    /// The bytes that were fetched since [`MemDisk::evict`].
    pub fn fetched_bytes(&self) -> usize {
        self.lock().cache.lock().as_ref().map_or(0, BTreeSet::len) * PAGE_BYTES
    }
}

/// The bytes as they were when the view was taken: what is written later is not seen.
pub(super) struct MemMapping {
    pub bytes: Arc<Vec<u8>>,
    pub cache: Arc<Cache>,
}

impl Mapping for MemMapping {
    fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn is_cached(&self, bytes: Range<usize>) -> bool {
        let fetched = self.cache.lock();
        fetched.as_ref().is_none_or(|fetched| pages(bytes).all(|page| fetched.contains(&page)))
    }

    fn fetch(&self, bytes: Range<usize>) {
        if let Some(fetched) = self.cache.lock().as_mut() {
            fetched.extend(pages(bytes));
        }
    }
}
