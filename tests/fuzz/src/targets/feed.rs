//! The frames between a read replica and its source.

use bytes::{Bytes, BytesMut};
use etch_server::internal::Frame;

use crate::Target;

/// The input is one frame without its length and its checksum.
pub const TARGET: Target = Target { name: "feed", run, seeds, memory: 16 << 20 };

fn run(input: &[u8]) {
    let decode = || Frame::decode(Bytes::copy_from_slice(input));
    let (Some(frame), mut out) = (decode(), BytesMut::new()) else { return };
    frame.encode(&mut out);
    out.truncate(out.len() - 4);
    let again = Frame::decode(out.freeze().slice(8..));
    // An entry with only unknown fields decodes to an empty entry, which no node sends or accepts.
    let has_entries = matches!(input[0], 1 | 2 | 4);
    assert!(again == decode() || has_entries && again.is_none(), "a frame changes on its way");
}

fn seeds() -> Vec<Vec<u8>> {
    let json = [
        r#"{"hello":{"name":"r1","password":"secret"}}"#,
        r#"{"report":[{"name":"r1","lag_ms":3}]}"#,
        r#"{"node":{"heartbeat":{"leader":1,"term":2,"path":[1],"connected_ms":[[2,500]]}}}"#,
        r#"{"node":{"ack":{"time_ms":1,"index":2,"digests":[]}}}"#,
        r#"{"node":{"end":{"failed":"why"}}}"#,
    ];
    let entry = b"\x3a\x07\x10\x02\x18\x05\x22\x01a";
    let others = (1..=4).map(|kind| [&[kind], &entry[..]].concat());
    json.iter().map(|text| [b"\0", text.as_bytes()].concat()).chain(others).collect()
}
