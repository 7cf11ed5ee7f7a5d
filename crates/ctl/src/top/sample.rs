//! Converts cumulative request counters to counts for an interval, and sums them over members.

use std::collections::BTreeMap;
use std::mem::take;

use etch_client::etchpb::{Load, NamedLoad, TopResponse};

/// Returns all numbers of a [`Load`], in a fixed order.
fn numbers(load: &mut Load) -> [&mut u64; 12] {
    let Load {
        reads,
        writes,
        leases,
        watches,
        others,
        events,
        received_bytes,
        sent_bytes,
        time_us,
        connections,
        watchers,
        failed,
    } = load;
    [
        reads,
        writes,
        leases,
        watches,
        others,
        events,
        received_bytes,
        sent_bytes,
        time_us,
        connections,
        watchers,
        failed,
    ]
}

/// Returns what was counted since `before`. Connections and watchers are no counters, and keep their latest values.
fn since(before: Option<Load>, after: Option<Load>) -> Load {
    let before = Load { connections: 0, watchers: 0, ..before.unwrap_or_default() };
    combine(after.unwrap_or_default(), before, u64::saturating_sub)
}

fn combine(mut load: Load, mut other: Load, how: fn(u64, u64) -> u64) -> Load {
    for (number, other) in numbers(&mut load).into_iter().zip(numbers(&mut other)) {
        *number = how(*number, *other);
    }
    load
}

/// A cluster ID and a member ID.
pub type Id = (u64, u64);

/// Returns the IDs of the cluster and member that sent `answer`.
pub fn id(answer: &TopResponse) -> Id {
    answer.header.as_ref().map_or((0, 0), |header| (header.cluster_id, header.member_id))
}

/// The members' `Top` responses. Each member counts once, even if several endpoints lead to it.
#[derive(Default)]
pub struct MemberCounters {
    /// The responses of the last round.
    pub last: BTreeMap<Id, TopResponse>,
    /// The difference between the last two rounds, for each member that answered in both.
    pub between: BTreeMap<Id, TopResponse>,
}

impl MemberCounters {
    /// Records the responses of a new polling round.
    pub fn take(&mut self, answers: impl Iterator<Item = TopResponse>) {
        let before = take(&mut self.last);
        self.between.clear();
        for answer in answers {
            let id = id(&answer);
            if self.last.contains_key(&id) {
                continue;
            }
            if let Some(before) = before.get(&id) {
                self.between.insert(id, between(before, &answer));
            }
            self.last.insert(id, answer);
        }
    }
}

/// What was counted between two answers of one member.
fn between(before: &TopResponse, after: &TopResponse) -> TopResponse {
    if after.counted_ms < before.counted_ms {
        // The member has restarted, so its counters began again at zero.
        return after.clone();
    }
    let interval = after.counted_ms - before.counted_ms;
    let named = |before: &[NamedLoad], after: &[NamedLoad]| -> Vec<NamedLoad> {
        let before: BTreeMap<_, _> = before.iter().map(|one| (key(one), one)).collect();
        let less = |one: &NamedLoad| {
            // If an entry's `counted_ms` has decreased, its counters were reset, so subtract
            // nothing.
            let old = before.get(&key(one)).filter(|old| old.counted_ms <= one.counted_ms);
            let load = since(old.and_then(|old| old.load), one.load);
            let counted_ms = one.counted_ms.min(interval);
            NamedLoad { load: Some(load), counted_ms, ..one.clone() }
        };
        after.iter().map(less).filter(|one| one.load != Some(Load::default())).collect()
    };
    TopResponse {
        header: after.header,
        counted_ms: interval,
        total: Some(since(before.total, after.total)),
        prefixes: named(&before.prefixes, &after.prefixes),
        users: named(&before.users, &after.users),
        addresses: named(&before.addresses, &after.addresses),
        has_failures: after.has_failures,
        ..TopResponse::default()
    }
}

fn key(one: &NamedLoad) -> (&[u8], &str) {
    (&one.prefix, &one.name)
}

/// Sums the counts of several members. Returns `None` if there are no responses.
pub fn sum<'a>(answers: impl ExactSizeIterator<Item = &'a TopResponse>) -> Option<TopResponse> {
    if answers.len() == 0 {
        return None;
    }
    let mut sum = TopResponse { has_failures: true, ..TopResponse::default() };
    let mut kinds = [BTreeMap::new(), BTreeMap::new(), BTreeMap::new()];
    for answer in answers {
        sum.header = sum.header.or(answer.header);
        sum.has_failures &= answer.has_failures;
        sum.counted_ms = sum.counted_ms.max(answer.counted_ms);
        let total = sum.total.unwrap_or_default();
        sum.total = Some(combine(total, answer.total.unwrap_or_default(), u64::saturating_add));
        let lists = [&answer.prefixes, &answer.users, &answer.addresses];
        for (kind, list) in kinds.iter_mut().zip(lists) {
            for one in list {
                let known =
                    kind.entry(key(one)).or_insert_with(|| NamedLoad { load: None, ..one.clone() });
                let load = known.load.unwrap_or_default();
                let more = one.load.unwrap_or_default();
                known.load = Some(combine(load, more, u64::saturating_add));
                known.counted_ms = known.counted_ms.max(one.counted_ms);
            }
        }
    }
    let [prefixes, users, addresses] = kinds.map(|kind| kind.into_values().collect());
    Some(TopResponse { prefixes, users, addresses, ..sum })
}

#[cfg(test)]
mod tests {
    use etch_client::pb::ResponseHeader;

    use super::*;

    fn answer(counted_ms: u64, users: &[(&str, u64)]) -> TopResponse {
        let load = |reads| Some(Load { reads, ..Load::default() });
        let users = users.iter().map(|&(name, reads)| NamedLoad {
            name: name.into(),
            load: load(reads),
            ..NamedLoad::default()
        });
        let users: Vec<NamedLoad> = users.collect();
        let total = load(users.iter().filter_map(|one| one.load).map(|load| load.reads).sum());
        TopResponse { counted_ms, total, users, ..TopResponse::default() }
    }

    #[test]
    fn an_interval_is_what_two_answers_differ_by() {
        let before = answer(1000, &[("a", 5), ("b", 7)]);
        let after = answer(3000, &[("a", 9), ("b", 7), ("c", 1)]);
        assert_eq!(between(&before, &after), answer(2000, &[("a", 4), ("c", 1)]));
        let restarted = answer(10, &[("a", 1)]);
        assert_eq!(between(&after, &restarted), restarted);
        assert_eq!(
            sum([&before, &after].into_iter()),
            Some(answer(3000, &[("a", 14), ("b", 14), ("c", 1)]))
        );
        assert_eq!(sum([].into_iter()), None);
    }

    #[test]
    fn what_a_client_holds_is_not_subtracted() {
        let of = |counted_ms, time_us| {
            let mut answer = answer(counted_ms, &[("a", 0)]);
            let load = Some(Load { time_us, connections: 3, watchers: 2000, ..Load::default() });
            (answer.total, answer.users[0].load) = (load, load);
            TopResponse { has_failures: true, ..answer }
        };
        assert_eq!(between(&of(1000, 50), &of(3000, 50)), of(2000, 0));
        assert_eq!(between(&of(1000, 50), &of(3000, 70)), of(2000, 20));
        let is_complete = |other| sum([other, of(1, 1)].iter()).is_some_and(|sum| sum.has_failures);
        assert_eq!((is_complete(of(1, 1)), is_complete(answer(1, &[]))), (true, false));
    }

    #[test]
    fn a_name_that_has_begun_again_counts_from_zero() {
        let of = |counted_ms, name_ms, reads| {
            let mut answer = answer(counted_ms, &[("a", reads)]);
            answer.users[0].counted_ms = name_ms;
            answer
        };
        let interval = between(&of(5000, 4000, 90), &of(7000, 500, 50));
        assert_eq!(interval.users, of(0, 500, 50).users);
        let interval = between(&of(5000, 4000, 90), &of(7000, 6000, 95));
        assert_eq!(interval.users, of(0, 2000, 5).users);
    }

    #[test]
    fn only_answers_of_one_member_are_compared_and_each_counts_once() {
        let of = |member_id, counted_ms, reads| {
            let header = Some(ResponseHeader { member_id, ..ResponseHeader::default() });
            TopResponse { header, ..answer(counted_ms, &[("a", reads)]) }
        };
        let mut answers = MemberCounters::default();
        let mut reads = |round: &[(u64, u64, u64)]| {
            answers.take(round.iter().map(|&(id, ms, reads)| of(id, ms, reads)));
            let reads = |of: &BTreeMap<Id, TopResponse>| {
                sum(of.values()).and_then(|sum| sum.total).map(|total| total.reads)
            };
            (reads(&answers.last), reads(&answers.between))
        };
        assert_eq!(reads(&[(1, 1000, 10), (1, 1000, 10), (2, 9000, 500)]), (Some(510), None));
        assert_eq!(reads(&[(1, 2000, 13), (1, 2000, 13), (2, 10_000, 504)]), (Some(517), Some(7)));
        // Member 2 misses a round. When it returns, its totals must not be taken for the counts of
        // one interval.
        assert_eq!(reads(&[(1, 3000, 14)]), (Some(14), Some(1)));
        assert_eq!(reads(&[(1, 4000, 16), (2, 12_000, 600)]), (Some(616), Some(2)));
        assert_eq!(reads(&[(1, 5000, 17), (2, 13_000, 604)]), (Some(621), Some(5)));
        assert_eq!(reads(&[(3, 5000, 17)]), (Some(17), None));
        assert_eq!(reads(&[]), (None, None));
    }
}
