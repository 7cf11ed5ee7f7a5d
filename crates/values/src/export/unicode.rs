//! Reads text files as Windows saves them: with a byte order mark, and possibly in UTF-16.

use std::io::{self, BufRead, BufReader, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// Returns a reader that yields the file as UTF-8 without a byte order mark. Invalid text becomes a
/// byte that UTF-8 never has, so that the parser reports an error with its line number.
pub fn as_utf8(file: impl Read) -> impl BufRead {
    BufReader::new(Decoded { file: BufReader::new(file), decoder: UTF_8.new_decoder() })
}

struct Decoded<R> {
    file: R,
    decoder: Decoder,
}

impl<R: BufRead> Read for Decoded<R> {
    /// `out` must have room for a whole character and one more byte.
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let room = out.len() - 1;
        loop {
            let bytes = self.file.fill_buf()?;
            let (result, read, written) =
                self.decoder.decode_to_utf8_without_replacement(bytes, &mut out[..room], false);
            let is_end = bytes.is_empty();
            self.file.consume(read);
            if let DecoderResult::Malformed(..) = result {
                out[written] = 0xff;
                return Ok(written + 1);
            }
            if written > 0 || is_end {
                return Ok(written);
            }
        }
    }
}
