//! Prefetches the index nodes for upcoming puts into the CPU caches. A single put has about six
//! consecutive cache misses. Here all keys descend the tree together, so their misses overlap.
//! Prefetching never changes a result.

use etch_disk::fs::prefetch;

use super::Index;

/// Keys that are prefetched together. Their nodes must stay in the L1 cache until they are used.
pub const PREFETCHED: usize = 16;

impl Index {
    /// Prepares for puts of the first [`PREFETCHED`] of these keys.
    pub fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let mut searches = [(&[][..], 0); PREFETCHED];
        let mut count = 0;
        for key in keys.take(PREFETCHED) {
            searches[count].0 = key;
            count += 1;
        }
        // With one key there are no cache misses to overlap.
        if count < 2 {
            return;
        }
        let searches = &mut searches[..count];
        self.tree.find_together(searches);
        let mut records = [None; PREFETCHED];
        for ((key, id), record) in searches.iter().zip(&mut records) {
            let leaf = self.tree.leaf(*id);
            match leaf.keys.search(key) {
                Ok(i) => {
                    prefetch(&leaf.records[i..=i]);
                    *record = Some(&leaf.records[i]);
                }
                // Inserting the new key will shift these records.
                Err(i) => prefetch(&leaf.records[i..]),
            }
        }
        for record in records.into_iter().flatten() {
            record.prefetch_history(&self.histories);
        }
    }
}
