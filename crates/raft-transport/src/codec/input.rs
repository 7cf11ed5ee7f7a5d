//! The read buffer of a decoder. It grows with the received bytes, never with an announced length.

use bytes::{Buf, Bytes, BytesMut};

/// Reads of up to this many bytes are copied. A decoded raft entry keeps its whole read buffer
/// alive, so without the copy, small reads would pin far more memory than their data needs.
const COPY_BYTES_MAX: usize = 16 * 1024;

/// The maximum number of bytes that are preallocated for an incomplete frame.
const RESERVE_BYTES_MAX: usize = 1 << 20;

/// Bytes that have arrived and are not decoded yet.
#[derive(Debug, Default)]
pub(super) struct Input {
    /// The bytes collected so far for a value that spans several reads.
    begun: BytesMut,
    /// The unconsumed bytes of the last read.
    rest: Bytes,
}

impl Input {
    /// Adds received bytes. Call this only after `take` has returned `None`, which means that all
    /// earlier bytes are consumed.
    pub(super) fn push(&mut self, read: Bytes) {
        debug_assert!(self.rest.is_empty(), "bytes would be lost");
        self.rest = if read.len() <= COPY_BYTES_MAX { Bytes::copy_from_slice(&read) } else { read };
    }

    /// The next `len` bytes; `None` when they have not all arrived. Then the same length must be asked for again.
    pub(super) fn take(&mut self, len: usize) -> Option<Bytes> {
        if self.begun.is_empty() && self.rest.len() >= len {
            return Some(self.rest.split_to(len));
        }
        let missing = len - self.begun.len();
        if self.begun.is_empty() && !self.rest.is_empty() {
            self.begun.reserve(len.min(RESERVE_BYTES_MAX));
        }
        let part = self.rest.split_to(missing.min(self.rest.len()));
        self.begun.extend_from_slice(&part);
        (self.begun.len() == len).then(|| std::mem::take(&mut self.begun).freeze())
    }

    /// Takes the next 8 bytes as a big-endian integer.
    pub(super) fn take_u64(&mut self) -> Option<u64> {
        if self.begun.is_empty() && self.rest.len() >= 8 {
            return Some(self.rest.get_u64());
        }
        self.take(8).map(|mut bytes| bytes.get_u64())
    }

    pub(super) fn take_u8(&mut self) -> Option<u8> {
        (!self.rest.is_empty()).then(|| self.rest.get_u8())
    }

    /// The unconsumed bytes.
    pub(super) fn into_rest(self) -> Bytes {
        self.rest
    }
}
