//! Stores whose values are not in the page cache, and the pace of their compactions.

use std::io::ErrorKind;

use etch_api::pb::etcdserverpb::{RequestOp, TxnRequest, request_op};

use super::super::Searched;
use super::*;

const KEYS: u64 = 3000;

/// Creates a store in which each key is written `rounds` times, in an order that differs from the key order.
fn filled(rounds: u64) -> World {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    for number in 0..rounds * KEYS {
        let key = format!("{:04}", number * 1237 % KEYS);
        batch.txn_begin();
        batch.put(&mut world.leases, key.as_bytes(), key.repeat(250).as_bytes(), 0);
        batch.txn_end();
    }
    batch.finish();
    world.commit();
    world
}

#[test]
fn a_reply_stops_at_a_cold_page_and_goes_on_from_there() {
    let world = filled(1);
    let one = RangeRequest { key: bytes("0700"), ..RangeRequest::default() };
    for request in [one, all()] {
        let whole = world.store.range(&request).unwrap().into_bytes().unwrap();
        for (cached_max, cold_max) in [(usize::MAX, 1), (50_000, 97), (700, 30_000)] {
            world.disk.evict();
            let mut reply = world.store.range(&request).unwrap();
            let mut out = BytesMut::new();
            let mut stops = 0;
            while reply.remaining() > 0 {
                if let Err(error) = reply.fill_cached(&mut out, cached_max) {
                    assert_eq!(error.kind(), ErrorKind::WouldBlock);
                    stops += 1;
                    reply.fill(&mut out, cold_max).unwrap();
                }
                assert_eq!(out.len() + reply.remaining(), whole.len());
            }
            assert!(stops > 0 && out == whole);
        }
    }
}

#[test]
fn a_cold_reply_requests_the_values_of_its_next_pieces() {
    let world = filled(1);
    world.disk.evict();
    let mut reply = world.store.range(&all()).unwrap();
    let mut out = BytesMut::new();
    reply.fill(&mut out, 1000).unwrap();
    reply.fill_cached(&mut out, 30_000).unwrap();
    assert!(world.disk.fetched_bytes() < 1 << 20);
}

#[test]
fn a_cold_transaction_or_chunk_is_refused_and_counted_once_when_it_is_repeated() {
    let world = filled(1);
    let range = request_op::Request::RequestRange(RangeRequest { limit: 5, ..all() });
    let txn =
        TxnRequest { success: vec![RequestOp { request: Some(range) }], ..Default::default() };
    let cached = world.store.read_txn(&txn, Paging::Refuse).unwrap().body;
    world.disk.evict();
    assert!(world.store.read_txn(&txn, Paging::Refuse).is_err_and(|error| error.would_block()));
    assert_eq!(world.store.read_txn(&txn, Paging::Wait).unwrap().body, cached);

    let mut chunks = world.store.range_stream(&all(), 1 << 20);
    assert!(chunks.next_chunk(Paging::Refuse).is_err_and(|error| error.would_block()));
    let chunk = chunks.next_chunk(Paging::Wait).unwrap().unwrap().reply.into_bytes().unwrap();
    assert_eq!(RangeResponse::decode(chunk).unwrap().kvs[0].key, "0000");
    assert_eq!(world.store.stats().ranges.get(), 3);
}

#[test]
fn a_sort_by_value_reads_the_disk_only_in_steps_that_it_has_announced() {
    let world = filled(1);
    let request = RangeRequest { sort_target: 4, sort_order: 2, limit: 7, ..all() };
    let expected = world.store.range(&request).unwrap().into_bytes().unwrap();
    world.disk.evict();
    let mut searched = world.store.search(&request).unwrap();
    let mut fetched = 0;
    let reply = loop {
        assert_eq!(world.disk.fetched_bytes(), fetched);
        let search = match searched {
            Searched::Found(reply) => break reply,
            Searched::More(search) => search,
        };
        let is_cold = search.is_cold();
        searched = search.resume(&world.store).unwrap();
        if is_cold {
            fetched = world.disk.fetched_bytes();
        }
    };
    assert!(fetched > 0 && reply.into_bytes().unwrap() == expected);
}

#[test]
fn a_compaction_reads_ahead_and_deletes_behind_its_scan() {
    let mut world = filled(3);
    world.compact_now();
    world.disk.evict();
    while world.disk.fetched_bytes() == 0 {
        assert!(matches!(world.writer.compact_step(100).unwrap(), Step::Again | Step::Yields));
    }
    assert!(world.disk.fetched_bytes() > 2 << 20);
    assert_eq!(world.store.stats().compacted_keys.get(), 100);
}

#[test]
fn a_compaction_waits_for_the_commit_of_its_deletes() {
    let mut world = filled(3);
    world.compact_now();
    let mut commits = 0;
    while world.writer.is_compacting() {
        if world.writer.compact_step(500).unwrap() == Step::Waits {
            world.commit();
            commits += 1;
        }
        assert!(world.writer.pending_len() < 1500);
    }
    assert!(commits >= 5);
    assert_eq!(world.store.stats().compacted_keys.get(), 2 * KEYS);
}
