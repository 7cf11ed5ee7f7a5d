//! Decides from the comparison with the voters whether this member serves clients, may be promoted,
//! or must replace its data.
//!
//! The verdict depends on the keys alone. Other differences are reported, and matter only where they
//! could spread: in a promotion and in a backup.
//!
//! Not here: the verdict of a single round, and the terms *copy* and *witness* (`round`).

use super::{Compared, Copied, Part, Round, Verdict};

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

/// The latest result of one comparison method, either digests or HashKV.
#[derive(Debug, Default)]
struct Finding {
    verdict: Verdict,
    difference: Option<String>,
    keys_differ: bool,
    refutations: u32,
}

impl Finding {
    /// Replaces the finding with that of `round`, which has this `verdict`.
    fn update(&mut self, round: &Round, verdict: Verdict) {
        let is_refuted = verdict == Verdict::Refuted;
        *self = Self {
            verdict,
            difference: round.difference(),
            keys_differ: round.differing_in(Part::Keys).is_some(),
            refutations: if is_refuted { self.refutations.saturating_add(1) } else { 0 },
        };
    }
}

/// What the digests have shown about data that came from a snapshot and has not been verified yet.
#[derive(Debug)]
struct UnverifiedCopy {
    origin: Copied,
    /// The number of rounds since the snapshot arrived.
    rounds: u32,
    /// Whether an independent voter has responded in the last round.
    has_witness: bool,
    /// Set when an independent voter has other users, until a round verifies the copy.
    has_other_users: bool,
}

impl UnverifiedCopy {
    fn new(origin: Copied) -> Self {
        Self { origin, rounds: 0, has_witness: false, has_other_users: false }
    }

    /// Records a round of digests.
    fn update(&mut self, round: &Round) {
        self.rounds = self.rounds.saturating_add(1);
        self.has_witness = round.answers.keys().any(|id| round.is_independent(*id));
        let has_other_users = |(id, compared): (u64, &Compared)| {
            compared.parts.contains(&Part::Users) && round.is_independent(id)
        };
        self.has_other_users |= round.results().into_iter().any(has_other_users);
        self.has_other_users &= !round.clears_copy();
    }

    /// Whether a promotion must wait for the comparison with an independent voter.
    fn awaits_witness(&self) -> bool {
        self.has_witness && self.rounds < WITNESS_ROUNDS
    }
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
    /// Set if this member's data was an unverified snapshot in the last round.
    copy: Option<UnverifiedCopy>,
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
        self.track_copy(round.copied.as_ref());
        let verdict = round.verdict();
        match method {
            Method::Digest => {
                self.digest.update(round, verdict);
                self.lacks_digests =
                    round.answers.values().any(|answer| answer.compared.is_empty());
                self.may_be_in_minority = round.may_be_in_minority();
                if let Some(copy) = &mut self.copy {
                    copy.update(round);
                }
            }
            // Keep a HashKV mismatch if the next HashKV round is inconclusive. Digests do not cover old
            // versions of keys, so matching digests must not clear the mismatch.
            Method::HashKv
                if verdict == Verdict::Unknown && self.hash.verdict >= Verdict::Disputed => {}
            Method::HashKv => self.hash.update(round, verdict),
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

    /// Records where the data of a round came from. A new snapshot voids all findings, but only a
    /// majority clears a doubt.
    fn track_copy(&mut self, copied: Option<&Copied>) {
        if self.is_new_copy(copied) {
            *self = Self {
                copy: copied.cloned().map(UnverifiedCopy::new),
                doubt: self.doubt.take(),
                is_outvoted: self.is_outvoted,
                ..Self::default()
            };
        } else if copied.is_none() {
            self.copy = None;
        }
    }

    fn has_copied_other_users(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.has_other_users)
    }

    /// Returns the snapshot that `round` has verified, if any. Call it after [`Judge::take`].
    pub fn verified_copy<'a>(&self, round: &'a Round) -> Option<&'a Copied> {
        // HashKV does not cover users.
        round.copied.as_ref().filter(|_| round.clears_copy() && !self.has_copied_other_users())
    }

    /// Whether this member has received a snapshot since the last comparison round.
    pub fn is_new_copy(&self, copied: Option<&Copied>) -> bool {
        copied.is_some() && copied != self.copy.as_ref().map(|copy| &copy.origin)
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
        (self.verdict() == Verdict::Unknown).then_some(match self.copy {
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
        if self.is_in_doubt() || self.has_copied_other_users() {
            return self
                .difference()
                .or_else(|| Some("its copy has other users than a voter".into()));
        }
        let is_waiting =
            copied.is_some() && self.copy.as_ref().is_some_and(UnverifiedCopy::awaits_witness);
        (is_waiting || self.is_new_copy(copied))
            .then(|| "waits until its copy is compared with a voter other than the sender".into())
    }

    /// Whether all other voters have agreed against this member for enough consecutive rounds that
    /// the member may discard its data.
    pub fn is_refuted(&self) -> bool {
        self.digest.refutations.max(self.hash.refutations) >= REFUTATIONS
    }
}
