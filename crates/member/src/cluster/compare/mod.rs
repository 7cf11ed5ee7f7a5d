//! Compares this member with the voters once a second, and acts on the result: reports, refusing
//! clients, handing over the leadership. The last two need a majority that has other keys.
//!
//! The first comparison happens before the member serves. `etch_raft_node::comparison` decides what
//! follows from the digests. Other differences than those in keys are logged with their names
//! (`report`), and can block only a promotion or a base snapshot of the archive.

mod hashes;
mod pages;
mod report;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etch_config::{Config, Mode};
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::Initiator;
use etch_raft_node::comparison::{ComparisonResponse, Method, Round, Verdict, digests_to_compare};
use futures_util::future::join_all;
use tokio::time::timeout;

pub use self::hashes::SAME_TXNS_FROM;
use self::hashes::Schedule;
use self::pages::Unanswered;
pub use self::pages::{answer, objects_to_promotion};
use self::report::Reporter;
use super::{founders, observer};
use crate::Member;
use crate::clock::unix_ms;
use crate::inbox::Command;
use crate::refusal::Cause;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two comparisons by HashKV, while a voter has no digest.
const HASH_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The number of consecutive inconclusive rounds after which a warning is logged. A few are normal
/// while other members start.
const UNCOMPARED_ROUNDS: u32 = 10;

/// Signals that the member has caught up, then waits until its data has been compared with the
/// connected voters, for at most the request timeout.
pub(super) async fn before_serving(member: &Member) {
    member.comparison.caught_up.notify_one();
    let limit = Duration::from_millis(member.request_timeout_ms);
    let _ = timeout(limit, member.comparison.may_open.notified()).await;
}

/// Compares this member's data with the voters' once a second, until the member stops.
pub(super) async fn monitor(member: Arc<Member>, config: Config) {
    let shared = &member.comparison;
    let interval = match member.mode {
        Mode::Observer => observer::interval(&config),
        Mode::Manual | Mode::AutoJoin | Mode::Replica => HASH_INTERVAL,
    };
    let mut monitor = Monitor {
        member: &member,
        hashes: Schedule::new(interval),
        has_caught_up: false,
        reporter: Reporter::default(),
        uncompared_rounds: 0,
    };
    monitor.hashes.restart(!member.backend.is_sealed() || shared.owes_hash.load(Ordering::Relaxed));
    // A member without a quorum starts serving local reads after the request timeout, so run the
    // first comparison after half that time.
    let mut pause = Duration::from_millis(member.request_timeout_ms / 2);
    loop {
        monitor.has_caught_up |= timeout(pause, shared.caught_up.notified()).await.is_ok();
        pause = ROUND_INTERVAL;
        // Skip a damaged member: its digest may be wrong, and the `damage` module handles it.
        if !member.backend.is_damaged() {
            monitor.round().await;
        }
        monitor.allow_opening();
    }
}

struct Monitor<'a> {
    member: &'a Arc<Member>,
    hashes: Schedule,
    has_caught_up: bool,
    reporter: Reporter,
    uncompared_rounds: u32,
}

impl Monitor<'_> {
    /// Ends the wait of [`before_serving`], unless the keys are disputed: the voter that settles the
    /// dispute may be about to answer.
    fn allow_opening(&self) {
        let judge = self.member.comparison.judge();
        let is_disputed = judge.is_in_doubt() && !judge.is_outvoted();
        if self.has_caught_up && !is_disputed {
            self.member.comparison.may_open.notify_one();
        }
    }

    async fn round(&mut self) {
        let member = self.member;
        let shared = &self.member.comparison;
        let (mut round, lacks_digests) = ask_voters(member).await;
        let is_sealed = member.backend.is_sealed();
        if shared.judge().is_new_copy(round.copied.as_ref()) {
            self.hashes.restart(!is_sealed);
        }
        self.hashes.observe(member, &round);
        let mut is_equal = self.take(Method::Digest, &round);
        self.reporter.report(member, &round).await;
        // An observer over its quota stops at the next write, and each of its restarts would make
        // the voters read their databases.
        let is_stopping = member.view.is_observer() && !member.quota.allows(1);
        if self.has_caught_up && !is_stopping && self.hashes.is_due(lacks_digests) {
            // Delay serving until HashKV finishes only if checksums are missing, and either the
            // digests have not confirmed the data or a mismatch would trigger a repair.
            let digests_suffice = is_equal && !member.mode.joins_by_itself();
            if is_sealed || digests_suffice {
                self.allow_opening();
            }
            self.hashes.compare(member, &mut round).await;
            is_equal |= self.take(Method::HashKv, &round);
        }
        if is_equal
            && self.has_caught_up
            && member.integrity().compared_at.replace(unix_ms() / 1000).is_none()
        {
            log_info!(member.log, "compared this member's data with other voters");
        }
        self.report_uncompared();
    }

    /// Acts on the result of one round of comparisons with the voters. Returns whether other voters have
    /// confirmed this member's data.
    fn take(&self, method: Method, round: &Round) -> bool {
        let member = self.member;
        let shared = &self.member.comparison;
        let mut judge = shared.judge();
        let was_outvoted = judge.is_outvoted();
        judge.take(method, round);
        if let Some(copied) = judge.verified_copy(round).cloned() {
            let origin = Arc::clone(&shared.origin);
            // Ignore errors: a leftover marker file only costs one more comparison after the next
            // start.
            tokio::task::spawn_blocking(move || drop(origin.clear(&copied)));
        }
        if judge.is_outvoted() != was_outvoted {
            let member = Arc::clone(member);
            tokio::task::spawn_blocking(move || store_outvoted(&member));
        }
        let difference = judge.difference();
        let is_outvoted = judge.is_outvoted();
        // Keep the data until the initial members have been compared: the majority may consist of
        // members that have started empty.
        let is_refuted = judge.is_refuted() && self.has_caught_up && !founders::is_pending(member);
        let has_majority = judge.has_majority();
        let is_in_doubt = judge.is_in_doubt();
        let keys_differ = judge.keys_differ();
        drop(judge);
        member.refusal.set(Cause::Difference, is_outvoted);
        let mut integrity = member.integrity();
        if is_refuted && !integrity.is_refuted && member.view.is_observer() {
            let why = "the hash of its keys differs from that of the voters";
            log_error!(member.log, "this observer differs from the voters and cannot go on", "error" => why);
        }
        integrity.is_withheld = is_outvoted;
        integrity.is_refuted = is_refuted;
        integrity.is_in_doubt = is_in_doubt;
        integrity.keys_differ = keys_differ;
        integrity.has_majority = has_majority;
        let before = std::mem::replace(&mut integrity.difference, difference.clone());
        drop(integrity);
        if (&before, was_outvoted) != (&difference, is_outvoted) {
            match &difference {
                Some(why) => {
                    log_error!(
                        member.log,
                        "members have different data",
                        "error" => why,
                        "refuses-clients" => is_outvoted,
                    )
                }
                None => log_info!(member.log, "no voter that answers has different data any more"),
            }
        }
        // An outvoted leader must step down, or its snapshots would spread the wrong data to
        // lagging members.
        if member.is_leader()
            && is_outvoted
            && let Some((to, _)) = round.opposition()
        {
            member.inbox.push(Command::TransferLeader(to, Initiator::Leader, Box::new(drop)));
        }
        round.verdict() == Verdict::Confirmed && !round.results().is_empty()
    }

    fn report_uncompared(&mut self) {
        let why = self.member.comparison.judge().uncompared();
        self.member.integrity().uncompared = why.map(str::to_owned);
        self.uncompared_rounds = why.map_or(0, |_| self.uncompared_rounds.saturating_add(1));
        if let Some(why) = why.filter(|_| self.uncompared_rounds == UNCOMPARED_ROUNDS) {
            log_warn!(self.member.log, "cannot compare this member's data; will retry", "error" => why);
        }
    }
}

/// Persists whether this member differs from the majority. After a restart the majority may be
/// gone, and a quorum recovery could otherwise choose this member's data.
fn store_outvoted(member: &Member) {
    let shared = &member.comparison;
    if let Err(error) = shared.origin.store_outvoted(|| shared.judge().is_outvoted()) {
        log_warn!(member.log, "failed to store the result of a comparison", "error" => error.to_string());
    }
}

/// Sends this member's digests to the connected voters only, so that an unreachable voter causes no
/// delay. Also returns whether any voter does not support digests.
async fn ask_voters(member: &Member) -> (Round, bool) {
    let us = member.identity.member;
    let shared = &member.comparison;
    let (voters, _) = member.members().voters_and_learners();
    // Read the digests first, because the `copied` marker is set before a snapshot changes the
    // digests.
    let digests = digests_to_compare(&shared.digests);
    let copied = shared.origin.get();
    let connected = voters.iter().filter(|id| member.peers.transport.active_since(**id).is_some());
    let asked = connected.map(async |id| (*id, pages::ask_digests(member, *id, &digests).await));
    let answers = join_all(asked).await;
    let mut round = Round { us, voters, copied, ..Round::default() };
    let mut lacks_digests = false;
    for (id, answer) in answers {
        lacks_digests |= matches!(answer, Err(Unanswered::NoPage));
        match answer {
            Ok(answer) => round.answers.insert(id, answer),
            Err(Unanswered::NoPage) => round.answers.insert(id, ComparisonResponse::default()),
            Err(Unanswered::Failed) => continue,
        };
    }
    let copies =
        round.answers.iter().filter(|(_, answer)| answer.copied.is_some()).map(|(id, _)| *id);
    *shared.copies() = copies.chain(round.copied.as_ref().map(|_| us)).collect();
    (round, lacks_digests)
}
