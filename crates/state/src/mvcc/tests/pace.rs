//! Compactions keep up with writes, and pause no more often than etcd's.

use super::*;

/// The disk is slow: one commit for ten batches of writes. A step follows each batch, and a compaction each commit.
#[test]
fn a_compaction_keeps_up_with_any_rate_of_writes() {
    for (keys, value, limit) in [(1500, 1, 1000), (300, 1, 1), (20, 5000, 3)] {
        let mut world = World::new();
        for _ in 0..12 {
            for _ in 0..10 {
                fill(&mut world, 0..keys, &vec![0; value]);
                world.writer.compact_step(limit).unwrap();
            }
            world.commit();
            world.compact_now();
            let stats = world.store.stats();
            let stored = stats.puts.get() - stats.compacted_keys.get();
            assert!(stored <= 25 * u64::from(keys), "{stored} versions of {keys} keys");
        }
    }
}

#[test]
fn compactions_that_wait_are_done_as_one() {
    let mut world = World::new();
    for _ in 0..50 {
        fill(&mut world, 0..10, b"x");
        world.compact_now();
    }
    world.compact_all(1000);
    let stats = world.store.stats();
    assert_eq!((stats.compactions.get(), stats.compacted_keys.get()), (2, 490));
}

#[test]
fn a_compaction_pauses_once_for_each_batch_and_lets_writes_in_more_often() {
    let mut world = World::new();
    fill(&mut world, 0..3500, &[0; 12_000]);
    world.commit();
    world.compact_now();
    let mut steps = Vec::new();
    while world.writer.is_compacting() {
        steps.push(world.writer.compact_step(1000).unwrap());
    }
    assert_eq!(steps.iter().filter(|step| **step == Step::Again).count(), 3);
    assert!(steps.len() >= 40, "{steps:?}");
}
