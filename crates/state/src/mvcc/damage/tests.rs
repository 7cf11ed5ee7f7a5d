//! Entries and reads that meet a damaged version.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::internal::{RequestKind, encode_entry};
use etch_api::pb::etcdserverpb::compare::CompareTarget;
use etch_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{
    Compare, LeaseRevokeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use etch_api::pb::mvccpb;
use etch_api::pb::raftpb::Entry;
use etch_api::{Error, KeyRange};
use etch_disk::backend::{Backend, Batch, Bolt, Bucket, Checks, Options, Snapshot, open_read_only};
use etch_disk::fs::{Disk, MemDisk, Open, read_all};
use prost::Message;

use crate::members::{Member, key_of};
use crate::mvcc::salvage::{self, Losses};
use crate::mvcc::{Budget, EventFilter, Paging, ReadError, Revision};
use crate::raise::{FIXED_RAISE, LastRaise};
use crate::{State, StateConfig};

mod invalid;

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

/// Applies one request. Returns `None` if apply stalls on damaged data.
fn apply(
    state: &mut State,
    kind: RequestKind,
    request: &impl Message,
) -> Option<Result<(), Error>> {
    let entry = encode_entry(1, kind, &request.encode_to_vec());
    let mut done = Vec::new();
    let before = (state.index(), state.store().revision());
    state.apply([(before.0 + 1, 1, &entry)].into_iter(), &mut done);
    assert_eq!(state.stall().is_some(), (state.index(), state.store().revision()) == before);
    done.pop().map(|applied| applied.result.map(drop))
}

/// Writes `values` to the key `a`, damages each value `SPOILED` on disk, and reopens the state. The
/// cluster has `members` voters and one learner.
fn started(values: &[&'static str], members: u64) -> (Arc<Bolt>, State) {
    started_with(values.iter().map(|value| put("a", value)), members)
}

/// Like [`started`], with puts of any keys.
fn started_with(puts: impl IntoIterator<Item = PutRequest>, members: u64) -> (Arc<Bolt>, State) {
    let (disk, path): (Arc<dyn Disk>, _) = (Arc::new(MemDisk::new()), Path::new("/db"));
    let config = StateConfig::default();
    let options = Options { checks: Checks::KeepDamagedValues, ..Options::default() };
    let (bolt, mut state) = State::open_file(&disk, path, options.clone(), &config).unwrap();
    for put in puts {
        apply(&mut state, RequestKind::Put, &put);
    }
    let (mut batch, _) = state.take_commit();
    for id in 0..=members {
        batch.put(
            Bucket::Members,
            key_of(id),
            Member { id, is_learner: id == 0, ..Member::default() }.to_json(),
        );
    }
    bolt.commit(&mut batch).unwrap();
    drop((bolt, state));
    spoil(disk.as_ref(), path);
    State::open_file(&disk, path, options, &config).unwrap()
}

fn spoil(disk: &dyn Disk, path: &Path) {
    let file = disk.open(path, Open::Write).unwrap();
    for at in memchr::memmem::find_iter(&read_all(file.as_ref()).unwrap(), "SPOILED") {
        file.write_at(b"s", at as u64).unwrap();
    }
}

fn txn(target: CompareTarget, first: PutRequest) -> TxnRequest {
    let op = |put| RequestOp { request: Some(Request::RequestPut(put)) };
    let ops = vec![op(put("b", "1")), op(first), op(put("c", "1"))];
    let compare = Compare { key: "a".into(), target: target.into(), ..Compare::default() };
    TxnRequest { compare: vec![compare], success: ops.clone(), failure: ops }
}

/// The create revision and the version of `a`.
fn numbers(state: &State, keys_only: bool) -> Option<(i64, i64)> {
    let request = RangeRequest { key: Bytes::from("a"), keys_only, ..RangeRequest::default() };
    let body = state.store().range(&request).ok()?.into_bytes().ok()?;
    let kv = &RangeResponse::decode(body).unwrap().kvs[0];
    Some((kv.create_revision, kv.version))
}

#[test]
fn an_entry_whose_effect_is_unknown_stalls_before_its_first_write() {
    for (members, target, write) in [
        (1, CompareTarget::Value, put("d", "1")),
        (1, CompareTarget::Lease, put("d", "1")),
        (1, CompareTarget::Version, put("d", "1")),
        (1, CompareTarget::Mod, PutRequest { ignore_value: true, ..put("a", "") }),
        (3, CompareTarget::Mod, put("a", "1")),
    ] {
        let (_, mut state) = started(&["SPOILED"], members);
        assert_eq!(apply(&mut state, RequestKind::Txn, &txn(target, write)), None, "{target:?}");
    }
    let (_, mut state) = started(&["SPOILED"], 3);
    assert_eq!(apply(&mut state, RequestKind::LeaseRevoke, &LeaseRevokeRequest { id: 1 }), None);
}

#[test]
fn an_entry_whose_response_is_damaged_has_its_whole_effect() {
    let (_, mut state) = started(&["1", "SPOILED"], 3);
    let request = txn(CompareTarget::Version, PutRequest { prev_kv: true, ..put("a", "3") });
    assert_eq!(apply(&mut state, RequestKind::Txn, &request), Some(Err(Error::Timeout)));
    assert_eq!((state.store().current_keys(), numbers(&state, false)), (3, Some((2, 3))));
}

#[test]
fn numbers_come_from_an_intact_version_or_not_at_all() {
    assert_eq!(numbers(&started(&["SPOILED", "SPOILED", "3"], 1).1, true), Some((2, 3)));
    let (_, state) = started(&["1", "SPOILED"], 1);
    let indexed = state.store().index().get(b"a", i64::MAX).unwrap();
    assert_eq!((indexed.created, indexed.version), (2, 2));
    assert_eq!(numbers(&state, true), None, "the lease is unknown");
    let (_, mut state) = started(&["SPOILED", "SPOILED"], 1);
    assert_eq!(numbers(&state, true), None);
    assert_eq!(apply(&mut state, RequestKind::Put, &put("a", "3")), Some(Ok(())));
    assert_eq!(numbers(&state, false), Some((4, 1)));
}

#[test]
fn a_row_that_the_file_lacks_is_damage() {
    let (bolt, state) = started(&["1"], 1);
    let mut batch = Batch::new();
    batch.delete(Bucket::Key, Revision::new(2, 0).encode());
    bolt.commit(&mut batch).unwrap();
    assert_eq!((numbers(&state, false), bolt.is_damaged()), (None, true));
}

#[test]
fn a_scan_of_history_skips_only_the_damaged_values_that_it_does_not_need() {
    let puts = [put("a", "1"), put("z", "SPOILED"), put("b", "1"), put("a", "SPOILED")];
    let (_, state) = started_with(puts, 1);
    let range = KeyRange::new("a".into(), "c".into());
    let history = |to| {
        state.store().history(&range, EventFilter::ALL, 1, to, Budget::default(), Paging::Wait)
    };
    let events = history(4).unwrap().events;
    assert_eq!(events.iter().map(|event| event.revision.main).collect::<Vec<_>>(), [2, 4]);
    assert!(matches!(history(5), Err(ReadError::Io(_))));
}

fn new_file(disk: &MemDisk) -> Arc<dyn Backend> {
    let options = Options { grow: 0, ..Options::default() };
    Bolt::open(Arc::new(disk.clone()), Path::new("/db"), options).unwrap()
}

fn salvaged(root: &Snapshot, entries: &[Entry]) -> io::Result<(Losses, State)> {
    let config = StateConfig::default();
    let copy = new_file(&MemDisk::new());
    let losses = salvage::from_files(root, entries, &config, &new_file(&MemDisk::new()), &*copy)?;
    Ok((losses, State::open(copy, &config)?))
}

#[test]
fn salvage_leaves_out_an_entry_that_depends_on_damage_and_applies_the_next() {
    let (bolt, _) = started(&["SPOILED"], 1);
    let dependent = txn(CompareTarget::Value, put("d", "1")).encode_to_vec();
    let entries = [
        Entry::normal(1, 2, encode_entry(1, RequestKind::Txn, &dependent)),
        Entry::normal(1, 3, encode_entry(2, RequestKind::Put, &put("e", "1").encode_to_vec())),
    ];
    let (losses, copy) = salvaged(&bolt.snapshot(), &entries).unwrap();
    assert!(losses.to_string().contains("Left out: log entry 2,"), "{losses}");
    assert_eq!((losses.keys, losses.entries), (vec![Bytes::from("a")], vec![2]));
    assert_eq!((copy.index(), copy.store().current_keys()), (3, 1));
}

#[test]
fn salvage_keeps_the_revision_and_all_other_keys_if_the_last_row_is_damaged() {
    let intact = (0..2500).map(|n| PutRequest { key: n.to_string().into(), ..put("", "1") });
    let (_, state) = started_with(intact.chain([put("a", "SPOILED")]), 1);
    let copy = new_file(&MemDisk::new());
    assert_eq!(salvage::from_store(state.store(), &*copy).unwrap().keys, ["a"]);
    let copy = State::open(copy, &StateConfig::default()).unwrap();
    assert_eq!((copy.store().revision(), copy.store().current_keys()), (2502, 2500));
}

#[test]
fn salvage_fails_if_no_key_is_intact() {
    let (bolt, _) = started_with([put("a", "SPOILED"), put("b", "SPOILED")], 1);
    let error = salvaged(&bolt.snapshot(), &[]).err().unwrap();
    assert_eq!(error.to_string(), "none of the 2 keys can be read");
}

#[test]
fn salvage_never_leaves_out_a_user() {
    let disk = MemDisk::new();
    let mut batch = Batch::new();
    batch.put(Bucket::AuthUsers, &b"root"[..], "SPOILED".repeat(500).into());
    new_file(&disk).commit(&mut batch).unwrap();
    spoil(&disk, Path::new("/db"));
    let error = salvaged(&open_read_only(&disk, Path::new("/db")).unwrap(), &[]).err().unwrap();
    assert!(error.to_string().contains("`authUsers` cannot be left out"), "{error}");
}

/// Salvage commits after each 16 MiB.
#[test]
fn salvage_keeps_the_keys_of_all_its_batches() {
    let (bolt, _) = started(&["SPOILED"], 1);
    let entry = |index: u64| {
        let value = vec![0; 1 << 20].into();
        let put = PutRequest { key: index.to_string().into(), value, ..PutRequest::default() };
        Entry::normal(1, index, encode_entry(index, RequestKind::Put, &put.encode_to_vec()))
    };
    let entries: Vec<_> = (2..19).map(entry).collect();
    let (losses, copy) = salvaged(&bolt.snapshot(), &entries).unwrap();
    assert_eq!((losses.keys.len(), copy.store().current_keys()), (1, 17));
}

#[test]
fn keys_are_not_sorted_by_an_unknown_version() {
    let (_, state) = started_with([put("a", "SPOILED"), put("b", "1")], 1);
    let request = RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        keys_only: true,
        sort_target: SortTarget::Version.into(),
        sort_order: SortOrder::Descend.into(),
        ..RangeRequest::default()
    };
    assert!(matches!(state.store().range(&request), Err(ReadError::Io(_))));
}

#[test]
fn a_list_of_keys_fails_only_if_it_would_show_an_unknown_lease() {
    let puts = [put("a", "1"), put("b", "1"), put("b", "SPOILED"), put("c", "1")];
    let (_, state) = started_with(puts, 1);
    for order in [SortOrder::None, SortOrder::Descend] {
        let list = |limit, revision| {
            state.store().range(&RangeRequest {
                key: "a".into(),
                range_end: "z".into(),
                keys_only: true,
                sort_order: order.into(),
                limit,
                revision,
                ..RangeRequest::default()
            })
        };
        assert_eq!((list(1, 0).unwrap().kvs, list(0, 3).unwrap().kvs), (1, 2));
        assert!(matches!(list(2, 0), Err(ReadError::Io(_))), "{order:?}");
    }
}

#[test]
fn a_raise_of_the_revision_is_found_after_a_damaged_row() {
    let disk = MemDisk::new();
    let row = |billions: i64| Revision::new(billions * FIXED_RAISE, 0).encode();
    let value = "SPOILED".repeat(500).into();
    let kv = mvccpb::KeyValue { key: "a".into(), value, ..Default::default() };
    let mut batch = Batch::new();
    batch.put(Bucket::Key, row(1), kv.encode_to_vec().into());
    batch.put(Bucket::Key, row(2), Bytes::new());
    new_file(&disk).commit(&mut batch).unwrap();
    spoil(&disk, Path::new("/db"));
    let root = open_read_only(&disk, Path::new("/db")).unwrap();
    assert!(root.get(Bucket::Key, &row(1)).is_err());
    assert_eq!(LastRaise::read(&root, 3 * FIXED_RAISE).unwrap().revision, 2 * FIXED_RAISE);
}
