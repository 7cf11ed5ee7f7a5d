//! When the B+tree is committed, and which writes of the WAL a commit needs.

use super::*;

impl World {
    fn apply_puts(&mut self, count: u32) {
        (0..count).for_each(|caller| self.put("a", caller));
        self.turn();
        self.sync();
        self.turn();
    }

    /// A member whose last put is in the B+tree.
    fn after_a_commit() -> World {
        let mut world = World::open(MemDisk::new());
        world.apply_puts(1);
        world.now_ms += 100;
        world.turn();
        assert!(world.out.commit.is_some());
        world.commit();
        world.turn();
        world
    }
}

#[test]
fn a_commit_needs_no_write_of_the_log_and_survives_a_crash() {
    let world = World::after_a_commit();
    assert!(world.out.log.is_empty());
    let after = World::start(world.disk.crash(Crash::LoseAll), &recovery());
    assert_eq!((after.revision(), after.node.raft.committed()), (2, world.node.raft.committed()));
}

/// invariant I4
#[test]
fn a_clean_stop_records_the_commit_index() {
    let mut world = World::after_a_commit();
    world.node.stop();
    world.turn();
    assert!(!world.node.is_settled());
    world.sync();
    assert!(world.node.is_settled());
    let after = World::start(world.disk.crash(Crash::LoseAll), &recovery());
    assert_eq!(after.node.wal.durable_commit(), world.node.view().applied());
}

/// invariant I4
#[test]
fn a_raft_snapshot_waits_until_the_log_records_the_commit_index() {
    let mut world = World::open(MemDisk::new());
    world.apply_puts(30);
    assert!(world.out.commit.is_none());
    world.sync();
    world.turn();
    assert!(world.out.commit.is_some_and(|commit| commit.snapshot.is_some()));
}

#[test]
fn the_interval_begins_with_the_oldest_change_even_during_a_commit() {
    let mut world = World::open(MemDisk::new());
    for _ in 0..2 {
        world.now_ms += 30;
        world.apply_puts(1);
        world.now_ms += 99;
        world.commit();
        world.apply_puts(1);
        assert!(world.out.commit.is_none());
        world.now_ms += 1;
        assert_eq!(world.node.wake_at(), world.now_ms);
        world.turn();
        assert_eq!(world.out.commit.as_ref().map(|commit| commit.revision), Some(world.revision()));
    }
}
