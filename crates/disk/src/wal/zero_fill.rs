//! Decides when a write of the log also writes zeros behind its records. The first write into an allocated block changes
//! an extent, so its sync waits for the file system's journal; later small writes into zeroed blocks do not
//! (`docs/development/format.md`). Not here: writing them (`segment`).

use super::Options;

/// The default of [`Options::fill`].
pub(super) const FILL_BYTES: u64 = 256 << 10;
/// A larger write gets no zeros: the journal costs little compared with it.
const SMALL_WRITE_MAX_BYTES: usize = 16 << 10;
/// Nor do this many writes after a large one. Under load, their zeros would soon be overwritten.
pub(super) const BACKOFF_WRITES: u8 = 8;

/// The zeros ahead of the records in the last segment.
#[derive(Debug, Default)]
pub(super) struct ZeroFill {
    /// The offset up to which zeros were written. The records may have passed it.
    pub filled_to: u64,
    /// The next writes that get no zeros.
    pub backoff: u8,
}

impl ZeroFill {
    /// Records a write of `len` bytes that ends at offset `end`. Returns the offset up to which zeros must follow it.
    pub fn after_write(&mut self, len: usize, end: u64, options: &Options) -> Option<u64> {
        if len > SMALL_WRITE_MAX_BYTES {
            self.backoff = BACKOFF_WRITES;
            return None;
        }
        if self.backoff > 0 {
            self.backoff -= 1;
            return None;
        }
        if options.fill == 0 || end <= self.filled_to {
            return None;
        }
        // Not beyond what was allocated: zeros must not fail on a full disk where the records still fit.
        self.filled_to = end.next_multiple_of(options.fill).min(options.segment_bytes);
        (self.filled_to > end).then_some(self.filled_to)
    }
}
