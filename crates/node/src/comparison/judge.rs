//! What follows for a member from the voters' answers: whether it serves, may vote, or replaces its data. Not here: how
//! the answers come about (`super`).

use std::collections::BTreeMap;

use etch_disk::mutant;

use super::{Answer, Compared, Copied, Part};

/// Rounds in a row in which all other voters must agree against a member before it replaces its data. They also give the
/// others the time to name their keys.
const REFUTATIONS: u32 = 3;
/// Rounds for which a copy waits for a witness that answers, but cannot be compared.
const WITNESS_ROUNDS: u32 = 30;

/// What was compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// The digests.
    Digest,
    /// etcd's hash of the keys and their history.
    HashKv,
}

/// The result of a round. Later variants take precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// No voter differs, but too few were compared.
    #[default]
    Unknown,
    /// A majority of the voters have this member's data.
    Confirmed,
    /// A voter differs, and no data has a majority.
    Disputed,
    /// A majority agree on other data.
    Outvoted,
    /// That majority is all other voters.
    Refuted,
}

/// One question to the voters.
#[derive(Clone, Debug, Default)]
pub struct Round {
    /// This member.
    pub us: u64,
    /// All voters.
    pub voters: Vec<u64>,
    /// This member's mark before it asked.
    pub copied: Option<Copied>,
    /// The answers of other voters.
    pub answers: BTreeMap<u64, Answer>,
}

impl Compared {
    fn is_equal(&self) -> bool {
        self.parts.iter().all(|part| *part == Part::Members)
    }
}

impl Round {
    /// The results at the index that most voters have. Those before a snapshot say nothing about it.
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
        mutant!(CopyIsWitness, return true);
        self.answers.get(&id).is_some_and(|answer| answer.copied.is_none() && !answer.is_outvoted)
    }

    /// Whether this voter is a witness, and our data has not come from it, directly or through another copy.
    fn is_independent(&self, id: u64) -> bool {
        mutant!(SenderConfirmsCopy, return true);
        let senders = self.copied.iter().flat_map(|copied| &copied.senders);
        let earlier = senders.filter_map(|sender| self.answers.get(sender)?.copied.as_ref());
        self.is_witness(id) && !self.copied.iter().chain(earlier).any(|c| c.may_be_from(id))
    }

    /// If all voters have the same data, no further evidence exists. That is how a cluster of one grows.
    fn is_unanimous(&self) -> bool {
        let equal = self.results().values().filter(|compared| compared.is_equal()).count();
        !self.voters.is_empty() && equal == self.others()
    }

    /// Whether this member's data, if it is a copy, counts from now on.
    pub fn clears_copy(&self) -> bool {
        self.is_unanimous()
            || self.results().iter().any(|(id, c)| c.is_equal() && self.is_independent(*id))
    }

    /// A voter with the data of the largest group of witnesses that differ, and the size of that group.
    pub fn opposition(&self) -> Option<(u64, usize)> {
        let mut differing = self.results();
        differing.retain(|id, compared| !compared.is_equal() && self.is_witness(*id));
        let size =
            |of: &Compared| differing.values().filter(|c| c.fingerprint == of.fingerprint).count();
        differing.iter().map(|(id, compared)| (*id, size(compared))).max_by_key(|(_, size)| *size)
    }

    /// Counts the witnesses.
    pub fn verdict(&self) -> Verdict {
        let (results, half) = (self.results(), self.voters.len() / 2);
        let differs = results.iter().any(|(id, c)| !c.is_equal() && !self.answers[id].is_outvoted);
        let is_voter = self.voters.contains(&self.us);
        let own = usize::from(is_voter && (self.copied.is_none() || self.clears_copy()));
        let equal = results.iter().filter(|(id, c)| c.is_equal() && self.is_witness(**id)).count();
        let against = self.opposition().map_or(0, |(_, size)| size);
        if self.is_unanimous() || own + equal > half {
            Verdict::Confirmed
        } else if against > half {
            mutant!(MajorityReplaces, return Verdict::Refuted);
            if against == self.others() { Verdict::Refuted } else { Verdict::Outvoted }
        } else if differs {
            Verdict::Disputed
        } else if !is_voter && self.clears_copy() {
            // One witness is enough for a learner, which spares the others their HashKV.
            Verdict::Confirmed
        } else {
            mutant!(SilencePasses, return Verdict::Confirmed);
            Verdict::Unknown
        }
    }

    /// Which voters differ in what.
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

/// The last result of one method.
#[derive(Debug, Default)]
struct Finding {
    verdict: Verdict,
    difference: Option<String>,
    refutations: u32,
}

/// What a member knows about its data since its start.
#[derive(Debug, Default)]
pub struct Judge {
    digest: Finding,
    hash: Finding,
    /// A majority has had this data. The member then goes on serving in a dispute: otherwise one wrong member would stop
    /// the last intact one.
    was_confirmed: bool,
    /// Why it serves no data. Silence does not end this.
    withheld: Option<String>,
    /// A majority has had other data. Only a majority for this data ends that.
    is_outvoted: bool,
    /// The mark as of the last round.
    copied: Option<Copied>,
    rounds_as_copy: u32,
    awaits_witness: bool,
    /// A voter has answered without a digest. Only then do equal hashes stand in for digests.
    lacks_digests: bool,
}

impl Judge {
    /// That of a member which starts.
    pub fn new(was_outvoted: bool) -> Self {
        let why = "a majority of the voters agreed on other data before its start";
        Self {
            is_outvoted: was_outvoted,
            withheld: was_outvoted.then(|| why.into()),
            ..Self::default()
        }
    }

    /// Whether the last majority that it has met had other data.
    pub fn is_outvoted(&self) -> bool {
        self.is_outvoted
    }

    /// Takes the result of a round.
    pub fn take(&mut self, method: Method, round: &Round) {
        if self.is_new_copy(round.copied.as_ref()) {
            *self = Self {
                withheld: self.withheld.take(),
                is_outvoted: self.is_outvoted,
                ..Self::default()
            };
        }
        self.copied.clone_from(&round.copied);
        if method == Method::Digest {
            self.rounds_as_copy = self.rounds_as_copy.saturating_add(1);
            self.lacks_digests = round.answers.values().any(|answer| answer.compared.is_empty());
            self.awaits_witness = round.answers.keys().any(|id| round.is_independent(*id));
        }
        let verdict = round.verdict();
        let last = if method == Method::Digest { &mut self.digest } else { &mut self.hash };
        let refutations =
            if verdict == Verdict::Refuted { last.refutations.saturating_add(1) } else { 0 };
        // Digests do not cover old versions, so they must not overrule a hash that could not be repeated.
        if method == Method::Digest
            || verdict != Verdict::Unknown
            || last.verdict < Verdict::Disputed
        {
            *last = Finding { verdict, difference: round.difference(), refutations };
        }
        match self.verdict() {
            Verdict::Confirmed if verdict == Verdict::Confirmed => {
                (self.was_confirmed, self.is_outvoted, self.withheld) = (true, false, None);
            }
            Verdict::Unknown | Verdict::Confirmed => {}
            Verdict::Disputed if self.was_confirmed => {}
            verdict => {
                mutant!(
                    DisputedDataServed,
                    if verdict == Verdict::Disputed {
                        return;
                    }
                );
                self.is_outvoted |= verdict >= Verdict::Outvoted;
                (self.was_confirmed, self.withheld) = (false, self.describe(verdict));
            }
        }
    }

    /// Whether a snapshot has come since the last round.
    pub fn is_new_copy(&self, copied: Option<&Copied>) -> bool {
        copied.is_some() && copied != self.copied.as_ref()
    }

    /// The result of both methods.
    pub fn verdict(&self) -> Verdict {
        match self.digest.verdict {
            // Members without a digest have settled it.
            Verdict::Disputed if self.hash.difference.is_some() => self.hash.verdict,
            verdict if self.hash.verdict == Verdict::Confirmed && !self.lacks_digests => verdict,
            verdict => verdict.max(self.hash.verdict),
        }
    }

    fn describe(&self, verdict: Verdict) -> Option<String> {
        let difference = self.digest.difference.as_ref().or(self.hash.difference.as_ref())?;
        let meaning = match verdict {
            Verdict::Confirmed => {
                "a majority of the voters have this member's keys, leases and users"
            }
            Verdict::Unknown | Verdict::Disputed => "no data has a majority of the voters",
            Verdict::Outvoted => "a majority of the voters agree on other data",
            Verdict::Refuted => "all other voters agree on other data",
        };
        Some(format!("{difference}; {meaning}"))
    }

    /// The difference to report. It names no key.
    pub fn difference(&self) -> Option<String> {
        self.withheld.clone().or_else(|| self.describe(self.verdict()))
    }

    /// Why there is no result.
    pub fn uncompared(&self) -> Option<&'static str> {
        (self.verdict() == Verdict::Unknown).then_some(match self.copied {
            Some(_) => "its data is a copy, and no voter but its sender could be compared",
            None => "too few voters could be compared",
        })
    }

    /// Why the member must serve no data.
    pub fn withheld(&self) -> Option<&str> {
        self.withheld.as_deref()
    }

    /// Why a learner with this mark must not get its vote yet.
    pub fn objection(&self, copied: Option<&Copied>) -> Option<String> {
        mutant!(CopyVotesUncompared, return None);
        if self.withheld.is_some() || self.verdict() >= Verdict::Disputed {
            return self.difference();
        }
        let is_waiting =
            copied.is_some() && self.awaits_witness && self.rounds_as_copy < WITNESS_ROUNDS;
        (is_waiting || self.is_new_copy(copied))
            .then(|| "waits until its copy is compared with a voter other than the sender".into())
    }

    /// Whether the member may discard its data.
    pub fn is_refuted(&self) -> bool {
        self.digest.refutations.max(self.hash.refutations) >= REFUTATIONS
    }
}
