//! The main loop of a process with `--auto-join` or `--observer`. The loop runs the member, and
//! joins the cluster as a new member if the data is missing or damaged or the member was removed.
//!
//! The loop decides when the member starts, when it asks for its promotion, when its data is
//! replaced, and which other members are removed.
//!
//! ```text
//! empty --cluster init--> voter <--promotion-- learner <--MemberAdd-- joining
//!   |                       |                                           ^  ^
//!   |                       +--> damaged, removed --old id is removed,--+  |
//!   |                                               data is set aside      |
//!   +--------------------------a listed member has a cluster---------------+
//! ```
//!
//! The loop keeps no journal. Each round begins with the status pages of the listed peers and a
//! linearizable member list, so a crash at any step leads to the same next step. The loop changes
//! the membership as any client would, with etcd's calls on the other members' client ports.

use std::collections::BTreeMap;

use crate::absence::{Absence, Repair};
use crate::{CallError, Ended, Machine, MemberStatus, ReasonKind, Report, State, Survey};

/// The pause between two rounds of the main loop after a state change. While nothing changes, the
/// pause doubles up to `POLL_MAX_MS`.
pub(crate) const POLL_MIN_MS: u64 = 100;
const POLL_MAX_MS: u64 = 1000;
/// The pause after a refused login. Each attempt costs the cluster a password hash, and counts
/// against the cluster's login throttle.
const DENIED_POLL_MS: u64 = 5000;
/// The initial backoff between two repairs of one process, so that a failing disk does not copy the
/// database all the time. The backoff doubles with each repair.
const REPAIR_BACKOFF_MIN_MS: u64 = 10_000;
/// The longest backoff between two repairs of one process.
const REPAIR_BACKOFF_MAX_MS: u64 = 3_600_000;
/// How long a removed member waits before it rejoins, so that the operator can stop the process.
const REJOIN_DELAY_MS: u64 = 60_000;
/// How long a removed observer waits before it rejoins. The operator may need its learner slot for
/// another learner.
const OBSERVER_REJOIN_DELAY_MS: u64 = 600_000;
/// How long an unlisted voter or a learner must be unreachable before it may be removed. This is
/// longer than a reboot takes.
const SILENCE_TIMEOUT_MS: u64 = 300_000;

/// Runs the membership loop until a fatal error occurs, and returns that error. To stop the
/// loop, drop the future.
pub async fn run(machine: &impl Machine) -> anyhow::Error {
    let mut agent = Agent {
        machine,
        phase: Phase::Stopped,
        last: Report::default(),
        poll_ms: POLL_MIN_MS,
        silent: Timers::default(),
        unlisted: Timers::default(),
        stored: None,
        has_own_url: false,
        had_quorum: false,
        has_taken_part: false,
        last_repair: None,
        repair: None,
        is_new_cluster: false,
        is_recovering: false,
    };
    let Err(why) = agent.main_loop().await;
    why
}

/// Whether the process runs its member, or may start it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// No member runs, and the data directory has not been checked since the last stop.
    Stopped,
    /// No member runs, and the member may be started once.
    Admitted,
    /// The member was started. It may have ended, but has not been stopped yet.
    Started,
}

/// The in-memory state of the membership loop. None of this state is needed after a crash.
pub(crate) struct Agent<'a, M> {
    pub machine: &'a M,
    pub phase: Phase,
    last: Report,
    /// The pause before the next round.
    pub poll_ms: u64,
    /// Since when each candidate for removal has been unreachable.
    silent: Timers,
    /// Since when each unlisted member has been missing from all auto-join lists.
    pub unlisted: Timers,
    /// The status of the member in the data directory. Set only while that member is not running.
    pub stored: Option<MemberStatus>,
    /// Whether the member table has had this process's peer URL at some time since the member
    /// started.
    pub has_own_url: bool,
    /// Whether the member was a voter and had a leader in the last round of the membership loop.
    pub had_quorum: bool,
    /// Whether this process has joined a cluster, or has been in touch with a leader, since it
    /// started.
    pub has_taken_part: bool,
    /// When the last repair was allowed to begin, and the backoff after it.
    last_repair: Option<(u64, u64)>,
    /// Set while the running member is damaged.
    pub repair: Option<Repair>,
    /// Whether this process has created the cluster, and fewer than a majority of the listed
    /// members are voters yet.
    pub is_new_cluster: bool,
    pub is_recovering: bool,
}

impl<M: Machine> Agent<'_, M> {
    async fn main_loop(&mut self) -> anyhow::Result<!> {
        let is_empty = self.machine.is_empty();
        let mut start =
            if is_empty { self.join(Absence::Empty).await? } else { self.admit().await };
        loop {
            let ended = self.serve(start).await;
            let now = self.machine.now_ms();
            let absence = match (ended, self.repair.take()) {
                (Ended::Failed(why), _) => anyhow::bail!(why),
                (Ended::Displaced, _) => {
                    self.report(State::Starting, None, false);
                    self.stop_member().await;
                    start = self.admit().await;
                    continue;
                }
                (_, Some(Repair { why, from })) => Absence::Damaged { why, until: from },
                (Ended::Damaged(why), None) => {
                    Absence::Damaged { why, until: self.next_repair(now) }
                }
                // The process was started after the member's removal, so the operator wants it to
                // run. Rejoin without a delay.
                (Ended::Removed, None) if !self.has_taken_part => Absence::Removed { until: now },
                (Ended::Removed, None) if self.machine.settings().is_observer => {
                    Absence::Removed { until: now + OBSERVER_REJOIN_DELAY_MS }
                }
                (Ended::Removed, None) => Absence::Removed { until: now + REJOIN_DELAY_MS },
            };
            self.is_new_cluster = false;
            self.is_recovering = false;
            self.report(absence.state(), absence.explain(None), false);
            self.stop_member().await;
            self.stored = self.machine.stored().await.map(|stored| stored.member);
            let is_blank = matches!(absence, Absence::Removed { .. }) && self.machine.is_empty();
            start = self.join(if is_blank { Absence::Empty } else { absence }).await?;
        }
    }

    /// Returns the earliest time at which newly found damage may be repaired, and advances the
    /// backoff.
    pub fn next_repair(&mut self, now: u64) -> u64 {
        let recent = self.last_repair.filter(|(at, _)| now < at + 2 * REPAIR_BACKOFF_MAX_MS);
        let (at, backoff) = recent.map_or((now, REPAIR_BACKOFF_MIN_MS), |(at, backoff)| {
            (now.max(at + backoff), (backoff * 2).min(REPAIR_BACKOFF_MAX_MS))
        });
        self.last_repair = Some((at, backoff));
        at
    }

    /// Publishes the state, and sets the pause before the next round.
    pub fn report(&mut self, state: State, reason: Option<String>, is_ready: bool) {
        self.publish(Report { state, reason, is_ready, ..Report::default() });
    }

    /// Like [`Self::report`], with all fields of the report.
    pub fn publish(&mut self, report: Report) {
        let is_shown = matches!(report.state, State::Starting | State::Held | State::Removed);
        let stored = self.stored.clone().filter(|_| is_shown);
        let report = Report { is_recovering: self.is_recovering, stored, ..report };
        if report == self.last {
            self.poll_ms = (self.poll_ms * 2).clamp(POLL_MIN_MS, POLL_MAX_MS);
            return;
        }
        self.poll_ms = POLL_MIN_MS;
        self.last = report.clone();
        self.machine.report(report);
    }

    /// Publishes the state together with the reason why the process is waiting.
    pub fn report_wait(&mut self, state: State, wait: Wait) {
        let reason = Some(wait.reason);
        let reason_kind = wait.kind;
        self.publish(Report { state, reason, reason_kind, ..Report::default() });
        if wait.is_denied {
            self.poll_ms = DENIED_POLL_MS;
        }
    }

    /// Probes the listed members and this process's own peer URL.
    pub async fn survey(&self) -> Survey {
        self.survey_with(Vec::new()).await
    }

    /// Like [`Self::survey`], but also probes the URLs in `more`.
    pub async fn survey_with(&self, mut more: Vec<String>) -> Survey {
        let machine = self.machine;
        more.push(machine.settings().url.clone());
        Survey::take(machine.list(), &more, async |urls| machine.probe(urls).await).await
    }

    /// Records `silent` as the members that are unreachable now. Returns one of them that has been
    /// unreachable for at least `SILENCE_TIMEOUT_MS`.
    pub fn longest_silent(&mut self, silent: &[u64]) -> Option<u64> {
        let now = self.machine.now_ms();
        self.silent.set(silent, now);
        silent.iter().copied().find(|id| self.silent.elapsed(*id, now) >= SILENCE_TIMEOUT_MS)
    }
}

/// Maps a member ID to the time since which a condition has been true for that member.
#[derive(Default)]
pub(crate) struct Timers(BTreeMap<u64, u64>);

impl Timers {
    /// Records that the condition is now true for exactly `ids`. Their running timers continue, and
    /// all other timers are dropped.
    pub fn set(&mut self, ids: &[u64], now: u64) {
        self.0 = ids.iter().map(|id| (*id, now - self.elapsed(*id, now))).collect();
    }

    pub fn elapsed(&self, id: u64, now: u64) -> u64 {
        self.0.get(&id).map_or(0, |since| now - since)
    }
}

/// The reason why the membership loop must wait and retry in its next round.
pub(crate) struct Wait {
    pub reason: String,
    kind: ReasonKind,
    is_denied: bool,
}

impl Wait {
    /// Creates the reason for a process that is only waiting for the operator to run `cluster
    /// init`.
    pub fn for_init() -> Self {
        let kind = ReasonKind::AwaitsInit;
        Self { reason: kind.prefix().to_owned(), kind, is_denied: false }
    }

    /// Describes a failed call to the cluster as "the member cannot `what`", followed by the error.
    pub fn failed(what: &str, error: CallError) -> Self {
        let is_denied = matches!(error, CallError::Denied(_));
        let why = match error {
            CallError::TooManyLearners => "too many learners".into(),
            CallError::Denied(why) | CallError::Other(why) => why,
        };
        Self {
            reason: format!("the member cannot {what}: {why}"),
            kind: ReasonKind::Other,
            is_denied,
        }
    }
}

impl From<String> for Wait {
    fn from(reason: String) -> Self {
        Self { reason, kind: ReasonKind::Other, is_denied: false }
    }
}

impl From<&str> for Wait {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}

impl From<anyhow::Error> for Wait {
    fn from(error: anyhow::Error) -> Self {
        error.to_string().into()
    }
}
