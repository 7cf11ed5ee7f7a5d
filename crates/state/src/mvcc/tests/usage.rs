//! The index's sums of used space, compared with a scan of the B+tree.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::super::file_scan::{FileScan, KEYS_PER_PASS};
use super::super::index::{Group, Usage};
use super::super::usage::{Largest, Order};
use super::*;
use etch_api::levels::Levels;

/// Keys like those of a Kubernetes cluster, and some with fewer levels.
fn key(rng: &mut Rng) -> String {
    let n = rng.below(3000);
    match n % 8 {
        0 => format!("flat{n}"),
        1 => format!("/registry/{n}"),
        2 => format!("/registry/leases/node-{n}"),
        3 => format!("/tenant-{}/{}/{n}", n % 100, n % 7),
        _ => format!("/registry/pods/ns-{}/pod-{n}", n % 5),
    }
}

/// Random transactions: puts and deletes of keys and prefixes.
fn write(world: &mut World, rng: &mut Rng, changes: usize) {
    let mut batch = world.writer.begin();
    for _ in 0..changes / 4 {
        batch.txn_begin();
        for _ in 0..4 {
            let key = key(rng);
            match rng.below(200) {
                0 => {
                    let range = KeyRange::prefix(bytes(&key[..key.len() - 1]));
                    batch.delete_range(&mut world.leases, &range);
                }
                1..50 => {
                    batch.delete_range(&mut world.leases, &KeyRange::Single(key.into()));
                }
                _ => {
                    let value = vec![b'v'; rng.below(60) as usize];
                    batch.put(&mut world.leases, key.as_bytes(), &value, 0);
                }
            }
        }
        batch.txn_end();
    }
    batch.finish();
}

/// Computes the usage of every group below a prefix by scanning the file.
fn scan(world: &World, prefix: &[u8], levels: &Levels) -> BTreeMap<(Vec<u8>, bool), Usage> {
    let mut groups = BTreeMap::<_, Usage>::new();
    let mut live = BTreeMap::new();
    let file_scan = FileScan::new(world.store.backend().snapshot(), KEYS_PER_PASS).unwrap();
    let see = |row: &super::super::file_scan::Row<'_>| {
        if row.kv.key.starts_with(prefix) {
            let (Ok(end) | Err(end)) = levels.prefix_len(row.kv.key, prefix.len());
            let is_rest = levels.prefix_len(row.kv.key, prefix.len()).is_err();
            let group = (row.kv.key[..end].to_vec(), is_rest);
            let bytes = row.stored_value.len() as u64;
            *groups.entry(group.clone()).or_default() +=
                Usage { versions: 1, bytes, ..Usage::default() };
            match row.tombstone {
                true => live.remove(row.kv.key),
                false => live.insert(row.kv.key.to_vec(), (group, bytes)),
            };
        }
        Ok(ControlFlow::Continue(()))
    };
    file_scan.rows(Revision::default(), see).unwrap();
    for (group, live_bytes) in live.into_values() {
        *groups.get_mut(&group).unwrap() += Usage { keys: 1, live_bytes, ..Usage::default() };
    }
    groups
}

fn largest(world: &World, prefix: Bytes, levels: Levels, order: Order, limit: usize) -> Largest {
    world.store.largest(prefix, levels, order, limit, || true).expect("it is wanted")
}

fn compare(world: &World, rng: &mut Rng) {
    for prefix in ["", "/", "/registry/", "/registry/pods/ns-1", "/tenant-1", "f", "none"] {
        let levels = Levels::new(b"/", rng.below(4) as usize);
        let expected = scan(world, prefix.as_bytes(), &levels);
        let total: Usage = expected.values().copied().sum();
        assert_eq!(world.store.usage(&KeyRange::prefix(bytes(prefix))), total, "{prefix}");
        let first = |limit| largest(world, bytes(prefix), levels.clone(), Order::Bytes, limit);
        let all = first(usize::MAX);
        assert!(all.groups.is_sorted_by(|a, b| a.usage.bytes >= b.usage.bytes));
        let found = all.groups.iter().map(|g| ((g.prefix.clone(), g.is_rest), g.usage));
        assert_eq!(found.collect::<BTreeMap<_, _>>(), expected, "{prefix} {levels:?}");
        let some = first(3);
        assert_eq!(some.groups, all.groups[..3.min(all.groups.len())]);
        assert_eq!(some.total(), total);
    }
}

/// Checks the index's usage sums across simulated kills, which lose uncommitted writes and interrupt compactions.
#[test]
fn what_keys_take_is_what_a_scan_finds_after_a_million_changes_and_kills() {
    let mut world = World::new();
    let mut rng = Rng(7);
    for round in 0..100 {
        for _ in 0..10 {
            write(&mut world, &mut rng, 1000);
            if rng.one_in(3) {
                world.commit();
            }
        }
        if rng.one_in(2) {
            let at = world.store.revision() - rng.below(3000) as i64;
            let mut batch = world.writer.begin();
            let _ = batch.compact(at);
            batch.finish();
            for _ in 0..rng.below(8) {
                if world.writer.compact_step(500).unwrap() == Step::Waits {
                    world.commit();
                }
            }
        }
        if rng.one_in(5) {
            world.reopen().unwrap();
        }
        if round % 10 == 9 {
            world.compact_all(1000);
            world.commit();
            compare(&world, &mut rng);
        }
    }
}

#[test]
fn groups_come_by_the_number_that_is_asked_for() {
    let mut world = World::new();
    let mut batch = world.writer.begin();
    batch.txn_begin();
    for (key, len) in [("/a/1", 9), ("/a/2", 9), ("/b/1", 50), ("/c/1", 9), ("/c/2", 9), ("d", 1)] {
        batch.put(&mut world.leases, key.as_bytes(), &vec![0; len], 0);
    }
    batch.txn_end();
    batch.finish();
    let levels = Levels::new(b"/", 1);
    let order = |order| -> Vec<String> {
        let Largest { groups, .. } = largest(&world, Bytes::new(), levels.clone(), order, 9);
        let name = |Group { prefix, .. }| String::from_utf8(prefix).unwrap();
        groups.into_iter().map(name).collect()
    };
    assert_eq!(order(Order::Bytes), ["/b/", "/a/", "/c/", ""]);
    assert_eq!(order(Order::Keys), ["/a/", "/c/", "", "/b/"]);
}

/// Writes keys with values of the given sizes.
fn fill(world: &mut World, keys: impl Iterator<Item = (Vec<u8>, usize)>) {
    let mut batch = world.writer.begin();
    batch.txn_begin();
    for (key, len) in keys {
        batch.put(&mut world.leases, &key, &vec![0; len], 0);
    }
    batch.txn_end();
    batch.finish();
}

#[test]
fn the_largest_group_is_found_behind_any_number_of_small_ones() {
    let mut world = World::new();
    let sessions = (0..250_000).map(|i| (format!("/sessions/{i}/data").into_bytes(), 1));
    fill(&mut world, sessions.chain([(b"/tenants/x/data".to_vec(), 100_000)]));
    let found = largest(&world, Bytes::new(), Levels::default(), Order::Bytes, 1);
    assert_eq!(found.groups[0].prefix, b"/tenants/x/");
    assert_eq!(found.total(), world.store.usage(&KeyRange::prefix(Bytes::new())));
    let asked = std::cell::Cell::new(0);
    let is_wanted = || asked.replace(asked.get() + 1) < 3;
    let found = world.store.largest(Bytes::new(), Levels::default(), Order::Bytes, 1, is_wanted);
    assert_eq!((found, asked.get()), (None, 4), "nobody waits for it");
}

#[test]
fn a_group_with_a_long_name_is_passed_over_alone() {
    let mut world = World::new();
    let long = [&vec![b'x'; 2 << 20][..], b"/1"].concat();
    let small = [(b"a/1".to_vec(), 10), (b"b/1".to_vec(), 20)];
    fill(&mut world, small.into_iter().chain([(long, 30)]));
    let found = largest(&world, Bytes::new(), Levels::new(b"/", 1), Order::Bytes, 2);
    let names = found.groups.iter().map(|group| &group.prefix[..]);
    assert_eq!(names.collect::<Vec<_>>(), [b"b/", b"a/"]);
    assert_eq!(found.others.keys, 1);
}
