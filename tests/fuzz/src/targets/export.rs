//! The files that `etchctl import` reads.

use etch_values::export::{self, Record};

use crate::Target;

/// The input is a file, and also a key and its value.
pub const TARGET: Target = Target { name: "export", run, seeds, memory: 64 << 20 };

fn file(key: &[u8], value: &[u8]) -> String {
    [export::header(key, 7), export::line(key, value, 1), export::trailer(1)].concat()
}

fn run(input: &[u8]) {
    let _ = export::read(input, &mut |record| {
        assert!(!record.key.is_empty());
        Ok(())
    });
    let wanted = Record { key: [b"k", input].concat(), value: input.into(), has_lease: true };
    let read = export::read(file(&wanted.key, input).as_bytes(), &mut |record| {
        assert_eq!(record, wanted);
        Ok(())
    });
    read.expect("our own file");
}

fn seeds() -> Vec<Vec<u8>> {
    let text = file("ü😀".as_bytes(), b"\0\xff");
    vec![
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.into(),
        br#"{"header":{"revision":2},"kvs":[{"key":"YQ==","version":1,"value":"Yg==","lease":5}],"count":1}"#.into(),
    ]
}
