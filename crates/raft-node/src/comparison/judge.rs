//! Decides from the comparison with the voters whether this member serves clients, may be promoted,
//! or must replace its data.
//!
//! The verdict depends on the keys alone. Other differences are reported, and matter only where they
//! could spread: in a promotion and in a backup.
//!
//! A *copy* is data that came from a snapshot and has not been verified yet. A *witness* is a voter
//! whose data is neither a copy nor known to differ from the majority's.

use std::collections::BTreeMap;

use super::{Compared, ComparisonResponse, Copied, Part};

/// Rounds in a row in which all other voters must agree against a member before it replaces its
/// data. The delay also gives the other voters time to log the keys that differ.
const REFUTATIONS: u32 = 3;
/// The maximum number of rounds for which a learner with an unverified snapshot delays its
/// promotion, while an independent voter responds but cannot be compared.
const WITNESS_ROUNDS: u32 = 30;

/// The kind of hash by which members compare their data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// The digests of the replicated state.
    Digest,
    /// etcd's hash of the keys and their history.
    HashKv,
}

/// The result of one round of comparing this member's keys with the voters'. Later variants take
/// precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No voter differs, but too few were compared.
    #[default]
    Unknown,
    /// A majority of the voters have this member's keys.
    Confirmed,
    /// A voter's keys differ from this member's, and no majority of voters agrees on any keys.
    Disputed,
    /// A majority of the voters agree with each other and differ from this member.
    Outvoted,
    /// All other voters agree with each other, form a majority, and differ from this member.
    Refuted,
}

/// One round of comparing this member's data with the voters', with the voters' responses.
#[derive(Clone, Debug, Default)]
pub struct Round {
    /// This member's id.
    pub us: u64,
    /// The ids of all voters.
    pub voters: Vec<u64>,
    /// Set if this member's data was an unverified snapshot when the round began.
    pub copied: Option<Copied>,
    /// The answers of other voters.
    pub answers: BTreeMap<u64, ComparisonResponse>,
}

impl Compared {
    /// Whether the voter has this member's keys.
    fn is_equal(&self) -> bool {
        !self.parts.contains(&Part::Keys)
    }

    /// Whether this result can verify data that came from a snapshot: the voter has the same keys,
    /// users and roles. A snapshot with other permissions could give access that the cluster does
    /// not give.
    fn verifies(&self) -> bool {
        self.is_equal() && !self.parts.contains(&Part::Users)
    }

    /// Whether two voters have the same keys as each other.
    fn has_keys_of(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
            || self.keys_fingerprint.is_some() && self.keys_fingerprint == other.keys_fingerprint
    }
}

impl Round {
    /// Returns the results by voter id, at the applied index at which the most voters were
    /// compared. Results from before this member's unverified snapshot are ignored, since they
    /// cannot verify the snapshot.
    pub fn results(&self) -> BTreeMap<u64, &Compared> {
        let from = self.copied.as_ref().map_or(0, |copied| copied.index);
        let mut by_index = BTreeMap::<u64, BTreeMap<_, _>>::new();
        for (id, answer) in &self.answers {
            for compared in answer.compared.iter().filter(|compared| compared.index >= from) {
                by_index.entry(compared.index).or_default().insert(*id, compared);
            }
        }
        by_index.into_values().max_by_key(BTreeMap::len).unwrap_or_default()
    }

    fn others(&self) -> usize {
        self.voters.iter().filter(|id| **id != self.us).count()
    }

    fn is_witness(&self, id: u64) -> bool {
        self.answers.get(&id).is_some_and(|answer| answer.copied.is_none() && !answer.is_outvoted)
    }

    /// Whether voter `id` can verify our data: the voter is neither outvoted nor an unverified
    /// copy, and our data did not come from that voter, directly or through another member.
    fn is_independent(&self, id: u64) -> bool {
        let senders = self.copied.iter().flat_map(|copied| &copied.senders);
        let earlier = senders.filter_map(|sender| self.answers.get(sender)?.copied.as_ref());
        self.is_witness(id) && !self.copied.iter().chain(earlier).any(|c| c.may_be_from(id))
    }

    /// Whether `is_equal` accepts the comparison result of every other voter. No further evidence
    /// can exist then, so even a snapshot's sender may confirm the snapshot. A cluster of one needs
    /// this to grow.
    fn is_unanimous(&self, is_equal: fn(&Compared) -> bool) -> bool {
        let equal = self.results().values().filter(|compared| is_equal(compared)).count();
        !self.voters.is_empty() && equal == self.others()
    }

    /// Whether this round verifies the data that this member received as a snapshot.
    pub fn clears_copy(&self) -> bool {
        self.is_unanimous(Compared::verifies)
            || self.results().iter().any(|(id, c)| c.verifies() && self.is_independent(*id))
    }

    /// Finds the largest group of voters whose keys equal each other's and differ from ours,
    /// ignoring unverified copies and outvoted voters. Returns the id of one voter in the group and
    /// the group's size.
    pub fn opposition(&self) -> Option<(u64, usize)> {
        let mut differing = self.results();
        differing.retain(|id, compared| !compared.is_equal() && self.is_witness(*id));
        let size = |of: &Compared| differing.values().filter(|c| c.has_keys_of(of)).count();
        differing.iter().map(|(id, compared)| (*id, size(compared))).max_by_key(|(_, size)| *size)
    }

    /// Computes the round's verdict by counting the voters that agree and disagree with this
    /// member.
    pub fn verdict(&self) -> Verdict {
        let results = self.results();
        let half = self.voters.len() / 2;
        let differs = results.iter().any(|(id, c)| !c.is_equal() && !self.answers[id].is_outvoted);
        let is_voter = self.voters.contains(&self.us);
        let own = usize::from(is_voter && (self.copied.is_none() || self.clears_copy()));
        let equal = results.iter().filter(|(id, c)| c.is_equal() && self.is_witness(**id)).count();
        let against = self.opposition().map_or(0, |(_, size)| size);
        if self.is_unanimous(Compared::is_equal) || own + equal > half {
            Verdict::Confirmed
        } else if against > half {
            if against == self.others() { Verdict::Refuted } else { Verdict::Outvoted }
        } else if differs {
            Verdict::Disputed
        } else if !is_voter && self.clears_copy() {
            // One matching voter is enough for a learner, so the other voters need not run HashKV.
            Verdict::Confirmed
        } else {
            Verdict::Unknown
        }
    }

    /// Returns a voter whose `part` of the state differs from this member's.
    pub fn differing_in(&self, part: Part) -> Option<u64> {
        self.results().into_iter().find(|(_, c)| c.parts.contains(&part)).map(|(id, _)| id)
    }

    /// Whether a majority may agree on other users or leases than this member has. Voters that were
    /// not compared count towards that majority.
    fn may_be_in_minority(&self) -> bool {
        let mut results = self.results();
        let uncompared = self.others().saturating_sub(results.len());
        results
            .retain(|_, c| c.parts.iter().any(|part| matches!(part, Part::Users | Part::Leases)));
        let size =
            |of: &&Compared| results.values().filter(|c| c.fingerprint == of.fingerprint).count();
        results.values().map(size).any(|size| size + uncompared > self.voters.len() / 2)
    }

    /// Describes which voters differ from this member, and in which parts of the state.
    pub fn difference(&self) -> Option<String> {
        let differing = self.results().into_iter().filter(|(_, c)| !c.parts.is_empty());
        let describe = |(id, compared): (u64, &Compared)| {
            let parts: Vec<_> = compared.parts.iter().map(|part| part.name()).collect();
            format!("{id:x} ({})", parts.join(", "))
        };
        let list: Vec<_> = differing.map(describe).collect();
        (!list.is_empty()).then(|| format!("its data differs from that of {}", list.join(" and ")))
    }
}

/// The latest result of one comparison method, either digests or HashKV.
#[derive(Debug, Default)]
struct Finding {
    verdict: Verdict,
    difference: Option<String>,
    keys_differ: bool,
    refutations: u32,
}

/// Accumulates the comparison results since the member started, and decides whether the member's
/// data can be trusted.
#[derive(Debug, Default)]
pub struct Judge {
    digest: Finding,
    hash: Finding,
    /// Why this member's keys may be wrong. Only a majority with the same keys clears the reason, and
    /// a round without responses does not.
    doubt: Option<String>,
    /// Set when a majority agrees on other keys. Cleared together with `doubt`.
    is_outvoted: bool,
    /// See [`Round::may_be_in_minority`].
    may_be_in_minority: bool,
    /// Set when an independent voter has other users than this member's unverified snapshot.
    has_copied_other_users: bool,
    /// Set if this member's data was an unverified snapshot in the last round.
    copied: Option<Copied>,
    rounds_as_copy: u32,
    awaits_witness: bool,
    /// Whether a voter has responded without a digest. Only then can matching HashKV results
    /// confirm the data in place of digests.
    lacks_digests: bool,
}

impl Judge {
    /// Creates the comparison state of a starting member. `was_outvoted` is true if a majority of
    /// the voters had different data before the restart.
    pub fn new(was_outvoted: bool) -> Self {
        let why = "a majority of the voters agreed on other data before its start";
        Self {
            is_outvoted: was_outvoted,
            doubt: was_outvoted.then(|| why.into()),
            ..Self::default()
        }
    }

    /// Whether the most recent majority of agreeing voters had other keys than this member. Only then
    /// does the member refuse clients.
    pub fn is_outvoted(&self) -> bool {
        self.is_outvoted
    }

    /// Updates the verdict with the result of a comparison round.
    pub fn take(&mut self, method: Method, round: &Round) {
        if self.is_new_copy(round.copied.as_ref()) {
            *self =
                Self { doubt: self.doubt.take(), is_outvoted: self.is_outvoted, ..Self::default() };
        }
        self.copied.clone_from(&round.copied);
        if method == Method::Digest {
            self.rounds_as_copy = self.rounds_as_copy.saturating_add(1);
            self.lacks_digests = round.answers.values().any(|answer| answer.compared.is_empty());
            self.awaits_witness = round.answers.keys().any(|id| round.is_independent(*id));
            self.may_be_in_minority = round.may_be_in_minority();
            let has_other_users = |(id, compared): (u64, &Compared)| {
                compared.parts.contains(&Part::Users) && round.is_independent(id)
            };
            self.has_copied_other_users |= round.results().into_iter().any(has_other_users);
            self.has_copied_other_users &= round.copied.is_some() && !round.clears_copy();
        }
        let verdict = round.verdict();
        let last = if method == Method::Digest { &mut self.digest } else { &mut self.hash };
        let refutations =
            if verdict == Verdict::Refuted { last.refutations.saturating_add(1) } else { 0 };
        // Keep a HashKV mismatch if the next HashKV round is inconclusive. Digests do not cover old
        // versions of keys, so matching digests must not clear the mismatch.
        if method == Method::Digest
            || verdict != Verdict::Unknown
            || last.verdict < Verdict::Disputed
        {
            let keys_differ = round.differing_in(Part::Keys).is_some();
            *last = Finding { verdict, difference: round.difference(), keys_differ, refutations };
        }
        match self.verdict() {
            Verdict::Confirmed if verdict == Verdict::Confirmed => {
                self.is_outvoted = false;
                self.doubt = None;
            }
            Verdict::Unknown | Verdict::Confirmed => {}
            verdict => {
                self.is_outvoted |= verdict >= Verdict::Outvoted;
                self.doubt = self.describe(verdict);
            }
        }
    }

    /// Returns the snapshot that `round` has verified, if any. Call it after [`Judge::take`].
    pub fn verified_copy<'a>(&self, round: &'a Round) -> Option<&'a Copied> {
        // HashKV does not cover users.
        round.copied.as_ref().filter(|_| round.clears_copy() && !self.has_copied_other_users)
    }

    /// Whether this member has received a snapshot since the last comparison round.
    pub fn is_new_copy(&self, copied: Option<&Copied>) -> bool {
        copied.is_some() && copied != self.copied.as_ref()
    }

    /// Returns the combined verdict of the digest and HashKV comparisons.
    pub fn verdict(&self) -> Verdict {
        match self.digest.verdict {
            // HashKV also covers the voters that have no digest, so its verdict settles the
            // dispute.
            Verdict::Disputed if self.hash.difference.is_some() => self.hash.verdict,
            verdict if self.hash.verdict == Verdict::Confirmed && !self.lacks_digests => verdict,
            verdict => verdict.max(self.hash.verdict),
        }
    }

    fn describe(&self, verdict: Verdict) -> Option<String> {
        let is_by_hash = self.hash.keys_differ && !self.digest.keys_differ;
        let difference = if is_by_hash { &self.hash } else { &self.digest }.difference.as_ref()?;
        let meaning = match verdict {
            Verdict::Confirmed => "a majority of the voters have this member's keys",
            Verdict::Unknown => "too few voters could be compared",
            Verdict::Disputed => "no data has a majority of the voters",
            Verdict::Outvoted => "a majority of the voters agree on other data",
            Verdict::Refuted => "all other voters agree on other data",
        };
        Some(format!("{difference}; {meaning}"))
    }

    /// Describes how this member differs from the voters. The text contains no key names.
    pub fn difference(&self) -> Option<String> {
        self.doubt.clone().or_else(|| self.describe(self.verdict()))
    }

    /// Returns the reason why the comparison is inconclusive, if it is.
    pub fn uncompared(&self) -> Option<&'static str> {
        (self.verdict() == Verdict::Unknown).then_some(match self.copied {
            Some(_) => "its data is a copy, and no voter but its sender could be compared",
            None => "too few voters could be compared",
        })
    }

    /// Whether [`Judge::difference`] includes keys.
    pub fn keys_differ(&self) -> bool {
        self.is_in_doubt() || self.digest.keys_differ || self.hash.keys_differ
    }

    /// Whether a voter has had other keys, and no majority has confirmed this member's keys since.
    pub fn is_in_doubt(&self) -> bool {
        self.doubt.is_some()
    }

    /// Whether a majority of the voters have this member's keys, and no majority can have other
    /// users or leases. Only then does the member add checksums to its data, or upload a base
    /// snapshot to the backup archive while members differ.
    pub fn has_majority(&self) -> bool {
        self.verdict() == Verdict::Confirmed && !self.is_in_doubt() && !self.may_be_in_minority
    }

    /// Returns the reason why this learner must not be promoted yet, if any. `copied` is set if the
    /// learner's data is an unverified snapshot.
    pub fn objection(&self, copied: Option<&Copied>) -> Option<String> {
        if self.is_in_doubt() || self.has_copied_other_users {
            return self
                .difference()
                .or_else(|| Some("its copy has other users than a voter".into()));
        }
        let is_waiting =
            copied.is_some() && self.awaits_witness && self.rounds_as_copy < WITNESS_ROUNDS;
        (is_waiting || self.is_new_copy(copied))
            .then(|| "waits until its copy is compared with a voter other than the sender".into())
    }

    /// Whether all other voters have agreed against this member for enough consecutive rounds that
    /// the member may discard its data.
    pub fn is_refuted(&self) -> bool {
        self.digest.refutations.max(self.hash.refutations) >= REFUTATIONS
    }
}
