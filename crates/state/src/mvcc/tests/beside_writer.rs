//! Readers while a long batch is open.

use etch_api::pb::etcdserverpb::DeleteRangeRequest;

use super::super::index_lock::LOCKED_STEPS_MAX;
use super::super::testing::World;
use super::*;

const KEYS: i64 = 3000;

#[test]
fn a_get_of_a_committed_version_does_not_wait_for_the_tail() {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    batch.txn_begin();
    batch.put(&mut world.leases, b"k", b"v", 0);
    batch.txn_end();
    batch.finish();
    world.commit();
    let store = Arc::clone(&world.store);
    let (sender, receiver) = std::sync::mpsc::channel();
    let _locked = world.store.recent_mut();
    std::thread::spawn(move || {
        let request = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        sender.send(store.range(&request).unwrap().into_bytes().unwrap()).unwrap();
    });
    let reply = receiver.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
    assert_eq!(RangeResponse::decode(reply).unwrap().kvs[0].value, "v");
}

#[test]
fn a_large_batch_keeps_the_index_locked_for_many_changes_and_then_admits_a_waiting_reader() {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    batch.txn_begin();
    let mut put = |n: usize| batch.put(&mut world.leases, &n.to_be_bytes(), b"v", 0);
    for n in 0..=LOCKED_STEPS_MAX {
        put(n);
    }
    assert!(world.store.index.try_read().is_err(), "the lock is taken again for each change");
    let store = Arc::clone(&world.store);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(store.current_keys()).unwrap());
    while world.store.waiting_readers.try_write().is_ok() {
        std::thread::yield_now();
    }
    for n in 1..=LOCKED_STEPS_MAX {
        put(LOCKED_STEPS_MAX + n);
    }
    let keys = receiver.recv_timeout(std::time::Duration::from_secs(60)).unwrap();
    assert_eq!(keys, 2 * LOCKED_STEPS_MAX as u64);
}

#[test]
fn readers_see_the_published_keys_during_a_large_delete_and_a_range() {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    batch.txn_begin();
    for n in 0..KEYS {
        batch.put(&mut world.leases, format!("k{n}").as_bytes(), b"v", 0);
    }
    batch.txn_end();
    batch.finish();
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    let count = || {
        assert!(world.store.index.try_read().is_ok(), "the index is locked");
        let reply = world.store.range(&all).unwrap().into_bytes().unwrap();
        let found = RangeResponse::decode(reply).unwrap();
        (found.count, found.kvs.len() as i64)
    };

    let mut batch = world.writer.begin();
    batch.txn_begin();
    batch.put(&mut world.leases, b"k", b"new", 0);
    batch.txn_end();
    crate::txn::range(&mut batch, &all).unwrap();
    assert_eq!(count(), (KEYS, KEYS));
    // The index is free while the previous values are read for the response.
    let delete = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
    crate::txn::delete_range(&mut batch, &mut world.leases, &delete).unwrap();
    assert_eq!(count(), (KEYS, KEYS));
    batch.finish();
    assert_eq!(count(), (0, 0));
}
