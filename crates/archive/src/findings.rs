//! The accumulated results of a timeline's trial restores: which base snapshots are good, suspect
//! or damaged.
//!
//! Each trial restore stores these results. Restores, retention and the next trial restore all
//! start from them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{Base, Trial};

/// The verification state of a timeline's base snapshots. Each trial restore starts from the
/// findings of the previous trial, and stores a complete updated copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// The newest base that has passed a trial restore. The next trial starts from this base.
    pub good: Option<Base>,
    /// Whether `good` matched a log replay from an earlier base. If false, `good` is only known to
    /// be readable.
    pub is_compared: bool,
    /// The bases whose state differs from the result of replaying the log.
    pub(crate) suspect: BTreeSet<Base>,
    /// The IDs of the members whose most recently checked base is suspect.
    pub(crate) suspect_members: BTreeSet<u64>,
    /// The bases that cannot be read.
    pub(crate) damaged: BTreeSet<Base>,
    /// The newest base that was accepted although it differs from the log replay, because a second
    /// member or the operator confirmed it.
    pub(crate) accepted: Option<Base>,
    /// The bases whose objects have vanished or were altered. Each trial checks them again.
    pub(crate) lost: BTreeSet<Base>,
    /// The parts of the retention period that cannot be restored. Each trial checks them again.
    pub(crate) holes: Vec<Hole>,
    /// Descriptions of the unrestorable parts of ancestor timelines that are still within the
    /// retention period.
    pub(crate) ancestor_holes: Vec<String>,
}

/// A span of history that cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hole {
    /// The first base after the unrestorable span.
    pub to: Base,
    /// A message that names the span and the cause.
    pub why: String,
}

impl Findings {
    /// Returns the latest findings of `trials`, which must be sorted oldest first.
    pub fn of(trials: &[Trial]) -> Self {
        trials.iter().rev().find_map(|trial| trial.findings.clone()).unwrap_or_else(|| {
            // Older releases stored no findings. After a failed trial they compared the next base
            // only with itself, so trust only the trials before the first failure.
            let passed = trials.iter().take_while(|trial| trial.failure.is_none()).last();
            Self { good: passed.map(|trial| trial.base), ..Self::default() }
        })
    }

    /// Returns a message for each span of the retention period that cannot be restored.
    pub fn all_holes(&self) -> Vec<&String> {
        self.ancestor_holes.iter().chain(self.holes.iter().map(|hole| &hole.why)).collect()
    }

    /// Returns the newest suspect base, unless a later base has passed a trial restore. Either the
    /// returned base or the log replay is wrong.
    pub fn disputed(&self) -> Option<Base> {
        self.suspect.last().copied().filter(|base| Some(*base) > self.good)
    }

    /// Returns whether `base` differs from the log replay, or is not yet checked and likely to
    /// differ.
    pub fn is_suspect(&self, base: &Base) -> bool {
        let is_likely = self.disputed().is_some() || self.suspect_members.contains(&base.member);
        self.suspect.contains(base) || Some(*base) > self.good && is_likely
    }

    /// Whether a restore can start from the snapshot `base`: it is not suspected to differ from the
    /// log replay, and is not known to be damaged or lost.
    pub fn is_usable(&self, base: &Base) -> bool {
        !self.is_suspect(base) && !self.damaged.contains(base) && !self.lost.contains(base)
    }

    /// Marks `base` and its member as suspect. Returns false if `base` was already suspect.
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

    /// Forgets the suspect and damaged bases that have been pruned, and so are not in `bases`. The
    /// disputed base is kept, because pruning does not resolve its mismatch.
    pub(crate) fn retain(&mut self, bases: &[Base]) {
        let disputed = self.disputed();
        self.suspect.retain(|base| bases.contains(base) || Some(*base) == disputed);
        self.damaged.retain(|base| bases.contains(base));
    }
}
