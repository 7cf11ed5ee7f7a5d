//! Decides when a WAL write is padded with zeros.
//!
//! The first write into a preallocated block changes an extent, so its sync waits for the file
//! system's journal. Later small writes into zeroed blocks avoid that wait. See
//! `docs/internals/format.md`.
//!
//! The zeros are unnecessary on a file system that syncs allocated blocks as fast as written blocks
//! (`Options::fill`).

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
    pub backoff: u8,
}

impl ZeroFill {
    /// Records a write that is too large to be padded.
    pub fn after_large_write(&mut self) {
        self.backoff = BACKOFF_WRITES;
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
        if len > SMALL_WRITE_MAX_BYTES {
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
