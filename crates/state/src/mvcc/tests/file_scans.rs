//! What tools read from a file without an index, compared with the store that opens it: with room for one key
//! at a time, for a few, and for all.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use etch_disk::backend::Bucket;

use super::super::file_scan::{FileScan, KEYS_PER_PASS, LiveKeys};
use super::*;

const ROOMS: [usize; 5] = [1, 2, 3, 7, KEYS_PER_PASS];

/// A few random transactions, some of which delete all keys.
fn write(world: &mut World, rng: &mut Rng, keys: u64) {
    let mut batch = world.writer.begin();
    for _ in 0..rng.below(30) {
        batch.txn_begin();
        if rng.one_in(12) {
            batch.delete_range(&mut world.leases, &KeyRange::All);
        }
        for _ in 0..1 + rng.below(3) {
            let key = format!("k{}", rng.below(keys));
            if rng.one_in(3) {
                let range = KeyRange::Single(key.into());
                batch.delete_range(&mut world.leases, &range);
            } else {
                let lease = rng.below(5) as i64;
                batch.put(&mut world.leases, key.as_bytes(), b"v", lease);
            }
        }
        batch.txn_end();
    }
    batch.finish();
}

/// Runs a random compaction, either completely or only for some steps.
fn compact(world: &mut World, rng: &mut Rng) {
    let newest = world.store.revision();
    let compacted = world.store.compact_revision();
    let at = compacted.max(0) + 1 + rng.below((newest - compacted.max(0)) as u64) as i64;
    let mut batch = world.writer.begin();
    let _ = batch.compact(at);
    batch.finish();
    if rng.one_in(2) {
        world.compact_all(3);
    } else {
        for _ in 0..rng.below(12) {
            if world.writer.compact_step(2).unwrap() == Step::Waits {
                world.commit();
            }
        }
    }
}

/// Compares all results of a scan with the opened store.
fn compare(world: &World, attached: &[(Bytes, i64)]) {
    let store = &world.store;
    let compacted = store.compact_revision();
    let told = |outcome: Result<HashKv, ReadError>| match outcome {
        Ok(hash) => Ok(hash),
        Err(ReadError::Request(error)) => Err(error),
        Err(ReadError::Io(error)) => panic!("{error}"),
    };
    let leases: BTreeSet<i64> = [1, 2].into();
    let mut lost: Vec<_> = attached.to_vec();
    lost.retain(|(_, lease)| !leases.contains(lease));
    for room in ROOMS {
        let file_scan = FileScan::new(store.backend().snapshot(), room).unwrap();
        assert_eq!(file_scan.revision(), store.revision());
        for at in std::iter::once(0).chain(compacted.max(2) - 1..=store.revision() + 1) {
            let right = told(store.hash_kv(at));
            assert_eq!(told(file_scan.hash_kv(at)), right, "at {at} with room for {room}");
        }
        let mut live = LiveKeys::new(room);
        let see = |row: &super::super::file_scan::Row<'_>| {
            live.see(row);
            Ok(ControlFlow::Continue(()))
        };
        file_scan.rows(Revision::default(), see).unwrap();
        assert_eq!(file_scan.count(live).unwrap(), store.current_keys(), "with room for {room}");
        let mut found = Vec::new();
        let take = |row: &super::super::file_scan::Row<'_>| {
            found.push((Bytes::copy_from_slice(row.kv.key), row.kv.lease));
            Ok(())
        };
        file_scan.lost_leases(take).unwrap();
        found.sort();
        assert_eq!(found, lost, "with room for {room}");
    }
}

#[test]
fn scans_agree_with_the_store_for_any_number_of_passes() {
    let mut unfinished = 0;
    for seed in 1..24 {
        let mut world = World::new();
        let mut rng = Rng(seed * 7_919);
        for lease in [1_i64, 2] {
            let id = lease.to_be_bytes();
            world.writer.pending_mut().put(Bucket::Lease, id, Bytes::new());
        }
        world.commit();
        for _ in 0..6 {
            write(&mut world, &mut rng, 3 + seed % 20);
            if world.store.revision() > 1 && rng.one_in(2) {
                compact(&mut world, &mut rng);
            }
            world.commit();
            let attached = world.reopen().unwrap();
            unfinished += u32::from(world.writer.is_compacting());
            compare(&world, &attached);
            world.leases.keys = attached.into_iter().map(|(k, v)| (k.to_vec(), v)).collect();
        }
    }
    assert!(unfinished > 7, "{unfinished} compactions were cut short");
}
