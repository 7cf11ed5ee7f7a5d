//! Rows that have a correct checksum and invalid content, and offline changes that would write
//! such rows.

use etch_api::Code;

use super::*;
use crate::mvcc::file_scan::Row;
use crate::mvcc::{KeyValue, PreviousValues, read_status};
use crate::{offline, raise};

/// Neither a protobuf message, nor a revision, nor a number.
const GARBAGE: &[u8] = b"\xff";

fn write_garbage(file: &dyn Backend, bucket: Bucket, key: &[u8]) {
    let mut batch = Batch::new();
    batch.put(bucket, key, GARBAGE.into());
    file.commit(&mut batch).unwrap();
}

#[track_caller]
fn assert_fails<T>(result: Result<T, impl ToString>, why: &str) {
    let error = result.err().map(|error| error.to_string());
    assert!(error.as_ref().is_some_and(|error| error.contains(why)), "{why}: {error:?}");
}

#[test]
fn a_state_with_an_invalid_row_does_not_open() {
    let cases: [(Bucket, &[u8], &str); 5] = [
        (Bucket::Alarm, GARBAGE, "an alarm's row"),
        (Bucket::Meta, b"consistent_index", "is not a number"),
        (Bucket::Meta, b"finishedCompactRev", "in the bucket `meta` is not a revision"),
        (Bucket::Key, GARBAGE, "in the bucket `key` is not a revision"),
        (Bucket::Key, &Revision::new(2, 0).encode(), "revision 2_0 is damaged"),
    ];
    for (bucket, key, why) in cases {
        let (bolt, _) = started(&["1", "2"], 1);
        write_garbage(&*bolt, bucket, key);
        assert_fails(State::open(bolt, &StateConfig::default()), why);
    }
}

#[test]
fn offline_reads_refuse_a_key_that_is_not_a_revision() {
    let file = new_file(&MemDisk::new());
    write_garbage(&*file, Bucket::Key, GARBAGE);
    assert_fails(offline::revision(&file.snapshot()), "is no revision");
    assert_fails(Row::read(GARBAGE, b""), "is not a revision");
}

#[test]
fn reads_fail_on_a_row_that_became_invalid_after_the_start() {
    let (bolt, state) = started(&["1", "2"], 1);
    let store = state.store();
    let history =
        || store.history(&KeyRange::All, EventFilter::ALL, 3, 3, Budget::default(), Paging::Wait);
    let events = history().unwrap().events;
    for main in [2, 3] {
        write_garbage(&*bolt, Bucket::Key, &Revision::new(main, 0).encode());
    }
    let one = RangeRequest { key: "a".into(), ..RangeRequest::default() };
    assert_fails(store.range(&one).unwrap().into_bytes(), "3_0 is not as long");
    assert_fails(PreviousValues::new(store, events.iter()).get(&events[0]), "2_0 is not as long");
    assert_fails(history(), "3_0 is damaged");
    let by_value = RangeRequest {
        range_end: "z".into(),
        sort_target: SortTarget::Value.into(),
        sort_order: SortOrder::Ascend.into(),
        ..one
    };
    assert_fails(store.range(&by_value), "3_0 is damaged");
    let compare = txn(CompareTarget::Value, put("a", "")).compare;
    let comparison = TxnRequest { compare, ..TxnRequest::default() };
    assert_fails(store.read_txn(&comparison, Paging::Wait), "3_0 is damaged");
}

#[test]
fn an_unknown_field_of_a_row_is_skipped_only_if_it_is_complete() {
    // Field 15 as bytes, as 32 bits and as 64 bits. No valid field begins with `?`.
    for field in [&b"\x7a\x02??"[..], b"\x7d????", b"\x79????????"] {
        assert_eq!(KeyValue::decode(&[field, b"\x0a\x01a"].concat()).unwrap().key, b"a");
        assert!(KeyValue::decode(&field[..field.len() - 1]).is_none());
    }
    assert!(KeyValue::decode(b"\x7b").is_none(), "a group without an end");
}

#[test]
fn another_read_error_is_not_reported_as_damage() {
    let status = read_status(&io::Error::other("no memory"));
    assert_eq!((status.code, status.is_damage), (Code::Unknown, false));
}

#[test]
fn the_revision_is_never_raised_beyond_its_range() {
    let root = started(&["1"], 1).0.snapshot();
    for amount in [i64::MAX.unsigned_abs() - 1, u64::MAX] {
        let mut batch = Batch::new();
        assert_fails(offline::bump_revision(&root, amount, &mut batch), "would pass 2^63");
        assert!(batch.is_empty());
    }
    assert_fails(raise::bump_amount(&root, i64::MAX - 1, 0), "would pass 2^63");
}

#[test]
fn an_import_needs_a_valid_and_unused_revision() {
    let root = started(&["1"], 1).0.snapshot();
    let import = |mod_revision| {
        let kv = mvccpb::KeyValue { key: "b".into(), mod_revision, ..Default::default() };
        offline::import(&root, &[kv], 0)
    };
    assert_fails(import(0), "there is no such revision");
    assert_fails(import(2), "the store has something else");
    assert_eq!(import(3).unwrap().len(), 1);
}
