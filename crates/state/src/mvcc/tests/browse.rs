//! The versions of a key, and the search by a part of a name.

use super::*;

fn change(world: &mut World, keys: &[String], is_put: bool) {
    let mut batch = world.writer.begin();
    batch.txn_begin();
    for key in keys {
        if is_put {
            batch.put(&mut world.leases, key.as_bytes(), b"v", 0);
        } else {
            batch.delete_range(&mut world.leases, &KeyRange::Single(bytes(key)));
        }
    }
    batch.txn_end();
    batch.finish();
}

#[test]
fn versions_end_at_the_compaction_before_it_has_run() {
    let mut world = World::new();
    for (key, is_put) in [("a", true), ("a", true), ("b", true), ("a", false), ("a", true)] {
        change(&mut world, &[key.into()], is_put);
    }
    let versions = |world: &World, until, max| -> Vec<_> {
        let versions = world.store.versions(b"a", until, max).into_iter();
        versions.map(|(main, version)| (main, version.map(|v| v.version))).collect()
    };
    assert_eq!(versions(&world, 99, 9), [(6, Some(1)), (5, None), (3, Some(2)), (2, Some(1))]);
    assert_eq!(versions(&world, 5, 2), [(5, None), (3, Some(2))]);
    for (at, left) in [(4, &[(6, Some(1)), (5, None), (3, Some(2))][..]), (5, &[(6, Some(1))])] {
        let mut batch = world.writer.begin();
        batch.compact(at).unwrap();
        batch.finish();
        assert_eq!(versions(&world, 99, 9), left);
        world.compact_all(1000);
        assert_eq!(versions(&world, 99, 9), left);
    }
}

#[test]
fn a_search_stops_at_its_limits_and_goes_on_without_a_gap() {
    let mut world = World::new();
    let keys: Vec<String> = (0..5000).map(|number| format!("k/{number:04}")).collect();
    change(&mut world, &keys, true);
    let range = KeyRange::prefix(bytes("k/"));
    let rare = world.store.find_keys(&range, b"4999", None, 10, 2000);
    assert!(rare.keys.is_empty() && rare.next.is_some());
    let mut found = Vec::new();
    let mut after = None;
    loop {
        let page = world.store.find_keys(&range, b"77", after, 7, 1000);
        assert!(page.keys.len() <= 7);
        found.extend(page.keys.into_iter().map(|(key, _)| String::from_utf8(key).unwrap()));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(found, keys.into_iter().filter(|key| key.contains("77")).collect::<Vec<_>>());
}
