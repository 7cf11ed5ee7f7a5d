//! What the trial restores of a timeline have found out about its bases. Not here: finding it out (`trial`).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Base, Trial};

/// The state of a timeline's bases. Each trial takes it from the one before, and stores all of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// The newest base that has passed. The next trial begins there.
    pub good: Option<Base>,
    /// Whether a replay from an earlier base has reached it. Otherwise it was only readable.
    pub is_compared: bool,
    /// The bases whose state differs from the replay.
    pub(crate) suspect: BTreeSet<Base>,
    /// The members whose last tried base is suspect.
    pub(crate) suspect_members: BTreeSet<u64>,
    /// The bases that cannot be read.
    pub(crate) damaged: BTreeSet<Base>,
    /// The newest base that has overruled the replay: a second member has confirmed it, or the operator.
    pub(crate) accepted: Option<Base>,
    /// The bases whose objects have vanished or were altered. Each trial checks them again.
    pub(crate) lost: BTreeSet<Base>,
    /// The parts of the retention that cannot be restored. Each trial checks them again.
    pub(crate) holes: Vec<Hole>,
    /// The same for the timeline's ancestors, while the retention reaches into them.
    pub(crate) ancestor_holes: Vec<String>,
}

/// Moments that cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hole {
    /// The first base after them.
    pub to: Base,
    /// Which they are, and the cause.
    pub why: String,
}

impl Findings {
    /// The findings after these trials, which are oldest first.
    pub fn of(trials: &[Trial]) -> Self {
        trials.iter().rev().find_map(|trial| trial.findings.clone()).unwrap_or_else(|| {
            // After a failure, a release without findings compared the next base only with itself.
            let passed = trials.iter().take_while(|trial| trial.failure.is_none()).last();
            Self { good: passed.map(|trial| trial.base), ..Self::default() }
        })
    }

    /// Which moments of the retention cannot be restored, and why.
    pub fn all_holes(&self) -> Vec<&String> {
        self.ancestor_holes.iter().chain(self.holes.iter().map(|hole| &hole.why)).collect()
    }

    /// The newest suspect base, if no later one has passed. Either it or the replay is wrong.
    pub fn disputed(&self) -> Option<Base> {
        self.suspect.last().copied().filter(|base| Some(*base) > self.good)
    }

    /// Whether a base differs from the replay, or is not tried yet and likely to differ.
    pub fn is_suspect(&self, base: &Base) -> bool {
        let is_likely = self.disputed().is_some() || self.suspect_members.contains(&base.member);
        self.suspect.contains(base) || Some(*base) > self.good && is_likely
    }

    /// Whether a base is neither suspect nor known to be damaged.
    pub fn is_usable(&self, base: &Base) -> bool {
        !self.is_suspect(base) && !self.damaged.contains(base) && !self.lost.contains(base)
    }

    /// Returns whether the suspicion is new.
    pub(crate) fn add_suspect(&mut self, base: Base) -> bool {
        self.suspect_members.insert(base.member);
        self.suspect.insert(base)
    }

    pub(crate) fn pass(&mut self, base: Base, is_compared: bool) {
        self.is_compared = is_compared || self.is_compared && self.good == Some(base);
        self.good = Some(base);
        self.suspect.remove(&base);
        self.damaged.remove(&base);
        self.lost.remove(&base);
        if is_compared || self.accepted == Some(base) {
            self.suspect_members.remove(&base.member);
        }
    }

    pub(crate) fn accept(&mut self, base: Base) {
        self.accepted = Some(base);
        self.pass(base, false);
    }

    /// Forgets the bases that are pruned. A dispute does not end that way.
    pub(crate) fn retain(&mut self, bases: &[Base]) {
        let disputed = self.disputed();
        self.suspect.retain(|base| bases.contains(base) || Some(*base) == disputed);
        self.damaged.retain(|base| bases.contains(base));
    }
}
