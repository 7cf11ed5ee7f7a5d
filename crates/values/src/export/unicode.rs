//! Reads text files as Windows saves them: with a byte order mark, or in UTF-16. UTF-8 input is not
//! validated.

use std::collections::VecDeque;
use std::io::{self, BufReader, Cursor, Read};

/// Returns a reader that yields the file as UTF-8 without a byte order mark. Detecting the encoding
/// requires that the text begins with an ASCII character.
pub fn as_utf8<'r>(mut file: impl Read + 'r) -> io::Result<Box<dyn Read + 'r>> {
    let mut start = Vec::new();
    file.by_ref().take(3).read_to_end(&mut start)?;
    let (mark, is_big_endian) = match start[..] {
        [0xef, 0xbb, 0xbf] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(false)),
        [0xfe, 0xff, ..] => (2, Some(true)),
        [_, 0, ..] => (0, Some(false)),
        [0, ..] => (0, Some(true)),
        _ => (0, None),
    };
    let rest = Cursor::new(start.split_off(mark)).chain(file);
    Ok(match is_big_endian {
        None => Box::new(rest),
        Some(is_big_endian) => Box::new(Utf16 {
            bytes: BufReader::new(rest).bytes(),
            is_big_endian,
            decoded: VecDeque::new(),
        }),
    })
}

struct Utf16<R> {
    bytes: io::Bytes<BufReader<R>>,
    is_big_endian: bool,
    decoded: VecDeque<u8>,
}

impl<R: Read> Utf16<R> {
    fn unit(&mut self) -> io::Result<Option<u16>> {
        let Some(first) = self.bytes.next().transpose()? else { return Ok(None) };
        let second =
            self.bytes.next().ok_or_else(|| io::Error::other("the file is truncated"))??;
        let unit = u16::from_le_bytes([first, second]);
        Ok(Some(if self.is_big_endian { unit.swap_bytes() } else { unit }))
    }
}

impl<R: Read> Read for Utf16<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.decoded.len() < out.len()
            && let Some(first) = self.unit()?
        {
            let second = if (0xd800..0xdc00).contains(&first) { self.unit()? } else { None };
            match char::decode_utf16([first].into_iter().chain(second)).next() {
                Some(Ok(c)) => self.decoded.extend(c.encode_utf8(&mut [0; 4]).bytes()),
                // Replace invalid UTF-16 with an invalid UTF-8 byte, so that the JSON parser
                // reports the error with its line number.
                _ => self.decoded.push_back(0xff),
            }
        }
        self.decoded.read(out)
    }
}
