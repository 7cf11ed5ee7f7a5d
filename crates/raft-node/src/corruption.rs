//! The decisions of the corruption checks: which members differ, given the hashes of their keys.

use std::collections::{BTreeMap, BTreeSet};

use etch_mutant::mutant;
use etch_state::mvcc::{HashKv, Store};

use crate::comparison::{self, Part};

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

    /// Converts this hash to a result for the continuous comparison, or `None` if the hashes are
    /// not comparable. `index` is the applied index from before our hash was computed. `revision` is
    /// our revision at a linearizable read after this hash has arrived.
    pub fn compared(
        &self,
        ours: &HashKv,
        index: u64,
        revision: i64,
    ) -> Option<comparison::Compared> {
        // If we have missed the newest write, the hashes are equal up to our revision.
        let differs = self.contradicts(ours) || self.current_revision > revision;
        let parts = Vec::from_iter(differs.then_some(Part::Keys));
        self.is_comparable_to(ours).then_some(comparison::Compared {
            index,
            parts,
            fingerprint: self.hash.into(),
            keys_fingerprint: None,
        })
    }

    fn contradicts(&self, ours: &HashKv) -> bool {
        self.is_comparable_to(ours) && self.hash != ours.hash
    }
}

/// A member's id and the hash of its keys. The hash is `None` if the member is down, is behind, or
/// has compacted the requested revision.
pub type MemberHash = (u64, Option<PeerHash>);

/// For the initial corruption check, returns the members whose keys differ from ours.
pub fn differing(ours: &HashKv, answers: &[MemberHash]) -> Vec<u64> {
    let differs = |answer: &&MemberHash| answer.1.is_some_and(|theirs| theirs.contradicts(ours));
    answers.iter().filter(differs).map(|(id, _)| *id).collect()
}

/// Whether any of the answers could be compared with our hash.
pub fn has_compared(ours: &HashKv, answers: &[MemberHash]) -> bool {
    answers.iter().filter_map(|(_, answer)| *answer).any(|theirs| theirs.is_comparable_to(ours))
}

/// The members whose hashes count when deciding which data is correct.
#[derive(Clone, Debug)]
pub struct Witnesses {
    /// The id of the member that runs the check.
    pub us: u64,
    /// All voters.
    pub voters: Vec<u64>,
    /// The voters whose hashes do not count, because their data is an unverified snapshot.
    pub copies: Vec<u64>,
}

impl Witnesses {
    fn are_majority(&self, members: &[u64]) -> bool {
        let counts = |id: &&u64| self.voters.contains(id) && !self.copies.contains(id);
        members.iter().filter(counts).count() > self.voters.len() / 2
    }

    /// Returns the members whose hash differs from the majority's, or `[0]` if no hash has a
    /// majority. `groups` holds the member ids for each hash.
    fn minority<K>(&self, groups: BTreeMap<K, Vec<u64>>) -> Vec<u64> {
        let (right, wrong): (Vec<_>, Vec<_>) =
            groups.into_values().partition(|g| self.are_majority(g));
        if right.is_empty() { vec![0] } else { wrong.concat() }
    }
}

/// The periodic check: the members that differ from the majority, or `[0]` if there is a difference
/// and no majority. `before` is this member's hash before the others were asked, and `after` is its
/// hash after their answers and a linearizable read.
pub fn corrupt_members(
    witnesses: &Witnesses,
    before: &HashKv,
    after: &HashKv,
    answers: &[MemberHash],
) -> Vec<u64> {
    let at = |hash: &HashKv| (hash.current_revision, hash.compact_revision);
    if before.is_comparable && at(before) == at(after) && before.hash != after.hash {
        return vec![witnesses.us];
    }
    let mut groups = BTreeMap::from([((false, before.hash), vec![witnesses.us])]);
    for (id, theirs) in answers.iter().filter_map(|(id, answer)| Some((*id, (*answer)?))) {
        let is_ahead = theirs.current_revision > after.current_revision
            || theirs.compact_revision > after.compact_revision;
        if is_ahead || theirs.is_comparable_to(before) {
            groups.entry((is_ahead, theirs.hash)).or_default().push(id);
        }
    }
    if groups.len() == 1 { Vec::new() } else { witnesses.minority(groups) }
}

/// The hashes of the compactions above the revision `checked`, newest first.
pub fn unchecked(store: &Store, checked: i64) -> Vec<HashKv> {
    store.hashes().into_iter().rev().filter(|hash| hash.hash_revision > checked).collect()
}

/// The result of comparing the hash of one compaction with the other members' hashes.
#[derive(Debug, PartialEq, Eq)]
pub enum CompactionCheck {
    /// All members have the same hash.
    Equal,
    /// Some members could not be compared, and the others are equal.
    Incomplete,
    /// The members that differ from the majority; `[0]` if no hash has a majority.
    Corrupt(Vec<u64>),
}

/// Compares the hash of one of our compactions with those of all other members.
pub fn compare(witnesses: &Witnesses, ours: &HashKv, answers: &[MemberHash]) -> CompactionCheck {
    let mut by_hash = BTreeMap::from([(ours.hash, vec![witnesses.us])]);
    let mut compared = 0;
    for (id, answer) in answers {
        if let Some(theirs) = answer.filter(|theirs| theirs.is_comparable_to(ours)) {
            compared += 1;
            by_hash.entry(theirs.hash).or_default().push(*id);
        }
    }
    if by_hash.len() == 1 {
        return if compared == answers.len() {
            CompactionCheck::Equal
        } else {
            CompactionCheck::Incomplete
        };
    }
    CompactionCheck::Corrupt(witnesses.minority(by_hash))
}

/// This member's revisions around the request for another member's hash.
#[derive(Clone, Copy, Debug)]
pub struct Revisions {
    /// Whether this member began without keys, and the other member runs this check too. If the
    /// other member began with keys, it raises the alarm itself. Otherwise different hashes come
    /// from later damage, for which the other checks name the member.
    pub leaves_hashes_to_peer: bool,
    /// The revision at the start of the process.
    pub start: i64,
    /// This member's revision before the other member made a linearizable read. Both members hash
    /// their keys at this revision.
    pub before: i64,
    /// The revision after the other member's response and a local linearizable read.
    pub after: i64,
}

/// The result of comparing two of a cluster's first members, or an observer with the voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataMatch {
    /// The members have the same data.
    Equal,
    /// The members have different data.
    Different,
    /// The comparison has to be repeated.
    Unknown,
}

/// Whether two members began with the same keys. Equal hashes are not enough: one member's history may be the beginning
/// of the other's. That shows in their revisions while nothing is written, and in the hashes from the first write on.
pub fn compare_initial_data(revisions: Revisions, ours: &HashKv, theirs: &PeerHash) -> DataMatch {
    let Revisions { leaves_hashes_to_peer, start, before, after } = revisions;
    if !(before..=after).contains(&theirs.current_revision) {
        DataMatch::Different
    } else if leaves_hashes_to_peer && before == after {
        DataMatch::Equal
    } else if theirs.contradicts(ours) {
        if leaves_hashes_to_peer { DataMatch::Unknown } else { DataMatch::Different }
    } else if theirs.is_comparable_to(ours) && (before == after || before > start) {
        DataMatch::Equal
    } else {
        DataMatch::Unknown
    }
}

/// Compares an observer's member list with the lists of some of the `voters`. The result is
/// `Different` only if a majority agrees on another list, which happens when `--max-learners`
/// differs.
pub fn observer_members(
    ours: &BTreeSet<u64>,
    theirs: &[BTreeSet<u64>],
    voters: usize,
) -> DataMatch {
    if theirs.contains(ours) {
        DataMatch::Equal
    } else if theirs.iter().any(|ids| theirs.iter().filter(|t| *t == ids).count() > voters / 2) {
        DataMatch::Different
    } else {
        DataMatch::Unknown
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

    fn theirs(id: u64, hash: u32, revision: i64, compact_revision: i64) -> MemberHash {
        (id, Some(PeerHash { hash, compact_revision, current_revision: revision }))
    }

    #[test]
    fn the_minority_is_corrupt_and_without_a_majority_the_cluster() {
        let hash = ours(1, 9, 5);
        assert_eq!(
            compare(&three(&[]), &hash, &[theirs(2, 1, 9, 5), theirs(3, 1, 9, 5)]),
            CompactionCheck::Equal
        );
        assert_eq!(
            compare(&three(&[]), &hash, &[theirs(2, 1, 9, 5), (3, None)]),
            CompactionCheck::Incomplete
        );
        assert_eq!(
            compare(&three(&[]), &hash, &[theirs(2, 7, 9, 4), theirs(3, 1, 9, 5)]),
            CompactionCheck::Incomplete
        );
        let one = compare(&three(&[]), &hash, &[theirs(2, 1, 9, 5), theirs(3, 7, 9, 5)]);
        assert_eq!(one, CompactionCheck::Corrupt(vec![3]));
        let leader = compare(&three(&[]), &hash, &[theirs(2, 7, 9, 5), theirs(3, 7, 9, 5)]);
        assert_eq!(leader, CompactionCheck::Corrupt(vec![1]));
        let no_majority = compare(&three(&[]), &hash, &[theirs(2, 7, 9, 5), theirs(3, 8, 9, 5)]);
        assert_eq!(no_majority, CompactionCheck::Corrupt(vec![0]));
    }

    fn three(copies: &[u64]) -> Witnesses {
        Witnesses { us: 1, voters: vec![1, 2, 3], copies: copies.to_vec() }
    }

    #[test]
    fn the_periodic_check_blames_the_minority_and_counts_no_copy() {
        let hash = ours(1, 9, 5);
        let judge = |copies, third| {
            corrupt_members(&three(copies), &hash, &hash, &[theirs(2, 7, 9, 5), third])
        };
        assert_eq!(judge(&[], theirs(3, 7, 9, 5)), [1]);
        assert_eq!(judge(&[], theirs(3, 1, 9, 5)), [2]);
        assert_eq!(judge(&[3], theirs(3, 1, 9, 5)), [0]);
        assert_eq!(judge(&[], theirs(4, 1, 9, 5)), [0], "4 is a learner");
        assert_eq!(judge(&[], (3, None)), [0]);
    }

    #[test]
    fn first_members_differ_by_revision_or_hash_but_not_by_writes_and_compactions() {
        for (case, (before, after), (hash, current_revision, compact_revision), found) in [
            ("at rest", (9, 9), (1, 9, 5), DataMatch::Equal),
            ("under load", (10, 14), (1, 12, 5), DataMatch::Equal),
            ("the first writes hide a longer history", (9, 14), (1, 12, 5), DataMatch::Unknown),
            ("it has compacted", (10, 14), (2, 12, 7), DataMatch::Unknown),
            ("other values", (9, 9), (2, 9, 5), DataMatch::Different),
            ("a longer history", (9, 9), (1, 10, 5), DataMatch::Different),
            ("a shorter history", (9, 9), (2, 8, 4), DataMatch::Different),
        ] {
            let theirs = PeerHash { hash, compact_revision, current_revision };
            let revisions = Revisions { leaves_hashes_to_peer: false, start: 9, before, after };
            assert_eq!(
                compare_initial_data(revisions, &ours(1, before, 5), &theirs),
                found,
                "{case}"
            );
        }
    }

    #[test]
    fn a_member_that_began_empty_differs_only_by_revision() {
        for (case, after, (hash, current_revision), found) in [
            ("later damage", 9, (2, 9), DataMatch::Equal),
            ("writes hide the revision", 14, (2, 12), DataMatch::Unknown),
            ("under load", 14, (1, 12), DataMatch::Equal),
            ("the other member was restored", 9, (2, 10), DataMatch::Different),
        ] {
            let theirs = PeerHash { hash, compact_revision: 5, current_revision };
            let revisions = Revisions { leaves_hashes_to_peer: true, start: 1, before: 9, after };
            assert_eq!(compare_initial_data(revisions, &ours(1, 9, 5), &theirs), found, "{case}");
        }
    }

    #[test]
    fn an_observer_differs_only_from_a_majority_that_agrees() {
        let judge = |ids: &[u64]| {
            let theirs: Vec<_> = ids.iter().map(|id| BTreeSet::from([*id])).collect();
            observer_members(&BTreeSet::from([1]), &theirs, 3)
        };
        assert_eq!(judge(&[2, 1]), DataMatch::Equal);
        assert_eq!(judge(&[2, 3]), DataMatch::Unknown);
        assert_eq!(judge(&[2, 3, 2]), DataMatch::Different);
    }

    #[test]
    fn i16047_a_member_that_is_behind_is_not_corrupt() {
        let before = ours(1, 9, 5);
        let after = ours(2, 12, 7);
        let judge = |answer| {
            corrupt_members(&three(&[]), &before, &after, &[answer, theirs(3, 1, 9, 5)]).pop()
        };
        assert_eq!(judge(theirs(2, 1, 8, 5)), None);
        assert_eq!(judge(theirs(2, 9, 11, 7)), None, "it has compacted since");
        assert_eq!(judge(theirs(2, 9, 9, 5)), Some(2));
        assert_eq!(judge(theirs(2, 1, 13, 5)), Some(2), "nothing was written beyond 12");
        assert_eq!(judge(theirs(2, 1, 9, 8)), Some(2));
        assert_eq!(corrupt_members(&three(&[]), &before, &ours(3, 9, 5), &[]), [1]);
    }
}
