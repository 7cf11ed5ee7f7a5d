//! Readers while a long batch is open.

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
fn readers_see_the_published_keys_during_many_puts_a_large_delete_and_a_range() {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    batch.txn_begin();
    for n in 0..KEYS {
        batch.put(&mut world.leases, format!("k{n}").as_bytes(), b"v", 0);
    }
    assert!(world.store.index.try_read().is_ok(), "the puts keep the index locked");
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
    batch.txn_begin();
    batch.delete_range(&mut world.leases, &KeyRange::prefix("k".into()));
    assert_eq!(count(), (KEYS, KEYS));
    batch.txn_end();
    batch.finish();
    assert_eq!(count(), (0, 0));
}
