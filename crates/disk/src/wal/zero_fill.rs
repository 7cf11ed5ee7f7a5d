//! Decides when a WAL write is padded with zeros.
//!
//! The first write into a preallocated block changes an extent, so its sync waits for the file
//! system's journal. Later small writes into zeroed blocks avoid that wait. See
//! `docs/internals/format.md`.
//!
//! The zeros are unnecessary on a file system that syncs allocated blocks as fast as written blocks
//! (`Options::fill`).
//!
//! Zeroing whole segments ahead of time would make every sync short, but would write every byte twice.

/// The default of [`Options::fill`](super::Options::fill).
pub(super) const FILL_BYTES: u64 = 256 << 10;
/// Larger writes are not padded, because the journal's cost is small compared with theirs.
const SMALL_WRITE_MAX_BYTES: usize = 16 << 10;
/// The number of writes after a large write that are not padded. Under load, the zeros would soon
/// be overwritten.
pub(super) const BACKOFF_WRITES: u8 = 8;

/// Tracks the zero padding after the records in the last segment.
#[derive(Debug, Default)]
pub(super) struct ZeroFill {
    /// The offset up to which zeros were written. The records may have passed it.
    pub filled_to: u64,
    /// The number of upcoming writes that are not padded.
    backoff: u8,
    /// The number of entries in the next write.
    entries: usize,
}

impl ZeroFill {
    /// Creates the state of a segment that has zeros up to the offset `filled_to`.
    pub fn new(filled_to: u64) -> Self {
        Self { filled_to, ..Self::default() }
    }

    /// Records that the next write has `count` more entries.
    pub fn add_entries(&mut self, count: usize) {
        self.entries += count;
    }

    /// Records a write that is too large to be padded.
    pub fn after_large_write(&mut self) {
        self.backoff = self.backoff.max(BACKOFF_WRITES);
    }

    /// Records a write of `len` bytes that ends at offset `end`. Returns the offset up to which zeros must follow it.
    /// `fill` and `segment_bytes` are the options of the WAL.
    pub fn after_write(
        &mut self,
        len: usize,
        end: u64,
        fill: u64,
        segment_bytes: u64,
    ) -> Option<u64> {
        let is_batch = std::mem::take(&mut self.entries) > 1;
        if len > SMALL_WRITE_MAX_BYTES {
            // With many writers, long runs of small writes occur by chance between the large
            // batches. So the backoffs of batches add up, but those of a lone writer do not.
            if is_batch {
                self.backoff = self.backoff.saturating_add(BACKOFF_WRITES);
            }
            self.after_large_write();
            return None;
        }
        if self.backoff > 0 {
            self.backoff -= 1;
            return None;
        }
        if fill == 0 || end <= self.filled_to {
            return None;
        }
        // Stay within the preallocated size, so that padding cannot fail on a full disk while the
        // records still fit.
        self.filled_to = end.next_multiple_of(fill).min(segment_bytes);
        (self.filled_to > end).then_some(self.filled_to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many small writes are not padded after `count` large writes of `entries` entries each.
    fn backoff_after(count: usize, entries: usize) -> usize {
        let mut fill = ZeroFill::default();
        let mut is_padded = |entries, len| {
            fill.add_entries(entries);
            fill.after_write(len, 1, FILL_BYTES, u64::MAX).is_some()
        };
        assert!((0..count).all(|_| !is_padded(entries, SMALL_WRITE_MAX_BYTES + 1)));
        (0..1000).take_while(|_| !is_padded(1, 300)).count()
    }

    #[test]
    fn the_backoffs_of_large_batches_add_up_to_a_limit() {
        assert_eq!([0, 1, 3, 1000].map(|count| backoff_after(count, 60)), [0, 8, 24, 255]);
    }

    #[test]
    fn the_backoffs_of_single_large_entries_do_not_add_up() {
        assert_eq!([1, 1000].map(|count| backoff_after(count, 1)), [8, 8]);
    }
}
