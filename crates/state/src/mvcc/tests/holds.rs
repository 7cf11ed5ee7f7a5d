//! Tests that long reads and concurrent compactions both finish.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;

use etch_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget};
use etch_api::pb::etcdserverpb::{Compare, RequestOp, TxnRequest, request_op};

use super::super::{Search, Searched};
use super::*;
use crate::watch::{CachedOnly, HistoryError, HistorySource};

const KEYS: u32 = 5000;

fn filled() -> World {
    let mut world = World::new();
    fill(&mut world, 0..KEYS, b"first");
    world.compact_now();
    world.compact_all(1000);
    fill(&mut world, 0..1, b"second");
    world.commit();
    world
}

/// Overwrites the last keys, and compacts as far as the reads allow.
fn churn(world: &mut World) {
    fill(world, KEYS - 10..KEYS, b"later");
    world.compact_now();
    world.compact_all(1000);
    world.commit();
}

fn more(searched: Result<Searched, ReadError>) -> Box<Search> {
    match searched.unwrap() {
        Searched::More(search) => search,
        Searched::Found(_) => panic!("a long range in one step"),
    }
}

fn txn_of(range: RangeRequest) -> TxnRequest {
    let request = Some(request_op::Request::RequestRange(range));
    TxnRequest { success: vec![RequestOp { request }], ..TxnRequest::default() }
}

#[test]
fn a_read_that_has_begun_ends_as_a_range() {
    for (sort_target, revision) in [(0, 0), (4, 0), (0, i64::from(KEYS) + 1)] {
        let mut world = filled();
        let request = RangeRequest { sort_target, sort_order: 2, revision, ..all() };
        let expected = world.store.range(&request).unwrap().into_bytes().unwrap();
        let mut search = more(world.store.search(&request));
        let reply = loop {
            churn(&mut world);
            match search.resume(&world.store).unwrap() {
                Searched::Found(reply) => break reply,
                Searched::More(next) => search = next,
            }
        };
        churn(&mut world);
        assert!(!world.writer.is_compacting(), "a reply holds no compaction back");
        assert!(reply.into_bytes().unwrap() == expected);
    }
}

#[test]
fn a_read_that_has_begun_ends_as_a_transaction_or_hash() {
    let world = RefCell::new(filled());
    let store = world.borrow().store.clone();
    let steps = Cell::new(0);
    let between_steps = || {
        steps.set(steps.get() + 1);
        churn(&mut world.borrow_mut());
        false
    };
    let expected = store.hash_kv(0).unwrap();
    assert_eq!(store.hash_kv_until(0, &between_steps).unwrap(), expected);
    assert!(steps.take() >= 4 && !world.borrow().writer.is_compacting());
    for revision in [store.revision(), 0] {
        let txn = txn_of(RangeRequest { revision, ..all() });
        let expected = store.read_txn(&txn, Paging::Wait).unwrap();
        assert!(store.read_txn_until(&txn, &between_steps).unwrap() == expected);
        assert!(steps.take() >= 4);
    }
}

#[test]
fn a_read_that_has_begun_ends_as_a_stream() {
    for limit in [0, 100] {
        let mut world = filled();
        let request = RangeRequest { limit, ..all() };
        let expected = world.store.range(&request).unwrap().into_bytes().unwrap();
        let mut chunks = world.store.range_stream(&request, 20_000);
        let mut merged = Vec::new();
        while let Some(chunk) = chunks.next_chunk(Paging::Wait).unwrap() {
            merged.extend(chunk.reply.into_bytes().unwrap());
            churn(&mut world);
        }
        assert!(merged == expected && !world.writer.is_compacting());
    }
}

#[test]
fn a_canceled_read_stops_and_holds_nothing() {
    let mut world = filled();
    let is_stopped =
        |error| matches!(error, ReadError::Io(e) if e.kind() == ErrorKind::Interrupted);
    assert!(world.store.hash_kv_until(0, &|| true).is_err_and(is_stopped));
    assert!(world.store.read_txn_until(&txn_of(all()), &|| true).is_err_and(is_stopped));
    drop(more(world.store.search(&all())));
    churn(&mut world);
    assert!(!world.writer.is_compacting());
}

#[test]
fn reads_that_overlap_do_not_starve_compactions() {
    let mut world = filled();
    let mut _running = more(world.store.search(&all()));
    for done in 1..10 {
        churn(&mut world);
        assert_eq!(world.store.stats().compactions.get(), done);
        _running = more(world.store.search(&all()));
        world.compact_all(1000);
    }
}

#[test]
fn a_range_whose_hold_is_overridden_begins_again_twice_or_fails() {
    for (revision, restarts) in [(0, 2), (i64::from(KEYS) + 1, 0)] {
        let mut world = filled();
        let mut searched = world.store.search(&RangeRequest { revision, ..all() });
        for _ in 0..=restarts {
            let search = more(searched);
            churn(&mut world);
            fill(&mut world, 0..1, &[0; 1000]);
            world.writer.override_holds_if(|written| written > 2000);
            assert_eq!(world.writer.compact_step(1).unwrap(), Step::Held);
            world.writer.override_holds_if(|written| written > 1000);
            world.compact_all(1000);
            assert!(!world.writer.is_compacting());
            searched = search.resume(&world.store);
        }
        assert!(matches!(searched, Err(ReadError::Request(Error::Compacted))));
    }
}

#[test]
fn a_transaction_that_compares_many_keys_does_not_run_on_an_event_loop() {
    let world = filled();
    let key = all().key;
    let range_end = all().range_end;
    let exists = Compare { key, range_end, result: 1, ..Compare::default() };
    let txn = TxnRequest { compare: vec![exists; 50], ..TxnRequest::default() };
    assert!(world.store.read_txn(&txn, Paging::Refuse).is_err_and(|error| error.would_block()));
    assert!(world.store.read_txn(&txn, Paging::Wait).is_ok());
}

#[test]
fn all_comparisons_of_a_request_share_one_bound_that_counts_values() {
    let mut world = filled();
    fill(&mut world, 0..1, &vec![7; 1 << 20]);
    let store = &world.store;
    // One large value, and a range of small values that takes a single step.
    for (key, range_end) in [("k000000", ""), ("k000100", "k000600")] {
        let differs = Compare {
            key: key.into(),
            range_end: range_end.into(),
            target: CompareTarget::Value.into(),
            result: CompareResult::NotEqual.into(),
            target_union: None,
        };
        for (count, is_long) in [(1, false), (30, true)] {
            let txn = TxnRequest { compare: vec![differs.clone(); count], ..TxnRequest::default() };
            let mut inputs = crate::txn::Inputs::default();
            inputs.add_txn(store, &txn);
            for read in [store.read_txn(&txn, Paging::Refuse).map(drop), inputs.check_inline(store)]
            {
                assert_eq!(read.is_err_and(|error| error.would_block()), is_long, "{key} {count}");
            }
            assert!(inputs.check_until(store, &|| false).is_ok());
            assert!(inputs.check_until(store, &|| true).is_err(), "the client has left");
        }
    }
}

#[test]
fn compactions_that_overtake_each_attempt_fail_a_read_but_not_a_write() {
    let world = RefCell::new(World::new());
    fill(&mut world.borrow_mut(), 0..1, b"first");
    let store = world.borrow().store.clone();
    let overtake = || {
        let mut world = world.borrow_mut();
        churn(&mut world);
        world.writer.override_holds_if(|_| true);
        world.compact_all(1000);
        false
    };
    let target = CompareTarget::Value.into();
    let compare = vec![Compare { key: "k000000".into(), target, ..Compare::default() }];
    let txn = TxnRequest { compare, ..TxnRequest::default() };
    let read = store.read_txn_until(&txn, &overtake);
    assert!(matches!(read, Err(ReadError::Request(Error::Compacted))), "{read:?}");
    let mut inputs = crate::txn::Inputs::default();
    inputs.add_txn(&store, &txn);
    inputs.check_until(&store, &overtake).unwrap();
}

#[test]
fn a_watcher_that_reads_compacted_history_gets_the_compacted_revision() {
    let mut world = World::new();
    churn(&mut world);
    fill(&mut world, 0..1, b"newest");
    let history = CachedOnly(&world.store).history(
        &KeyRange::All,
        EventFilter::ALL,
        2,
        12,
        Budget::default(),
    );
    assert!(matches!(history, Err(HistoryError::Compacted(11))));
}
