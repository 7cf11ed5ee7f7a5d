//! Keys-only responses: they have the leases, and read only the versions that have a lease.

use etch_api::pb::etcdserverpb::{RequestOp, TxnRequest, request_op};

use super::super::Searched;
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
fn a_version_is_read_only_if_it_has_a_lease_and_is_in_the_response() {
    let mut world = World::new();
    write(&mut world, |_| 7);
    write(&mut world, |number| i64::from(number == 1));
    world.disk.evict();
    let newest = RangeRequest { sort_target: 3, sort_order: 2, limit: 1500, ..names() };
    let first = RangeRequest { limit: 1, ..names() };
    for request in [newest, first, RangeRequest { key: bytes("0002"), ..names() }] {
        assert!(leases(world.store.range(&request).unwrap()).iter().all(|lease| *lease == 0));
    }
    let leased = RangeRequest { revision: 1 + KEYS, ..names() };
    let estimate = Estimate::of_range(&world.store, &leased, |_| false);
    assert_eq!(world.disk.fetched_bytes(), 0);
    assert!(estimate.response >= world.store.range(&leased).unwrap().encoded_len() as u64);
}

#[test]
fn leases_are_read_in_short_steps_that_announce_their_reads_of_the_disk() {
    let mut world = World::new();
    write(&mut world, |number| number);
    world.disk.evict();
    let range = request_op::Request::RequestRange(names());
    let txn =
        TxnRequest { success: vec![RequestOp { request: Some(range) }], ..Default::default() };
    assert!(world.store.read_txn(&txn, Paging::Refuse).is_err_and(|error| error.would_block()));
    let mut searched = world.store.search(&names()).unwrap();
    let (mut fetched, mut steps) = (0, 0);
    let reply = loop {
        assert_eq!(world.disk.fetched_bytes(), fetched);
        let search = match searched {
            Searched::Found(reply) => break reply,
            Searched::More(search) => search,
        };
        let is_cold = search.is_cold();
        searched = search.resume(&world.store).unwrap();
        steps += 1;
        if is_cold {
            fetched = world.disk.fetched_bytes();
        }
    };
    assert!(fetched > 0 && steps > KEYS / 50);
    assert_eq!(leases(reply), (0..KEYS).collect::<Vec<_>>());
}
