//! Keys-only responses: they have the leases, and read no row.

use etch_api::pb::etcdserverpb::{RequestOp, TxnRequest, request_op};

use super::*;
use crate::txn::Estimate;

const KEYS: i64 = 2500;

fn write(world: &mut World, lease_of: impl Fn(i64) -> i64) {
    let mut batch = world.writer.begin();
    for number in 0..KEYS {
        batch.txn_begin();
        let key = format!("{number:04}");
        batch.put(&mut world.leases, key.as_bytes(), &[b'v'; 500], lease_of(number));
        batch.txn_end();
    }
    batch.finish();
    world.commit();
}

fn names() -> RangeRequest {
    RangeRequest { keys_only: true, ..all() }
}

fn leases(reply: RangeReply) -> Vec<i64> {
    let len = reply.encoded_len();
    let body = reply.into_bytes().unwrap();
    assert_eq!(body.len(), len);
    let kvs = RangeResponse::decode(body).unwrap().kvs;
    assert!(kvs.iter().all(|kv| kv.value.is_empty()));
    kvs.iter().map(|kv| kv.lease).collect()
}

#[test]
fn i22209_each_revision_has_its_own_leases_also_after_a_restart() {
    let mut world = World::new();
    // The second round has a whole step without leases between two steps with leases.
    let rounds: [fn(i64) -> i64; 3] = [|n| n % 3, |n| if n % 2400 == 5 { -n } else { 0 }, |_| 0];
    for lease_of in rounds {
        write(&mut world, lease_of);
    }
    for _ in 0..2 {
        for (round, lease_of) in (1..).zip(rounds) {
            let request = RangeRequest { revision: 1 + round * KEYS, ..names() };
            let expected: Vec<i64> = (0..KEYS).map(lease_of).collect();
            assert_eq!(leases(world.store.range(&request).unwrap()), expected);
            let streamed = world.store.range_stream(&request, 2000).next_chunk(Paging::Wait);
            assert_eq!(leases(streamed.unwrap().unwrap().reply), expected[..10]);
        }
        world.reopen().unwrap();
    }
}

#[test]
fn no_row_is_read_for_leased_keys() {
    let mut world = World::new();
    write(&mut world, |_| 7);
    write(&mut world, |number| number);
    world.disk.evict();
    let newest = RangeRequest { sort_target: 3, sort_order: 2, limit: 1500, ..names() };
    let earlier = RangeRequest { revision: 1 + KEYS, limit: 3, ..names() };
    for (request, expected) in [
        (names(), (0..KEYS).collect()),
        (newest, (KEYS - 1500..KEYS).rev().collect()),
        (earlier, vec![7; 3]),
    ] {
        let reply = world.store.range(&request).unwrap();
        let estimate = Estimate::of_range(&world.store, &request, |_| false);
        assert!(estimate.response + 5 >= reply.encoded_len() as u64);
        assert_eq!(leases(reply), expected);
        let op = RequestOp { request: Some(request_op::Request::RequestRange(request)) };
        let txn = TxnRequest { success: vec![op], ..TxnRequest::default() };
        world.store.read_txn(&txn, Paging::Wait).unwrap();
    }
    let mut chunks = world.store.range_stream(&names(), 2000);
    let chunks = std::iter::from_fn(|| chunks.next_chunk(Paging::Wait).unwrap());
    assert!(chunks.flat_map(|chunk| leases(chunk.reply)).eq(0..KEYS));
    assert_eq!(world.disk.fetched_bytes(), 0);
}
