//! Estimates against the responses that the same requests get.

use etch_api::pb::etcdserverpb::PutRequest;
use etch_api::pb::etcdserverpb::range_request::SortOrder;

use super::*;
use crate::mvcc::testing::{Rng, World};

fn write(world: &mut World, keys: impl Iterator<Item = (u64, usize)>) {
    let mut batch = world.writer.begin();
    for (key, len) in keys {
        batch.txn_begin();
        batch.put(&mut world.leases, format!("a/{key:06}").as_bytes(), &vec![b'v'; len], 0);
        batch.txn_end();
    }
    batch.finish();
}

fn all() -> RangeRequest {
    RangeRequest { key: "a/".into(), range_end: "a0".into(), ..RangeRequest::default() }
}

fn newest() -> RangeRequest {
    let sort_target = SortTarget::Mod.into();
    let sort_order = SortOrder::Descend.into();
    RangeRequest { limit: 1, sort_target, sort_order, ..all() }
}

fn then(ops: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

#[test]
fn no_response_is_larger_than_its_estimate() {
    let mut world = World::new();
    let mut rng = Rng(7);
    write(&mut world, (0..900).map(|_| (rng.below(300), rng.below(2000) as usize)));
    for _ in 0..300 {
        let mut pick = |most| if rng.one_in(2) { 0 } else { rng.below(most) };
        let request = RangeRequest {
            limit: pick(400) as i64,
            revision: pick(900) as i64,
            min_mod_revision: pick(900) as i64,
            sort_order: pick(3) as i32,
            sort_target: pick(5) as i32,
            keys_only: pick(2) == 1,
            ..all()
        };
        // Subtract the bytes of the fields `more` and `count`, which the estimate does not include.
        let len = world.store.range(&request).unwrap().encoded_len().saturating_sub(5) as u64;
        let rough = Estimate::of_range(&world.store, &request, |_| true);
        let close = Estimate::of_range(&world.store, &request, |_| false);
        assert!(rough.response >= close.response && close.response >= len, "{request:?}");
        let by_value = request.sort_target == SortTarget::Value as i32;
        assert!(by_value || close.response <= len + 1000, "{request:?}: {close:?}, {len}");
    }
}

/// This also holds for a range with too many keys for the estimator to search.
#[test]
fn values_that_are_not_read_do_not_count() {
    let mut world = World::new();
    let keys = (STEP * STEPS + 1) as u64;
    write(&mut world, (0..keys).map(|key| (key, 500)));
    let of = |request| Estimate::of_range(&world.store, &request, |_| false);
    assert!(of(all()).response > keys * 500);
    assert!(of(RangeRequest { keys_only: true, ..all() }).response < keys * 50);
    assert_eq!((of(newest()).keys, of(newest()).response / 100), (keys, 5));
    assert_eq!(of(RangeRequest { limit: 2, ..all() }).keys, 2);
    let largest = RangeRequest { sort_target: SortTarget::Value.into(), ..newest() };
    assert!(of(largest).sorted > keys * 500, "it reads all values");
}

#[test]
fn all_ranges_of_a_transaction_share_one_bound_of_work() {
    let mut world = World::new();
    write(&mut world, (0..1000).map(|key| (key, 100)));
    let none = RangeRequest { max_mod_revision: 1, ..all() };
    let of = |count| {
        let request = then(vec![Request::RequestRange(none.clone()); count]);
        Estimate::of_txn(&world.store, &request, |_| false).response
    };
    assert_eq!(of(30), 0, "all are searched");
    assert!(of(100) > 50 * 100_000, "the sums of the index count for most");
}

#[test]
fn writes_count_with_what_they_read_and_delete() {
    let mut world = World::new();
    write(&mut world, (0..10).map(|key| (key, 10_000)));
    let of = |request: &TxnRequest| {
        assert!(reads_several(request), "{request:?}");
        let estimate = Estimate::of_txn(&world.store, request, |_| false);
        (estimate.response / 10_000, estimate.deleted, estimate.copied / 10_000)
    };
    let delete = |prev_kv| {
        let key = all().key;
        let range_end = all().range_end;
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
    };
    assert_eq!((of(&then([delete(false)])), of(&then([delete(true)]))), ((0, 10, 0), (10, 10, 0)));
    let either = TxnRequest { failure: then([delete(true)]).success, ..then([delete(true)]) };
    assert_eq!(of(&then([Request::RequestTxn(either)])), (10, 10, 0), "one branch runs");
    let put = |key: &'static str| PutRequest { key: key.into(), ..PutRequest::default() };
    let keep = |key| Request::RequestPut(PutRequest { ignore_value: true, ..put(key) });
    assert_eq!(of(&then([keep("a/000001"), keep("a/000002")])), (0, 0, 2));
    let new = |key| Request::RequestPut(PutRequest { value: vec![0; 10_000].into(), ..put(key) });
    let get = || Request::RequestRange(RangeRequest { key: "c".into(), ..RangeRequest::default() });
    assert_eq!(of(&then([new("d"), new("c"), new("b"), get(), get(), get()])), (3, 0, 0));
    assert!(!reads_several(&then([new("c"), get()])));
}
