//! Counts the bytes that the index, leases, watchers and requests allocate.

#[path = "../../../tests/fuzz/src/memory.rs"]
mod memory;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::internal::{RequestKind, encode_entry};
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use etch_disk::backend::{Batch, Bolt, Options};
use etch_disk::fs::MemDisk;
use etch_state::lease::{Lessor, LessorConfig};
use etch_state::mvcc::Revision;
use etch_state::mvcc::index::{Compaction, Index};
use etch_state::watch::{Doorbell, StreamConfig, StreamState, Wake};
use etch_state::{State, StateConfig};
use prost::Message as _;

#[global_allocator]
static MEMORY: memory::Counting = memory::Counting;

/// Runs `work`, and returns the peak of the bytes that it has allocated.
fn peak_of(work: impl FnOnce()) -> usize {
    let before = memory::begin();
    work();
    memory::peak() - before
}

fn a_lease_takes_at_most_32_bytes_for_each_uncompacted_version() {
    const KEYS: usize = 20_000;
    let peak = |lease| {
        peak_of(|| {
            let mut index = Index::new();
            for main in 2..12 {
                for key in 0..KEYS as i64 {
                    index.put(&key.to_be_bytes(), Revision::new(main, key), lease, |_| (1, 0));
                }
                assert!(index.compact_step(
                    &mut Compaction::new(main),
                    usize::MAX,
                    &mut Vec::new()
                ));
            }
        })
    };
    // Each key has two versions before each compaction.
    let added = (peak(7) - peak(0)) / (2 * KEYS);
    assert!((1..=32).contains(&added), "{added} bytes");
}

/// The index is not included.
fn a_leader_needs_at_most_220_bytes_for_a_lease_with_one_key() {
    const LEASES: usize = 20_000;
    let before = memory::begin();
    let lessor = Lessor::new(LessorConfig::default());
    for id in 1..=LEASES as i64 {
        lessor.grant(id, 60, &mut Batch::new()).expect("the ID is new");
        lessor.attach_key(id, format!("/services/{id:020}").as_bytes());
    }
    lessor.promote(0, 0);
    while lessor.is_arming() {
        lessor.arm_step();
    }
    let bytes = (memory::begin() - before) / LEASES;
    assert!(bytes <= 220, "{bytes} bytes");
}

fn empty_state() -> State {
    let file = Bolt::open(Arc::new(MemDisk::new()), Path::new("/db"), Options::default());
    State::open(file.expect("a file"), &StateConfig::default()).expect("a state")
}

struct NoThread;

impl Wake for NoThread {
    fn wake(&self) {}
}

fn a_watcher_of_its_own_key_takes_at_most_500_bytes_and_keeps_no_read_buffer() {
    const WATCHERS: usize = 1 << 14;
    let state = empty_state();
    let (store, doorbell) = (state.store().as_ref(), Doorbell::new(Arc::new(NoThread)));
    let mut stream = StreamState::new(state.hub(), &doorbell, 0, 0, StreamConfig::default());
    let before = memory::begin();
    for n in 0..WATCHERS {
        let buffer = Bytes::from(format!("/services/{n:020}{:1000}", ""));
        let request = WatchCreateRequest { key: buffer.slice(..30), ..Default::default() };
        stream.create(&request, Ok(()), store).expect("the request is valid");
        stream.poll(store, 1 << 20, &mut Vec::new()).expect("no history is read");
    }
    let bytes = (memory::begin() - before) / WATCHERS;
    assert!(bytes <= 500, "{bytes} bytes");
}

fn then(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Applies a transaction, and returns the length of its response.
fn apply(state: &mut State, request: &TxnRequest) -> usize {
    let entry = encode_entry(1, RequestKind::Txn, &request.encode_to_vec());
    let mut done = Vec::new();
    state.apply([(state.index() + 1, 1, &entry)].into_iter(), &mut done);
    done[0].result.as_ref().expect("the transaction is valid").body.len()
}

fn the_response_of_a_transaction_is_allocated_once() {
    const BYTES: usize = 10_000_000;
    let mut state = empty_state();
    let put = |key: u8| {
        let (key, value) = (vec![key].into(), vec![0; BYTES / 100].into());
        Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })
    };
    apply(&mut state, &then((1..=100).map(put)));
    let all = || Bytes::from("\0");
    let range = RangeRequest { key: all(), range_end: all(), ..RangeRequest::default() };
    let delete = DeleteRangeRequest { key: all(), range_end: all(), prev_kv: true };
    for op in [Request::RequestRange(range), Request::RequestDeleteRange(delete)] {
        let request = (0..10).fold(then([op]), |inner, _| then([Request::RequestTxn(inner)]));
        let peak = peak_of(|| assert!(apply(&mut state, &request) > BYTES));
        assert!(peak < BYTES * 11 / 10, "{peak} bytes");
    }
}

/// The checks run in one test, because the allocator counts the bytes of all threads.
#[test]
fn allocations_are_bounded() {
    a_lease_takes_at_most_32_bytes_for_each_uncompacted_version();
    a_leader_needs_at_most_220_bytes_for_a_lease_with_one_key();
    a_watcher_of_its_own_key_takes_at_most_500_bytes_and_keeps_no_read_buffer();
    the_response_of_a_transaction_is_allocated_once();
}
