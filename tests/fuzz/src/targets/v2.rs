//! The snapshot and the log of etcd's v2 store, which `etchctl migrate` and `etchutl doctor` read.

use etch_api::pb::raftpb::{Entry, EntryType};
use etch_api::wire::{field_bytes, field_varint};
use etch_utl::fuzzing;
use prost::Message;

use crate::{Bits, Target};

/// The first line is the snapshot. The rest is read in three ways: as a segment of the log, as entries that get valid
/// checksums, and as the output of a `--transformer`.
pub const TARGET: Target = Target { name: "v2", run, seeds, memory: 64 << 20 };

fn run(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let snapshot = parts.next().unwrap_or_default();
    let rest = parts.next().unwrap_or_default();
    let _ = fuzzing::replay_v2(snapshot, rest);
    let _ = fuzzing::replay_v2(snapshot, &segment(rest));
    let _ = fuzzing::read_keys(rest);
}

/// Encodes a segment. In `entries`, each entry is one byte for its type and a piece with its data.
fn segment(entries: &[u8]) -> Vec<u8> {
    let mut bits = Bits(entries);
    let mut out = Vec::new();
    let mut crc = 0;
    let mut index = 0;
    while !bits.is_empty() {
        index += 1;
        let r#type = Some(i32::from(bits.byte() % 2));
        let entry = Entry { r#type, ..Entry::normal(1, index, bits.piece().to_vec().into()) };
        let data = entry.encode_to_vec();
        crc = crc32c::crc32c_append(crc, &data);
        let record = message(&[(1, 2), (2, crc.into())], &[(3, &data)]);
        out.extend((record.len() as u64).to_le_bytes());
        out.extend(record);
    }
    out
}

/// Encodes a protobuf message from pairs of field numbers and values.
fn message(numbers: &[(u32, u64)], texts: &[(u32, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    numbers.iter().for_each(|(field, value)| field_varint(*field, *value, &mut out));
    texts.iter().for_each(|(field, value)| field_bytes(*field, value, &mut out));
    out
}

fn snapshot() -> String {
    let node = |year: &str, children: &str| {
        format!(
            r#"{{"CreatedIndex":1,"ModifiedIndex":2,"ExpireTime":"{year}-01-01T00:00:00Z","Value":"","Children":{children}}}"#
        )
    };
    let root = node("0001", &format!(r#"{{"key":{}}}"#, node("2016", "null")));
    format!("{{\"Root\":{root},\"CurrentIndex\":2}}\n")
}

fn seeds() -> Vec<Vec<u8>> {
    // Fields of a request.
    let prev_exist = 8;
    let expiration = 9;
    let recursive = 12;
    let time = 15;
    let request = |method: &str, path: &str, numbers: &[(u32, u64)]| {
        let request = message(numbers, &[(2, method.as_bytes()), (3, path.as_bytes()), (4, b"{}")]);
        (EntryType::EntryNormal, message(&[], &[(2, &request)]))
    };
    let change = |kind| {
        let context = br#"{"peerURLs":["http://a:1"]}"#;
        (EntryType::EntryConfChange, message(&[(2, kind), (3, 0xa)], &[(4, context)]))
    };
    let log = [
        change(0),
        request("PUT", "/0/members/a/attributes", &[]),
        request("PUT", "/1/a/../b/c", &[(expiration, 1 << 60)]),
        request("PUT", "/1/b/c", &[(prev_exist, 1)]),
        request("POST", "/1/b", &[(expiration, 1 << 60)]),
        request("SYNC", "", &[(time, 1 << 61)]),
        request("DELETE", "/1/b", &[(recursive, 1)]),
        change(2),
        change(1),
    ];
    let mut entries = Vec::new();
    for (kind, data) in &log {
        entries.push(*kind as u8);
        Bits::put(&mut entries, data);
    }
    let snapshot = snapshot().into_bytes();
    let segment = segment(&entries);
    assert_eq!(fuzzing::replay_v2(&snapshot, &segment).expect("a valid log"), log.len());
    let key = b"\n\x03\0\0\0\0\0\0\0\x0a\x01k".to_vec();
    vec![[snapshot.clone(), entries].concat(), [snapshot, segment].concat(), key]
}
