//! The cost of reading history.

use super::super::testing::World;
use super::*;

fn put(world: &mut World, key: &str, value: &[u8]) -> i64 {
    let mut batch = world.writer.begin();
    batch.txn_begin();
    let revision = batch.put(&mut world.leases, key.as_bytes(), value, 0);
    batch.txn_end();
    batch.finish();
    revision
}

#[test]
fn the_history_of_a_small_range_costs_only_its_own_changes() {
    let mut world = World::new();
    let mut expected = Vec::new();
    for n in 0..10_000 {
        put(&mut world, &format!("busy/{}", n % 100), b"v");
        if n % 100 == 0 {
            expected.push(put(&mut world, &format!("quiet/{}", n % 7), b"v"));
        }
        if n == 5000 {
            world.commit();
        }
    }
    let range = KeyRange::prefix("quiet/".into());
    for events in [1, 3, 20, 1000] {
        let budget = Budget { events, ..Budget::default() };
        let mut revisions = Vec::new();
        let mut next = 1;
        while next <= world.store.revision() {
            let piece = world.store.history(&range, next, i64::MAX, budget, Paging::Wait).unwrap();
            assert!(piece.visited <= piece.events.len() + 7, "{} visited", piece.visited);
            revisions.extend(piece.events.iter().map(|event| event.revision.main));
            next = piece.next;
        }
        assert_eq!(revisions, expected);
    }
}

#[test]
fn a_scan_counts_the_size_of_the_rows_that_it_skips() {
    let mut world = World::new();
    let from = world.store.revision() + 1;
    for _ in 0..100 {
        put(&mut world, "large", &[0; 20 << 10]);
    }
    // Too many keys change for a list within the budget.
    for n in 0..1000 {
        put(&mut world, &format!("many/{n}"), b"v");
    }
    world.commit();
    let range = KeyRange::prefix("many/".into());
    let budget = Budget { visited: 100, ..Budget::default() };
    let piece = world.store.history(&range, from, i64::MAX, budget, Paging::Wait).unwrap();
    assert_eq!(piece.next - from, 5);
}

#[test]
fn the_history_of_a_large_range_skips_the_changes_of_other_keys() {
    let mut world = World::new();
    let mut revisions: Vec<i64> =
        (0..6000).map(|n| put(&mut world, &format!("many/{n}"), b"v")).collect();
    let from = world.store.revision() + 1;
    let mut expected = Vec::new();
    for n in 0..10_000 {
        put(&mut world, &format!("other/{}", n % 100), b"v");
        if n % 101 == 0 {
            let key = n * 7 % revisions.len();
            let revision = put(&mut world, &format!("many/{key}"), b"v");
            expected.push((revision, std::mem::replace(&mut revisions[key], revision)));
        }
        if n == 5000 {
            world.commit();
        }
    }
    let range = KeyRange::prefix("many/".into());
    let budget = Budget { visited: 5000, ..Budget::default() };
    let piece = world.store.history(&range, from, i64::MAX, budget, Paging::Wait).unwrap();
    let found =
        piece.events.iter().map(|event| (event.revision.main, event.previous.unwrap().main));
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert_eq!(piece.next, world.store.revision() + 1);
    assert!(piece.visited < 500, "{} visited", piece.visited);
}
