//! A member with a memory limit.

use super::*;

const VALUE: usize = 1 << 20;

fn limited(disk: MemDisk) -> World {
    let mut world = World::start(disk, &Recovery { memory: MemoryShares(1), ..recovery() });
    (world.node.config.max_request_bytes, world.node.config.snapshot_count) = (2 * VALUE, 10_000);
    world
}

fn put_large(world: &mut World, caller: u32) {
    let put = PutRequest { key: "k".into(), value: vec![1; VALUE].into(), ..PutRequest::default() };
    world.node.propose(&Header::default(), RequestKind::Put, &put.encode_to_vec(), Some(caller));
    for _ in 0..2 {
        world.turn();
        world.sync();
    }
}

#[test]
fn a_start_loads_only_the_newest_applied_entries_and_all_others() {
    let mut world = limited(MemDisk::new());
    world.settle();
    for caller in 0..20 {
        put_large(&mut world, caller);
        if caller < 15 {
            world.settle();
        }
    }
    let mut again = limited(world.disk.crash(Crash::KeepAll));
    let held = again.node.raft.log().bytes();
    assert!(held > 5 * VALUE && held < 9 * VALUE, "{held} bytes are held");
    assert!(
        again.node.tree.bytes_since_snapshot() > 20 * VALUE,
        "all count for the next raft snapshot"
    );
    again.settle();
    assert_eq!(again.revision(), 21);
}

#[test]
fn writes_wait_for_a_slow_b_tree_and_are_refused_when_too_many_wait() {
    let mut world = limited(MemDisk::new());
    world.settle();
    (0..40).for_each(|caller| put_large(&mut world, caller));
    assert!(world.revision() < 16, "{} changes are in memory", world.revision());
    let refused = world.answers.iter().filter(|(_, a)| *a == Err(Error::TooManyRequests)).count();
    assert!(refused > 10, "{refused}");
    let waiting = 40 - world.answers.len();
    assert!(waiting >= 7, "{waiting}");
    world.settle();
    assert_eq!(world.revision(), 1 + 40 - refused as i64);
}
