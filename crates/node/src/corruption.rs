//! The decisions of the corruption checks: which members differ, given the hashes of their keys. Not here: how keys are
//! hashed (`etch_state::mvcc`); timers, requests and alarms, which are the driver's.

use std::collections::{BTreeMap, BTreeSet};

use etch_disk::mutant;
use etch_state::mvcc::{HashKv, Store};

/// The hash of another member's keys at the revision for which it was asked.
#[derive(Clone, Copy, Debug)]
pub struct PeerHash {
    /// The hash.
    pub hash: u32,
    /// The revision to which the member had compacted.
    pub compact_revision: i64,
    /// The member's newest revision.
    pub current_revision: i64,
}

impl PeerHash {
    /// Whether the two hashes must be equal if both members have the same keys.
    fn is_comparable_to(&self, ours: &HashKv) -> bool {
        mutant!(HashAcrossCompactions, return ours.is_comparable);
        ours.is_comparable && self.compact_revision == ours.compact_revision
    }

    fn contradicts(&self, ours: &HashKv) -> bool {
        self.is_comparable_to(ours) && self.hash != ours.hash
    }
}

/// A member's id and its hash; none if it is down, behind, or has compacted that revision.
pub type Answer = (u64, Option<PeerHash>);

/// The check at a start: the members whose keys differ from ours.
pub fn differing(ours: &HashKv, answers: &[Answer]) -> Vec<u64> {
    let differs = |answer: &&Answer| answer.1.is_some_and(|theirs| theirs.contradicts(ours));
    answers.iter().filter(differs).map(|(id, _)| *id).collect()
}

/// Whether a majority of the `voters` have one hash that differs from ours. Only then is it this member that is damaged.
pub fn is_outvoted(ours: &HashKv, answers: &[Answer], voters: &[u64]) -> bool {
    let of_voters = answers.iter().filter(|(id, _)| voters.contains(id));
    let differing = of_voters.filter_map(|(_, answer)| answer.filter(|a| a.contradicts(ours)));
    has_majority(differing.map(|theirs| theirs.hash), voters.len())
}

/// Whether a majority of the `voters` have our hash. Then it is the others that are damaged.
pub fn is_confirmed(us: u64, ours: &HashKv, answers: &[Answer], voters: &[u64]) -> bool {
    let agrees = |theirs: PeerHash| theirs.is_comparable_to(ours) && theirs.hash == ours.hash;
    let others = answers.iter().filter(|(_, answer)| answer.is_some_and(agrees)).map(|(id, _)| *id);
    others.chain([us]).filter(|id| voters.contains(id)).count() > voters.len() / 2
}

/// Whether one of these values was given by a majority of the `voters`.
fn has_majority<T: PartialEq>(values: impl Iterator<Item = T>, voters: usize) -> bool {
    let values: Vec<T> = values.collect();
    values.iter().any(|value| values.iter().filter(|v| *v == value).count() > voters / 2)
}

/// The periodic check: the first member whose keys cannot result from the log. `before` is the own hash before the
/// others were asked, `after` the one after their answers and a linearizable read.
pub fn corrupt_member(us: u64, before: &HashKv, after: &HashKv, answers: &[Answer]) -> Option<u64> {
    let at = |hash: &HashKv| (hash.current_revision, hash.compact_revision);
    if before.is_comparable && at(before) == at(after) && before.hash != after.hash {
        return Some(us);
    }
    let wrong = |theirs: &PeerHash| {
        theirs.current_revision > after.current_revision
            || theirs.compact_revision > after.compact_revision
            || theirs.contradicts(before)
    };
    answers.iter().find(|(_, answer)| answer.as_ref().is_some_and(wrong)).map(|(id, _)| *id)
}

/// The hashes of the compactions above the revision `checked`, newest first.
pub fn unchecked(store: &Store, checked: i64) -> Vec<HashKv> {
    store.hashes().into_iter().rev().filter(|hash| hash.hash_revision > checked).collect()
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
pub enum Compared {
    /// All members have the same hash.
    Equal,
    /// Some could not be compared, and the others are equal.
    Incomplete,
    /// The members that differ from the majority; `[0]` if no hash has a majority.
    Corrupt(Vec<u64>),
}

/// Compares the hash of one of our compactions with those of all other members.
pub fn compare(us: u64, ours: &HashKv, answers: &[Answer]) -> Compared {
    let mut by_hash = BTreeMap::from([(ours.hash, vec![us])]);
    let mut compared = 0;
    for (id, answer) in answers {
        if let Some(theirs) = answer.filter(|theirs| theirs.is_comparable_to(ours)) {
            compared += 1;
            by_hash.entry(theirs.hash).or_default().push(*id);
        }
    }
    if by_hash.len() == 1 {
        return if compared == answers.len() { Compared::Equal } else { Compared::Incomplete };
    }
    let majority = answers.len().div_ceil(2) + 1;
    let right =
        by_hash.iter().find(|(_, members)| members.len() >= majority).map(|(hash, _)| *hash);
    let Some(right) = right else { return Compared::Corrupt(vec![0]) };
    by_hash.remove(&right);
    Compared::Corrupt(by_hash.into_values().flatten().collect())
}

/// This member's revisions around the request for another member's hash.
#[derive(Clone, Copy, Debug)]
pub struct Revisions {
    /// At the start of the process.
    pub start: i64,
    /// Before the other member made a linearizable read: the revision at which both hashes are taken.
    pub before: i64,
    /// After its answer and a linearizable read of our own.
    pub after: i64,
}

/// The result of comparing two of a cluster's first members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meeting {
    /// They began with the same keys.
    Equal,
    /// They did not.
    Different,
    /// The comparison has to be repeated.
    Unknown,
}

/// Whether two members began with the same keys. Equal hashes are not enough: one member's history may be the beginning
/// of the other's. That shows in their revisions while nothing is written, and in the hashes from the first write on.
pub fn meeting(revisions: Revisions, ours: &HashKv, theirs: &PeerHash) -> Meeting {
    let Revisions { start, before, after } = revisions;
    if !(before..=after).contains(&theirs.current_revision) || theirs.contradicts(ours) {
        Meeting::Different
    } else if theirs.is_comparable_to(ours) && (before == after || before > start) {
        Meeting::Equal
    } else {
        Meeting::Unknown
    }
}

/// A voter's answers to an observer.
#[derive(Clone, Debug)]
pub struct VoterData {
    /// Its hash at the observer's revision.
    pub hash: PeerHash,
    /// The ids in its member table.
    pub members: BTreeSet<u64>,
}

/// The result of comparing an observer with the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// A voter has the same keys and members.
    Equal,
    /// A majority of the voters agree on other keys.
    OtherKeys,
    /// A majority of the voters agree on other members, which follows from another `--max-learners`.
    OtherMembers,
    /// The answers so far decide nothing.
    Unknown,
}

/// Compares an observer's hash and members with the answers of some of the `voters`.
pub fn observer_finding(
    ours: &HashKv,
    members: &BTreeSet<u64>,
    answers: &[VoterData],
    voters: usize,
) -> Finding {
    let is_equal = |theirs: &VoterData| {
        theirs.members == *members
            && theirs.hash.is_comparable_to(ours)
            && theirs.hash.hash == ours.hash
    };
    let other_members = answers.iter().map(|theirs| &theirs.members).filter(|ids| *ids != members);
    let other_keys = answers.iter().map(|theirs| theirs.hash).filter(|hash| hash.contradicts(ours));
    if answers.iter().any(is_equal) {
        Finding::Equal
    } else if has_majority(other_members, voters) {
        Finding::OtherMembers
    } else if has_majority(other_keys.map(|theirs| theirs.hash), voters) {
        Finding::OtherKeys
    } else {
        Finding::Unknown
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ours(hash: u32, revision: i64, compacted: i64) -> HashKv {
        HashKv {
            hash,
            hash_revision: revision,
            current_revision: revision,
            compact_revision: compacted,
            is_comparable: true,
        }
    }

    fn theirs(id: u64, hash: u32, revision: i64, compact_revision: i64) -> Answer {
        (id, Some(PeerHash { hash, compact_revision, current_revision: revision }))
    }

    #[test]
    fn the_minority_is_corrupt_and_without_a_majority_the_cluster() {
        let hash = ours(1, 9, 5);
        assert_eq!(compare(1, &hash, &[theirs(2, 1, 9, 5), theirs(3, 1, 9, 5)]), Compared::Equal);
        assert_eq!(compare(1, &hash, &[theirs(2, 1, 9, 5), (3, None)]), Compared::Incomplete);
        assert_eq!(
            compare(1, &hash, &[theirs(2, 7, 9, 4), theirs(3, 1, 9, 5)]),
            Compared::Incomplete
        );
        let one = compare(1, &hash, &[theirs(2, 1, 9, 5), theirs(3, 7, 9, 5)]);
        assert_eq!(one, Compared::Corrupt(vec![3]));
        let leader = compare(1, &hash, &[theirs(2, 7, 9, 5), theirs(3, 7, 9, 5)]);
        assert_eq!(leader, Compared::Corrupt(vec![1]));
        let no_majority = compare(1, &hash, &[theirs(2, 7, 9, 5), theirs(3, 8, 9, 5)]);
        assert_eq!(no_majority, Compared::Corrupt(vec![0]));
    }

    #[test]
    fn only_a_majority_of_voters_with_one_hash_shows_that_this_member_is_damaged() {
        let judge =
            |answers: &[Answer], voters: &[u64]| is_outvoted(&ours(1, 9, 5), answers, voters);
        let (two, three) = (theirs(2, 7, 9, 5), theirs(3, 7, 9, 5));
        assert!(judge(&[two, three], &[1, 2, 3]));
        assert!(judge(&[two], &[2]), "this member is a learner");
        assert!(!judge(&[two], &[1, 2]));
        assert!(!judge(&[two, three], &[1, 2, 4]), "3 is a learner");
        assert!(!judge(&[two, three], &[1, 2, 3, 4]));
        for third in [(3, None), theirs(3, 1, 9, 5), theirs(3, 8, 9, 5), theirs(3, 7, 9, 6)] {
            assert!(!judge(&[two, third], &[1, 2, 3]), "{third:?}");
        }
    }

    #[test]
    fn only_a_majority_of_voters_with_our_hash_shows_that_this_member_is_intact() {
        let judge =
            |answers: &[Answer], voters: &[u64]| is_confirmed(1, &ours(1, 9, 5), answers, voters);
        let (damaged, intact) = (theirs(2, 7, 9, 5), theirs(3, 1, 9, 5));
        assert!(judge(&[damaged, intact], &[1, 2, 3]));
        assert!(judge(&[damaged], &[1]), "2 is a learner");
        assert!(!judge(&[damaged, intact], &[2, 3]), "this member is a learner");
        assert!(!judge(&[damaged, intact], &[1, 2, 4]), "3 is a learner");
        for third in [(3, None), theirs(3, 8, 9, 5), theirs(3, 1, 9, 6)] {
            assert!(!judge(&[damaged, third], &[1, 2, 3]), "{third:?}");
        }
    }

    #[test]
    fn first_members_differ_by_revision_or_hash_but_not_by_writes_and_compactions() {
        for (case, (before, after), (hash, current_revision, compact_revision), found) in [
            ("at rest", (9, 9), (1, 9, 5), Meeting::Equal),
            ("under load", (10, 14), (1, 12, 5), Meeting::Equal),
            ("the first writes hide a longer history", (9, 14), (1, 12, 5), Meeting::Unknown),
            ("it has compacted", (10, 14), (2, 12, 7), Meeting::Unknown),
            ("other values", (9, 9), (2, 9, 5), Meeting::Different),
            ("a longer history", (9, 9), (1, 10, 5), Meeting::Different),
            ("a shorter history", (9, 9), (2, 8, 4), Meeting::Different),
        ] {
            let theirs = PeerHash { hash, compact_revision, current_revision };
            let revisions = Revisions { start: 9, before, after };
            assert_eq!(meeting(revisions, &ours(1, before, 5), &theirs), found, "{case}");
        }
    }

    #[test]
    fn an_observer_differs_only_from_a_majority_that_agrees() {
        let voter = |hash, compact_revision, members: &[u64]| VoterData {
            hash: PeerHash { hash, compact_revision, current_revision: 9 },
            members: members.iter().copied().collect(),
        };
        let (same, keys) = (voter(1, 5, &[1, 2]), voter(7, 5, &[1, 2]));
        let (members, compacted) = (voter(1, 5, &[1]), voter(7, 6, &[1, 2]));
        for (answers, finding) in [
            (vec![&same], Finding::Equal),
            (vec![&keys], Finding::Unknown),
            (vec![&keys, &same], Finding::Equal),
            (vec![&keys, &keys], Finding::OtherKeys),
            (vec![&keys, &voter(8, 5, &[1, 2])], Finding::Unknown),
            (vec![&keys, &compacted, &compacted], Finding::Unknown),
            (vec![&members], Finding::Unknown),
            (vec![&members, &keys, &members], Finding::OtherMembers),
        ] {
            let answers: Vec<_> = answers.into_iter().cloned().collect();
            let found = observer_finding(&ours(1, 9, 5), &same.members, &answers, 3);
            assert_eq!(found, finding, "{answers:?}");
        }
    }

    #[test]
    fn i16047_a_member_that_is_behind_is_not_corrupt() {
        let (before, after) = (ours(1, 9, 5), ours(2, 12, 7));
        let judge = |answer| corrupt_member(1, &before, &after, &[answer]);
        assert_eq!(judge(theirs(2, 1, 8, 5)), None);
        assert_eq!(judge(theirs(2, 9, 11, 7)), None, "it has compacted since");
        assert_eq!(judge(theirs(2, 9, 9, 5)), Some(2));
        assert_eq!(judge(theirs(2, 1, 13, 5)), Some(2), "nothing was written beyond 12");
        assert_eq!(judge(theirs(2, 1, 9, 8)), Some(2));
        assert_eq!(corrupt_member(1, &before, &ours(3, 9, 5), &[]), Some(1));
    }
}
