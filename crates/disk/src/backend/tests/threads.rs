//! Tests snapshots that are taken on different threads, and so from different copies of the root.

use etch_per_thread::{SLOTS, slot};

use super::*;

/// Takes a snapshot of each copy of the current root.
fn snapshots(bolt: &Bolt) -> Vec<Snapshot> {
    let mut by_slot = BTreeMap::new();
    while by_slot.len() < SLOTS {
        let take = || (slot(), bolt.snapshot());
        by_slot.extend([std::thread::scope(|scope| scope.spawn(take).join().unwrap())]);
    }
    by_slot.into_values().collect()
}

fn put(bolt: &Bolt, value: u8) {
    let mut batch = Batch::new();
    batch.put(Bucket::Lease, &b"key"[..], Bytes::from(vec![value; 3000]));
    bolt.commit(&mut batch).unwrap();
}

fn value(snapshot: &Snapshot) -> u8 {
    snapshot.get(Bucket::Lease, b"key").unwrap().unwrap()[0]
}

#[test]
fn every_thread_sees_a_commit_and_pins_only_the_snapshots_that_it_keeps() {
    let bolt = open(&MemDisk::new());
    for kept in 0..SLOTS {
        put(&bolt, 0);
        let old = snapshots(&bolt).swap_remove(kept);
        (1..=5).for_each(|value| put(&bolt, value));
        assert!(snapshots(&bolt).iter().all(|new| value(new) == 5));
        assert_eq!(value(&old), 0);
        assert_eq!(bolt.open_reads(), Some(2));
    }
    assert_eq!(bolt.open_reads(), Some(1));
}
