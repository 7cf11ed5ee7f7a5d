//! Counts the answers of one round of comparisons: which voters have this member's keys, and whether
//! a majority agrees with this member or against it. Not here: what follows from several rounds (`judge`).
//!
//! A *copy* is data that came from a snapshot and has not been verified yet. A *witness* is a voter
//! whose data is neither a copy nor known to differ from the majority's.

use std::collections::BTreeMap;

use super::{Compared, ComparisonResponse, Copied, Part};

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
    pub(super) fn is_independent(&self, id: u64) -> bool {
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
    pub(super) fn may_be_in_minority(&self) -> bool {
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
