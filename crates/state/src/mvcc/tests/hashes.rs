//! Hashes of the stored keys, compared with etcd's.

use super::*;

/// The hashes that etcd 3.7.1 answered to the same requests, before compactions and after them.
#[test]
fn hashes_are_etcds() {
    // A compaction gets its hash even if it begins before the previous compaction's deletes are
    // committed.
    [true, false].into_iter().for_each(hashes_are_etcds_if);
}

fn hashes_are_etcds_if(commits_between: bool) {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "3"), ("b", ""), ("c", "4")] {
        batch.txn_begin();
        if value.is_empty() {
            batch.delete_range(&mut world.leases, &KeyRange::Single(bytes(key)));
        } else {
            batch.put(&mut world.leases, key.as_bytes(), value.as_bytes(), 0);
        }
        batch.txn_end();
    }
    batch.finish();
    let hash = |world: &World, revision| {
        let hash = world.store.hash_kv(revision).unwrap();
        assert_eq!((hash.hash_revision, hash.current_revision), (revision, 6));
        (hash.hash, hash.compact_revision)
    };
    let before = [1_827_592_406, 2_069_675_932, 1_125_682_900, 2_750_537_463];
    for (i, expected) in before.into_iter().enumerate() {
        assert_eq!(hash(&world, 3 + i as i64), (expected, -1));
    }
    let compact = |world: &mut World, at| {
        let mut batch = world.writer.begin();
        batch.compact(at).unwrap();
        batch.finish();
        world.compact_all(2);
        if commits_between {
            world.commit();
        }
    };
    compact(&mut world, 4);
    let after = [(2_069_675_932, -1), (1_468_967_122, 4), (2_450_235_489, 4)];
    assert_eq!([4, 5, 6].map(|revision| hash(&world, revision)), after);
    compact(&mut world, 5);
    let after = [(2_069_675_932, -1), (1_468_967_122, 4), (168_415_639, 5)];
    assert_eq!([4, 5, 6].map(|revision| hash(&world, revision)), after);
}

/// The expected hashes come from etcd 3.7.1. They omit the rewritten key, which etcd's compaction
/// loses.
#[test]
fn a_key_written_again_at_the_compacted_revision_is_hashed_alike_before_and_after() {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    for (key, value) in [("a", "1"), ("c", "2")] {
        batch.txn_begin();
        batch.put(&mut world.leases, key.as_bytes(), value.as_bytes(), 0);
        batch.txn_end();
    }
    batch.txn_begin();
    batch.delete_range(&mut world.leases, &KeyRange::All);
    batch.put(&mut world.leases, b"a", b"3", 0);
    batch.put(&mut world.leases, b"b", b"4", 0);
    let at = batch.txn_end();
    batch.compact(at).unwrap();
    batch.finish();
    let hash = |world: &World| {
        let hash = world.store.hash_kv(at).unwrap();
        (hash.hash, hash.compact_revision)
    };
    let expected = (2_971_940_260, at);
    loop {
        assert_eq!(hash(&world), expected);
        match world.writer.compact_step(1).unwrap() {
            Step::Done(_) => break,
            Step::Waits => world.commit(),
            Step::Again | Step::Yields | Step::Held | Step::Idle => {}
        }
    }
    assert_eq!(hash(&world), (2_252_502_411, -1), "the compaction's own");
    world.commit();
    world.reopen().unwrap();
    assert_eq!(hash(&world), expected);
    assert_eq!(world.store.current_keys(), 2);
}

#[test]
fn a_hash_that_is_canceled_while_it_reads_rows_has_no_result() {
    let mut world = World::new();
    // With one key, the walk of the index ends before the first check for cancellation.
    (0..1500).for_each(|_| fill(&mut world, 0..1, b"v"));
    world.commit();
    let hash = world.store.hash_kv_until(0, &|| true);
    assert!(matches!(hash, Err(ReadError::Io(e)) if e.kind() == std::io::ErrorKind::Interrupted));
}

#[test]
fn row_hashes_are_refused_outside_the_history() {
    let mut world = World::new();
    fill(&mut world, 0..3, b"v");
    world.compact_now();
    let count = |at| world.store.fold_row_hashes(at, &|| false, &0, |keys, _, _, _| *keys += 1);
    assert!(matches!(count(3), Err(ReadError::Request(Error::Compacted))));
    assert_eq!(count(4).unwrap(), 3);
    assert!(matches!(count(5), Err(ReadError::Request(Error::FutureRev))));
}

/// The corruption checks compare both the hash and the compacted revision with those of other members.
#[test]
fn i23018_a_compaction_at_zero_leaves_the_same_hash_as_after_a_restart() {
    let hash = |is_interrupted: bool| {
        let mut world = World::new();
        let mut batch = world.writer.begin();
        batch.compact(0).unwrap();
        batch.finish();
        if is_interrupted {
            world.commit();
            world.reopen().unwrap();
        }
        world.compact_all(2);
        fill(&mut world, 0..3, b"x");
        assert_eq!(world.store.hashes(), []);
        world.store.hash_kv(0).unwrap()
    };
    assert_eq!(hash(false), hash(true));
}
