//! Range requests that are answered in steps, while the store changes between them.

use super::super::Searched;
use super::*;

impl Run {
    /// Answers a request in steps of a few keys, with writes, commits and compactions between them. Gives the reply, what it
    /// must say, and the revision that it must name; nothing where the request's revision was compacted on the way.
    pub(super) fn search(
        &mut self,
        request: &RangeRequest,
    ) -> Option<(RangeReply, RangeResponse, i64)> {
        let (mut expected, mut revision) = (self.model.range(request), self.model.revision);
        let step = 1 + self.chance.below(8) as usize;
        let mut searched = self.world.store.search_by(request, step).unwrap();
        loop {
            let search = match searched {
                Searched::Found(reply) => return Some((reply, expected, revision)),
                Searched::More(search) => search,
            };
            match self.chance.below(20) {
                0..=7 => self.write(),
                8..=9 => self.world.commit(),
                10 => self.compact(),
                11..=12 => self.world.compact_all(3),
                _ => {}
            }
            let at = if request.revision > 0 { request.revision } else { revision };
            let is_lost = at < self.model.compacted;
            searched = match search.resume(&self.world.store) {
                Err(ReadError::Request(Error::Compacted)) => {
                    assert!(is_lost && request.revision > 0, "{request:?}");
                    return None;
                }
                other => other.unwrap(),
            };
            if is_lost {
                assert!(request.revision <= 0 && matches!(searched, Searched::Found(_)));
                (expected, revision) = (self.model.range(request), self.model.revision);
            }
        }
    }
}

/// How many steps a request takes, with a write between any two, and its answer.
fn steps(world: &mut World, request: &RangeRequest) -> (usize, RangeResponse) {
    let (mut searched, mut steps) = (world.store.search(request).unwrap(), 1);
    loop {
        match searched {
            Searched::Found(reply) => {
                let body = reply.into_bytes().unwrap();
                return (steps, RangeResponse::decode(body).unwrap());
            }
            Searched::More(search) => {
                // It would wait for ever if the index were held.
                fill(world, 3500..3501, b"later");
                searched = search.resume(&world.store).unwrap();
                steps += 1;
            }
        }
    }
}

#[test]
fn writes_have_their_turn_after_a_thousand_keys() {
    let mut world = World::new();
    fill(&mut world, 0..3500, b"first");
    let by_version = RangeRequest { sort_target: 1, sort_order: 1, ..all() };
    let names = RangeRequest { keys_only: true, ..all() };
    for (request, expected) in [
        (RangeRequest { limit: 10, ..all() }, 1),
        (RangeRequest { limit: 1200, ..all() }, 2),
        (all(), 4),
        (names, 4),
        // As many to find them as to merge them.
        (by_version, 8),
    ] {
        let revision = world.store.revision();
        let request = RangeRequest { revision: 3501, ..request };
        let before = world.store.range(&request).unwrap().into_bytes().unwrap();
        let (steps, response) = steps(&mut world, &request);
        assert_eq!(steps, expected, "{request:?}");
        assert_eq!(response, RangeResponse::decode(before).unwrap());
        assert_eq!(response.count, 3500);
        assert_eq!(world.store.revision() > revision, expected > 1);
    }
}

/// Births and deaths that are too long ago to be looked up: the keys are counted one by one.
#[test]
fn old_keys_are_counted_in_steps() {
    let mut world = World::new();
    fill(&mut world, 0..2500, b"first");
    fill(&mut world, 10_000..80_000, b"later");
    let count = RangeRequest { revision: 2501, count_only: true, ..all() };
    let (steps, response) = steps(&mut world, &count);
    assert_eq!((steps, response.count), (73, 2500));
}

#[test]
fn a_range_that_a_compaction_overtakes_begins_again_or_fails() {
    let mut world = World::new();
    fill(&mut world, 0..3000, b"x");
    let [newest, named] = [0, world.store.revision()].map(|revision| {
        let request = RangeRequest { revision, ..all() };
        match world.store.search(&request).unwrap() {
            Searched::More(search) => search,
            Searched::Found(_) => panic!("3000 keys in one step"),
        }
    });
    fill(&mut world, 0..4000, b"y");
    let revision = world.store.revision();
    let mut batch = world.writer.begin();
    batch.compact(revision).unwrap();
    batch.finish();
    world.compact_all(1000);
    world.commit();
    assert!(matches!(named.resume(&world.store), Err(ReadError::Request(Error::Compacted))));
    let Searched::Found(reply) = newest.resume(&world.store).unwrap() else {
        panic!("the second time it takes one step")
    };
    assert_eq!((reply.revision, reply.count), (revision, 4000));
    let response = RangeResponse::decode(reply.into_bytes().unwrap()).unwrap();
    assert!(response.kvs.iter().all(|kv| kv.value == "y"));
}
