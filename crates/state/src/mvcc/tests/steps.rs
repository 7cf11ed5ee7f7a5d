//! Range requests that are answered in steps, while the store changes between them.

use super::super::Searched;
use super::*;

impl Run {
    /// Answers a request in steps of a few keys, with writes, commits and compactions between them.
    /// Returns the reply, the expected response and the expected header revision.
    pub(super) fn search(&mut self, request: &RangeRequest) -> (RangeReply, RangeResponse, i64) {
        let expected = self.model.range(request);
        let revision = self.model.revision;
        let step = 1 + self.rng.below(8) as usize;
        let mut searched = self.world.store.search_by(request, step).unwrap();
        loop {
            let search = match searched {
                Searched::Found(reply) => return (reply, expected, revision),
                Searched::More(search) => search,
            };
            match self.rng.below(20) {
                0..=7 => self.write(),
                8..=9 => self.world.commit(),
                10 => self.compact(),
                11..=12 => self.world.compact_all(3),
                _ => {}
            }
            searched = search.resume(&self.world.store).unwrap();
        }
    }
}

/// How many steps a request takes, with a write between any two, and its answer.
fn steps(world: &mut World, request: &RangeRequest) -> (usize, RangeResponse) {
    let mut searched = world.store.search(request).unwrap();
    let mut steps = 1;
    loop {
        match searched {
            Searched::Found(reply) => {
                let body = reply.into_bytes().unwrap();
                return (steps, RangeResponse::decode(body).unwrap());
            }
            Searched::More(search) => {
                // This write would deadlock if the search kept the index locked between steps.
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
        // Collecting and merging take the same number of steps.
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

/// The log of creations and deletions does not reach back that far, so the keys are counted one by one.
#[test]
fn old_keys_are_counted_in_steps() {
    let mut world = World::new();
    fill(&mut world, 0..2500, b"first");
    fill(&mut world, 10_000..80_000, b"later");
    let count = RangeRequest { revision: 2501, count_only: true, ..all() };
    // The second count uses the subtotals of the first count.
    for expected in [19, 2] {
        let (steps, response) = steps(&mut world, &count);
        assert_eq!((steps, response.count), (expected, 2500));
    }
}

#[test]
fn an_old_page_or_count_does_not_visit_the_changes_of_other_ranges() {
    let mut world = World::new();
    fill(&mut world, 0..100, b"first");
    fill(&mut world, 10_000..30_000, b"later");
    let range = RangeRequest { key: bytes("k"), range_end: bytes("k001"), revision: 101, ..all() };
    let page = RangeRequest { limit: 10, ..range.clone() };
    for request in [page, RangeRequest { count_only: true, ..range }] {
        let count = || assert_eq!(world.store.range(&request).unwrap().count, 100);
        assert_eq!(crate::work::visits_of(count), 100, "{request:?}");
    }
}
