//! Encodes header blocks. The headers of a successful response enter the client's table once and are sent as
//! indices from then on; all others are sent literally.

/// The total size of the three entries that we insert into the client's dynamic table (RFC 7541,
/// 4.1). If the table is smaller, we do not use it.
const ENTRIES: u32 = 60 + 44 + 44;
/// The default size of HPACK's dynamic table, in bytes.
const TABLE: u32 = 4096;
/// The HPACK index of the newest entry in the dynamic table.
const NEWEST: u8 = 62;

const CONTENT_TYPE: (&str, &str) = ("content-type", "application/grpc");
const STATUS_OK: (&str, &str) = ("grpc-status", "0");
/// Go's server sends an empty `grpc-message` with each OK status. The Erlang client eetcd needs
/// that trailer to notice that it has won an election.
const NO_MESSAGE: (&str, &str) = ("grpc-message", "");

/// The HPACK encoder of one connection.
#[derive(Debug)]
pub(crate) struct Encoder {
    /// Whether the client's dynamic table is large enough for the headers that we index.
    keeps: bool,
    /// The table size update that the next header block must begin with, after the client has
    /// reduced its dynamic table.
    confirm: Option<u32>,
    size: u32,
    entries: u8,
    /// The position of `content-type` in the order of insertion into the client's dynamic table,
    /// from 1, or 0 if it is not inserted yet.
    content_type: u8,
    /// The position of `grpc-status: 0` in the order of insertion into the client's dynamic table,
    /// from 1, or 0 if it is not inserted yet.
    good: u8,
    /// The position of the empty `grpc-message` in the order of insertion into the client's dynamic
    /// table, from 1, or 0 if it is not inserted yet.
    no_message: u8,
}

impl Encoder {
    pub(crate) fn new() -> Encoder {
        Encoder {
            keeps: true,
            confirm: None,
            size: TABLE,
            entries: 0,
            content_type: 0,
            good: 0,
            no_message: 0,
        }
    }

    /// Applies the client's new limit of the table size.
    pub(crate) fn resize(&mut self, size: u32) {
        // Ignore increases: the encoder never enlarges the dynamic table.
        if size >= self.size {
            return;
        }
        self.size = size;
        if size < ENTRIES {
            self.keeps = false;
            self.entries = 0;
            self.size = 0;
        }
        self.confirm = Some(self.size);
    }

    /// Begins a block, with a table size update if one is due.
    pub(crate) fn begin(&mut self, out: &mut Vec<u8>) {
        if let Some(size) = self.confirm.take() {
            integer(out, 0x20, 5, size as usize);
        }
    }

    /// Encodes the `:status` pseudo-header.
    pub(crate) fn status(&mut self, status: u16, out: &mut Vec<u8>) {
        let index = match status {
            200 => 0x88,
            204 => 0x89,
            206 => 0x8a,
            304 => 0x8b,
            400 => 0x8c,
            404 => 0x8d,
            500 => 0x8e,
            _ => {
                out.push(0x08);
                return string(out, status.to_string().as_bytes());
            }
        };
        out.push(index);
    }

    /// Encodes `content-type: application/grpc`.
    pub(crate) fn content_type(&mut self, out: &mut Vec<u8>) {
        if let Some(entry) = self.constant(self.content_type, CONTENT_TYPE, out) {
            self.content_type = entry;
        }
    }

    /// Encodes the trailers of an OK status.
    pub(crate) fn status_ok(&mut self, out: &mut Vec<u8>) {
        if let Some(entry) = self.constant(self.good, STATUS_OK, out) {
            self.good = entry;
        }
        if let Some(entry) = self.constant(self.no_message, NO_MESSAGE, out) {
            self.no_message = entry;
        }
    }

    /// Encodes a constant header as an index if it is already in the dynamic table (`entry` is not
    /// 0), and otherwise as a literal. Returns the new entry number if the header was inserted into
    /// the table.
    fn constant(&mut self, entry: u8, text: (&str, &str), out: &mut Vec<u8>) -> Option<u8> {
        if !self.keeps {
            self.field(text.0.as_bytes(), text.1.as_bytes(), out);
            return None;
        }
        if entry > 0 {
            out.push(0x80 | (NEWEST + self.entries - entry));
            return None;
        }
        out.push(0x40);
        string(out, text.0.as_bytes());
        string(out, text.1.as_bytes());
        self.entries += 1;
        Some(self.entries)
    }

    /// Encodes a literal header field without indexing. `name` must be in lower case.
    pub(crate) fn field(&mut self, name: &[u8], value: &[u8], out: &mut Vec<u8>) {
        out.push(0x00);
        string(out, name);
        string(out, value);
    }
}

fn integer(out: &mut Vec<u8>, flags: u8, prefix: u32, mut value: usize) {
    let mask = (1 << prefix) - 1;
    if value < mask {
        return out.push(flags | value as u8);
    }
    out.push(flags | mask as u8);
    value -= mask;
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

pub(crate) fn string(out: &mut Vec<u8>, text: &[u8]) {
    integer(out, 0, 7, text.len());
    out.extend_from_slice(text);
}

#[cfg(test)]
mod tests {
    use super::super::decode::{Decoder, Fields};
    use super::*;

    fn head(encoder: &mut Encoder) -> Vec<u8> {
        let mut out = Vec::new();
        encoder.begin(&mut out);
        encoder.status(200, &mut out);
        encoder.content_type(&mut out);
        out
    }

    fn end(encoder: &mut Encoder) -> Vec<u8> {
        let mut out = Vec::new();
        encoder.begin(&mut out);
        encoder.status_ok(&mut out);
        out
    }

    fn read(decoder: &mut Decoder, block: &[u8]) -> Vec<String> {
        let mut fields = Fields::new(1 << 20);
        decoder.decode(block, &mut fields).expect("a good block");
        fields.list.iter().map(|f| f.value.to_str().expect("text").to_string()).collect()
    }

    #[test]
    fn an_answer_is_four_bytes_from_the_second_on() {
        let mut encoder = Encoder::new();
        let mut decoder = Decoder::new();
        for _ in 0..2 {
            assert_eq!(read(&mut decoder, &head(&mut encoder)), ["200", "application/grpc"]);
            assert_eq!(read(&mut decoder, &end(&mut encoder)), ["0", ""]);
        }
        assert_eq!(head(&mut encoder), [0x88, 0xc0]);
        assert_eq!(end(&mut encoder), [0xbf, 0xbe]);
    }

    #[test]
    fn the_other_way_round() {
        let mut encoder = Encoder::new();
        let mut decoder = Decoder::new();
        for _ in 0..2 {
            assert_eq!(read(&mut decoder, &end(&mut encoder)), ["0", ""]);
            assert_eq!(read(&mut decoder, &head(&mut encoder)), ["200", "application/grpc"]);
        }
        assert_eq!(head(&mut encoder), [0x88, 0xbe]);
    }

    #[test]
    fn smaller_tables_are_confirmed_and_too_small_ones_left_alone() {
        let mut encoder = Encoder::new();
        let mut decoder = Decoder::new();
        read(&mut decoder, &head(&mut encoder));
        encoder.resize(200);
        let block = head(&mut encoder);
        assert_eq!(block[..3], [0x3f, 0xa9, 0x01]);
        assert_eq!(read(&mut decoder, &block), ["200", "application/grpc"]);
        encoder.resize(100);
        encoder.resize(4096);
        for first in [true, false] {
            let block = head(&mut encoder);
            assert_eq!(block[0] == 0x20, first);
            assert_eq!(read(&mut decoder, &block), ["200", "application/grpc"]);
            assert_eq!(read(&mut decoder, &end(&mut encoder)), ["0", ""]);
        }
    }

    #[test]
    fn long_strings_and_rare_statuses() {
        let mut encoder = Encoder::new();
        let mut decoder = Decoder::new();
        let long = "x".repeat(20_000);
        let mut out = Vec::new();
        encoder.status(431, &mut out);
        encoder.field(b"x", long.as_bytes(), &mut out);
        let mut fields = Fields::new(1 << 20);
        assert_eq!(decoder.decode(&out, &mut fields), Ok(()));
        assert_eq!(fields.list[0].value, "431");
        assert_eq!(fields.list[1].value, long);
    }
}
