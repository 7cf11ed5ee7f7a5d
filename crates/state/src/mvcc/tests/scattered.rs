//! Ranges whose versions lie far apart in the B+tree, next to each other, and among the newest changes, all mixed.

use super::*;

const KEYS: u64 = 3000;

#[test]
fn a_range_has_the_right_versions_wherever_they_lie_and_however_it_is_cut() {
    let mut world = World::new();
    let mut rng = Rng(7);
    let mut newest = BTreeMap::new();
    let mut put = |world: &mut World, keys: &[u64]| {
        let mut batch = world.writer.begin();
        for key in keys {
            batch.txn_begin();
            let value = format!("{}-", batch.revision()).repeat(*key as usize % 40);
            batch.put(&mut world.leases, format!("{key:04}").as_bytes(), value.as_bytes(), 0);
            newest.insert(*key, (batch.txn_end(), bytes(value)));
        }
        batch.finish();
    };
    let mut some = |count| (0..count).map(|_| rng.below(KEYS)).collect::<Vec<_>>();
    put(&mut world, &(0..KEYS).collect::<Vec<_>>());
    put(&mut world, &some(3000));
    world.commit();
    put(&mut world, &some(500));
    for piece in [1, 97, 1500, usize::MAX] {
        let mut reply = world.store.range(&all()).unwrap();
        let mut out = BytesMut::new();
        let mut more = true;
        while more {
            let before = out.len();
            more = reply.fill(&mut out, piece).unwrap();
            assert!(out.len() - before <= piece);
        }
        let kvs = RangeResponse::decode(out.freeze()).unwrap().kvs;
        let got = kvs.into_iter().map(|kv| (kv.mod_revision, kv.value));
        assert!(got.eq(newest.values().cloned()), "in pieces of {piece}");
    }
}

/// A start sorts 131,072 changes at a time, and merges each later batch into the existing index.
#[test]
fn a_restart_finds_the_versions_of_a_long_history() {
    let mut world = World::new();
    let mut rng = Rng(7);
    let mut batch = world.writer.begin();
    for _ in 0..150 {
        batch.txn_begin();
        for group in 0..1000 {
            let key = format!("{group}/{}", rng.below(100));
            batch.put(&mut world.leases, key.as_bytes(), b"", 0);
        }
        batch.txn_end();
    }
    batch.finish();
    world.commit();
    let list = |world: &World| world.store.range(&all()).unwrap().into_bytes().unwrap();
    let before = list(&world);
    world.reopen().unwrap();
    assert!(list(&world) == before);
}
