//! Reads of history: their results, and their cost.

use super::super::testing::World;
use super::*;

impl Run {
    /// Reads a random piece of history in small steps, and compares it with the model.
    pub(super) fn check_history(&mut self) {
        let (key, end) = self.span();
        let range = KeyRange::new(key, end);
        let from = self.revision();
        let budget = Budget {
            events: 1 + self.rng.below(6) as usize,
            bytes: 1 + self.rng.below(300) as usize,
            visited: 1 + self.rng.below(50) as usize,
        };
        let filter = EventFilter { no_put: self.rng.one_in(4), no_delete: self.rng.one_in(4) };
        let mut next = from;
        let mut events = Vec::new();
        while next <= self.model.revision {
            let piece = self
                .world
                .store
                .history(&range, filter, next, i64::MAX, budget, Paging::Wait)
                .unwrap();
            assert!(piece.next > next);
            let mains: std::collections::BTreeSet<_> =
                piece.events.iter().map(|event| event.revision.main).collect();
            assert!(piece.events.len() <= budget.events || mains.len() == 1);
            assert!(mains.iter().all(|main| (next..piece.next).contains(main)));
            events.extend(piece.events);
            next = piece.next;
        }
        let stored = self.model.stored();
        let compacted = self.model.compacted;
        // Until a compaction's deletes are committed, history still has versions that were
        // overwritten within the transaction at the compacted revision.
        events.retain(|event: &Arc<Event>| {
            event.revision.main != compacted || stored.iter().any(|c| c.at == event.revision)
        });
        let expected: Vec<Change> = stored
            .into_iter()
            .filter(|change| change.at.main >= from && range.contains(&change.key))
            .filter(|change| filter.passes(EventKind::of(change.kv.is_none())))
            .cloned()
            .collect();
        self.check_events(&events, &expected);
    }
}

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
            let piece = world
                .store
                .history(&range, EventFilter::ALL, next, i64::MAX, budget, Paging::Wait)
                .unwrap();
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
    let piece = world
        .store
        .history(&range, EventFilter::ALL, from, i64::MAX, budget, Paging::Wait)
        .unwrap();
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
    let piece = world
        .store
        .history(&range, EventFilter::ALL, from, i64::MAX, budget, Paging::Wait)
        .unwrap();
    let found =
        piece.events.iter().map(|event| (event.revision.main, event.previous.unwrap().main));
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert_eq!(piece.next, world.store.revision() + 1);
    assert!(piece.visited < 500, "{} visited", piece.visited);
}

#[test]
fn a_watcher_of_deletes_catches_up_without_reading_puts() {
    use etch_api::pb::etcdserverpb::WatchCreateRequest;
    use etch_api::pb::etcdserverpb::watch_create_request::FilterType;

    use crate::watch::tests::Bell;
    use crate::watch::{Doorbell, Hub, StreamConfig, StreamState};

    let mut world = World::new();
    for round in 0..3 {
        fill(&mut world, 0..500, &[0; 4000]);
        let mut batch = world.writer.begin();
        batch.txn_begin();
        batch.delete_range(&mut world.leases, &KeyRange::Single(bytes(format!("k00000{round}"))));
        batch.txn_end();
        batch.finish();
    }
    world.commit();
    world.disk.evict();
    let hub = Hub::new(world.store.revision());
    let doorbell = Doorbell::new(Arc::new(Bell::default()));
    let mut stream = StreamState::new(&hub, &doorbell, 0, 0, StreamConfig::default());
    let request = WatchCreateRequest {
        key: bytes("k"),
        range_end: bytes("l"),
        start_revision: 1,
        filters: vec![FilterType::Noput.into()],
        ..WatchCreateRequest::default()
    };
    stream.create(&request, Ok(()), world.store.as_ref());
    let mut out = Vec::new();
    while stream.poll(world.store.as_ref(), 1 << 20, &mut out).unwrap() {}
    assert_eq!(out.iter().map(|message| message.event_count()).sum::<usize>(), 3);
    assert_eq!(world.disk.fetched_bytes(), 0);
}
