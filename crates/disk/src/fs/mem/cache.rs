//! The file mappings of [`MemDisk`], and a simulated page cache that tests can empty.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::MemDisk;
use crate::fs::Mapping;

const PAGE_BYTES: usize = 4096;

/// What was fetched since the last eviction, shared by all files. `None` before the first eviction,
/// which means that everything is cached.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<Fetched>>);

#[derive(Default)]
struct Fetched {
    pages: BTreeSet<usize>,
    requests: usize,
}

impl Cache {
    fn lock(&self) -> MutexGuard<'_, Option<Fetched>> {
        self.0.lock()
    }
}

fn pages(bytes: Range<usize>) -> Range<usize> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}

impl MemDisk {
    /// Empties the simulated page cache. Pages stay readable, but count as uncached until they are
    /// fetched.
    pub fn evict(&self) {
        *self.lock().cache.lock() = Some(Fetched::default());
    }

    /// The bytes that were fetched since [`MemDisk::evict`].
    pub fn fetched_bytes(&self) -> usize {
        self.lock().cache.lock().as_ref().map_or(0, |fetched| fetched.pages.len()) * PAGE_BYTES
    }

    /// The number of requests for pages since [`MemDisk::evict`].
    pub fn fetches(&self) -> usize {
        self.lock().cache.lock().as_ref().map_or(0, |fetched| fetched.requests)
    }
}

/// A copy of a file's bytes at the time of mapping. Later writes are not visible.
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
        fetched
            .as_ref()
            .is_none_or(|fetched| pages(bytes).all(|page| fetched.pages.contains(&page)))
    }

    fn fetch(&self, bytes: Range<usize>) {
        if let Some(fetched) = self.cache.lock().as_mut() {
            fetched.pages.extend(pages(bytes));
            fetched.requests += 1;
        }
    }
}
