//! Reads a fuzz input as a sequence of small numbers and length-prefixed byte strings (*pieces*).
//! Targets use this if they need more structure than plain bytes.

/// The unread part of a fuzz input.
pub struct Bits<'a>(pub &'a [u8]);

impl<'a> Bits<'a> {
    /// Reads one byte. Returns 0 at the end of the input.
    pub fn byte(&mut self) -> u8 {
        match self.0.split_first() {
            Some((first, rest)) => {
                self.0 = rest;
                *first
            }
            None => 0,
        }
    }

    /// Reads one byte, and returns a number below `n`.
    pub fn below(&mut self, n: usize) -> usize {
        usize::from(self.byte()) % n
    }

    /// Reads a piece: a two-byte length, and that many bytes. The piece is shorter if the input
    /// ends early.
    pub fn piece(&mut self) -> &'a [u8] {
        let len = usize::from(u16::from_le_bytes([self.byte(), self.byte()]));
        let (piece, rest) = self.0.split_at(len.min(self.0.len()));
        self.0 = rest;
        piece
    }

    /// Returns `true` if the whole input has been read.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Appends a piece to a seed input, in the format that [`Bits::piece`] reads.
    pub fn put(out: &mut Vec<u8>, piece: &[u8]) {
        let len = piece.len().min(usize::from(u16::MAX));
        out.extend((len as u16).to_le_bytes());
        out.extend(&piece[..len]);
    }
}
