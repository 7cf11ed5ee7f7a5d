//! Checks a history against etcd's guarantees. [`check`] returns statistics, or all violations. It
//! is deterministic, and takes milliseconds for a few thousand operations.
//!
//! Linearizability is judged twice.
//!
//! *Against the log* (`writes`, `reads`): the log gives the order of all writes, so no search is
//! needed. A model replays the log. An acknowledged write must appear once and produce the response
//! that the client saw. A write of unknown outcome may appear at most once, and a refused write
//! must have no effect. The log order must respect real time. A read must match the model at a
//! revision that was possible during the request. This check trusts the log.
//!
//! *Without the log* (`search`): a checker after Wing, Gong and Lowe. Like Porcupine, it memoizes
//! the set of placed operations and the state hash. An operation of unknown outcome may take effect
//! at any time after it was sent, or never, and so may a lease expiry. Unlike Porcupine, the search
//! uses the revisions in response headers. These fix the position of each acknowledged operation,
//! so only operations of unknown outcome need a search. Porcupine would need the state partitioned
//! by key, which multi-key transactions prevent. This check also works if the log is missing or was
//! rewritten.
//!
//! The rules are in `writes`, `reads`, `refusal`, `watch`, `lease`, `member` and `search`.
//! `evidence` bounds the applied position over time. `sightings` and `outlook` prune the search.

mod evidence;
mod lease;
mod member;
mod outlook;
mod reads;
mod refusal;
mod search;
mod show;
mod sightings;
#[cfg(test)]
mod tests;
mod values;
mod watch;
mod writes;

use std::fmt;

use crate::history::{History, Outcome};
use crate::model::replay::Replay;
use evidence::Evidence;

macro_rules! rules {
    ($($name:ident $what:literal)*) => {
        /// A guarantee that a history must satisfy.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Rule {
            $(#[doc = $what] $name,)*
        }

        impl Rule {
            /// All rules.
            pub const ALL: &'static [Rule] = &[$(Rule::$name,)*];

            /// The rule in a few words.
            pub const fn what(self) -> &'static str {
                match self { $(Rule::$name => $what,)* }
            }
        }
    };
}

rules! {
    Log "the log can be read, and its indexes and terms never fall"
    Lost "what was acknowledged stands in the log"
    Answer "a write is answered as the log says"
    Twice "a write stands in the log once, if it was acknowledged; at most once, if its fate is unknown; never, if it was refused"
    RealTime "what ended before something else was sent comes before it in the log"
    TooSoon "nothing is acknowledged before it is applied, or applied before it is asked"
    Read "a read shows the keys as they were at its revision"
    StaleRead "a linearizable read shows all that was known before it was sent"
    FutureRead "a read shows nothing that comes later"
    Compaction "what is compacted is gone for good, and nothing else is"
    Refusal "a refusal has its reason"
    RevisionFell "a member's revision never falls, nor does what it is compacted to"
    Keys "a member at rest holds the keys of the log, and none of a lease that ended"
    Hash "HashKV of the same revision is the same everywhere, before a restart and after, and that of the log's keys"
    LeaseEarly "a lease does not end before its time"
    LeaseLate "a lease ends, once nobody renews it"
    LeaseAlive "a lease is renewed and shown only while it lives, with its keys"
    WatchCreated "a watch begins with its creation and ends with its cancellation"
    WatchOrdered "events come in the order of their revisions"
    WatchUnique "no event comes twice"
    WatchReliable "no event is left out"
    WatchAtomic "the events of a revision come together"
    WatchResumable "a watch begins at the revision that was asked for, or says that it is compacted"
    WatchBookmark "after a notice of progress comes nothing that is older"
    WatchFilter "only what was asked for comes"
    WatchPrevKv "an event shows what was before its revision, if that was asked for"
    WatchEvent "an event shows what the log says"
    Linearizable "some order of the operations explains every answer"
}

/// A rule that was broken, and how.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// What happened: who, when, at which revision, and what should have been.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ({}): {}", self.rule, self.rule.what(), self.what)
    }
}

/// Statistics of a history that passed the checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Requests that were answered.
    pub answered: usize,
    /// Requests that were refused.
    pub refused: usize,
    /// Requests whose outcome their clients do not know.
    pub unknown: usize,
    /// Requests of unknown outcome that appear in the log.
    pub unknown_done: usize,
    /// Acknowledged writes found in the log.
    pub writes: usize,
    /// Reads compared with the model.
    pub reads: usize,
    /// Watches replayed.
    pub watches: usize,
    /// Watch events checked.
    pub events: usize,
    /// Leases checked.
    pub leases: usize,
    /// Hashes compared with the model's.
    pub hashes: usize,
    /// Observations of members.
    pub observations: usize,
    /// The last revision of the log.
    pub revision: i64,
    /// Steps taken by the linearizability search.
    pub steps: usize,
    /// The search gave up: too many operations of unknown outcome.
    pub undecided: bool,
}

/// Collects the violations and statistics of all checks.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub checked: Checked,
    pub violations: Vec<Violation>,
}

impl Report {
    pub fn broken(&mut self, rule: Rule, what: String) {
        self.violations.push(Violation { rule, what });
    }

    fn done(self) -> Result<Checked, Vec<Violation>> {
        if self.violations.is_empty() { Ok(self.checked) } else { Err(self.violations) }
    }
}

/// Checks a history against all rules. If the history has no log, skips the rules that need the
/// log.
pub fn check(history: &History) -> Result<Checked, Vec<Violation>> {
    let mut report = Report::default();
    count(history, &mut report.checked);
    if history.log.is_empty() && history.base.is_none() {
        member::hashes_agree(history, None, &mut report);
    } else {
        against_log(history, &mut report);
    }
    member::monotone(history, &mut report);
    // The search begins at an empty store.
    if history.base.is_none() {
        search::check(history, &mut report);
    }
    report.done()
}

/// Judges only the watches of a history, against its log.
pub fn check_watches(history: &History) -> Result<Checked, Vec<Violation>> {
    let mut report = Report::default();
    watch::check(history, &Replay::of(history), &mut report);
    report.done()
}

/// Judges a history by the search alone, without its log.
pub fn check_without_log(history: &History) -> Result<Checked, Vec<Violation>> {
    let mut report = Report::default();
    count(history, &mut report.checked);
    search::check(history, &mut report);
    report.done()
}

fn against_log(history: &History, report: &mut Report) {
    let replay = Replay::of(history);
    for damage in &replay.damage {
        report.broken(Rule::Log, damage.clone());
    }
    report.checked.revision = replay.model.revision();
    let mut evidence = Evidence::new(history, &replay);
    writes::check(history, &replay, &mut evidence, report);
    reads::check(history, &replay, &evidence, report);
    refusal::check(history, &replay, &evidence, report);
    watch::check(history, &replay, report);
    lease::check(history, &replay, &evidence, report);
    member::check(history, &replay, report);
    member::hashes_agree(history, Some(&replay), report);
}

fn count(history: &History, checked: &mut Checked) {
    for op in &history.operations {
        match op.outcome {
            Outcome::Ok(_) => checked.answered += 1,
            Outcome::Refused(_) => checked.refused += 1,
            Outcome::Unknown => checked.unknown += 1,
        }
    }
    checked.observations = history.observations.len();
}
