//! The read buffer of a decoder. It grows with the received bytes, never with an announced length. Not here: framing.

use bytes::{Buf, Bytes, BytesMut};

/// Reads of up to this size are copied. An entry keeps the whole buffer of its read alive, and many small reads in
/// buffers of their own would take many times the memory of what is in them.
const COPY_BYTES_MAX: usize = 16 * 1024;

/// The most that is reserved for an incomplete frame.
const RESERVE_BYTES_MAX: usize = 1 << 20;

/// Bytes that have arrived and are not decoded yet.
#[derive(Debug, Default)]
pub(super) struct Input {
    /// The beginning of a piece that came in several reads.
    begun: BytesMut,
    /// The rest of the last read.
    rest: Bytes,
}

impl Input {
    /// Adds received bytes. The previous ones must be consumed: `take` has returned `None`.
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

    /// The next number, of 8 bytes.
    pub(super) fn take_u64(&mut self) -> Option<u64> {
        if self.begun.is_empty() && self.rest.len() >= 8 {
            return Some(self.rest.get_u64());
        }
        self.take(8).map(|mut bytes| bytes.get_u64())
    }

    /// The next byte.
    pub(super) fn take_u8(&mut self) -> Option<u8> {
        (!self.rest.is_empty()).then(|| self.rest.get_u8())
    }

    /// The unconsumed bytes.
    pub(super) fn into_rest(self) -> Bytes {
        self.rest
    }
}
