//! Checks that leases expire neither early nor late, and that responses report only live leases.
//! The checks of writes, reads and watches cover the deletion of a lease's keys.

use std::collections::BTreeMap;

use super::evidence::{Evidence, shown_by};
use super::refusal::Window;
use super::{Report, Rule, show};
use crate::history::{History, Operation, Outcome, Request, Response};
use crate::model::replay::{Life, Replay};

/// The tolerance for early lease expiry. A member counts in milliseconds, and reads its clock once
/// per iteration of its event loop.
pub const SLACK_NS: u64 = 50_000_000;
/// How long a lease may outlive its TTL after the faults end. A new leader resets all TTLs, and
/// spreads out leases that would expire together.
const LATEST_NS: u64 = 15_000_000_000;
/// The longest renewal window, on a clock that is 1 % slow.
const RENEWAL_WINDOW_NS: u64 = 304_000_000;
const SECOND: u64 = 1_000_000_000;

/// A lease grant or keep-alive that succeeded or may have succeeded.
#[derive(Clone, Copy)]
struct Renewal {
    sent: u64,
    ended: u64,
    sure: bool,
}

/// Judges all leases.
pub fn check(history: &History, replay: &Replay, evidence: &Evidence<'_>, report: &mut Report) {
    let renewals = renewals(history);
    let none = Vec::new();
    for (id, lives) in &replay.leases {
        for life in lives {
            report.checked.leases += 1;
            let renewed = renewals.get(id).unwrap_or(&none);
            early(history, replay, evidence, (*id, life), renewed, report);
            late(history, (*id, life), renewed, report);
        }
    }
    for op in &history.operations {
        let Outcome::Ok(response) = &op.outcome else { continue };
        match (&op.request, response) {
            (Request::LeaseKeepAlive(asked), Response::LeaseKeepAlive(told)) => {
                let alive = (told.ttl > 0).then_some(told.ttl);
                shown(op, asked.id, alive, None, replay, evidence, report);
            }
            (Request::LeaseTimeToLive(asked), Response::LeaseTimeToLive(told)) => {
                let alive = (told.ttl >= 0).then_some(told.granted_ttl);
                let keys = asked.keys.then_some(&told.keys);
                shown(op, asked.id, alive, keys, replay, evidence, report);
                if told.ttl > told.granted_ttl.saturating_add((LATEST_NS / SECOND) as i64) {
                    let what = show::operation(op);
                    let ttl = told.ttl;
                    let granted = told.granted_ttl;
                    let why = format!("{what}; {ttl} s are left of {granted} s");
                    report.broken(Rule::LeaseAlive, why);
                }
            }
            _ => {}
        }
    }
}

fn renewals(history: &History) -> BTreeMap<i64, Vec<Renewal>> {
    let mut all: BTreeMap<i64, Vec<Renewal>> = BTreeMap::new();
    for op in &history.operations {
        let (id, sure) = match (&op.request, &op.outcome) {
            (Request::LeaseGrant(asked), Outcome::Ok(_)) => (asked.id, true),
            (Request::LeaseGrant(asked), Outcome::Unknown) => (asked.id, false),
            (Request::LeaseKeepAlive(asked), Outcome::Ok(Response::LeaseKeepAlive(told))) => {
                if told.ttl <= 0 {
                    continue;
                }
                (asked.id, true)
            }
            (Request::LeaseKeepAlive(asked), Outcome::Unknown) => (asked.id, false),
            _ => continue,
        };
        let renewal = Renewal { sent: op.sent_ns, ended: op.ended_ns, sure };
        all.entry(id).or_default().push(renewal);
    }
    all
}

/// Whether a client may have revoked the lease, which allows it to end before its TTL.
fn was_revoked(history: &History, id: i64) -> bool {
    let asked = |op: &Operation| matches!(&op.request, Request::LeaseRevoke(r) if r.id == id);
    let may = |op: &Operation| !matches!(op.outcome, Outcome::Refused(_));
    history.operations.iter().any(|op| asked(op) && may(op))
}

/// Checks that a lease that no client revoked expired no sooner than its TTL after its last successful renewal was
/// sent.
fn early(
    history: &History,
    replay: &Replay,
    evidence: &Evidence<'_>,
    (id, life): (i64, &Life),
    renewals: &[Renewal],
    report: &mut Report,
) {
    let Some(ended) = life.ended else { return };
    if was_revoked(history, id) {
        return;
    }
    let Some(at) = evidence.done_by(ended) else { return };
    // A successful renewal found the lease alive, so it preceded the expiry even if its response
    // arrived later.
    let Some(last) = renewals.iter().filter(|r| r.sure && r.sent < at).map(|r| r.sent).max() else {
        return;
    };
    let due = last + life.ttl as u64 * SECOND;
    if at + SLACK_NS + history.clock_ahead_ns < due {
        let at = show::time(at);
        let last = show::time(last);
        let index = replay.steps[ended].index;
        report.broken(
            Rule::LeaseEarly,
            format!(
                "lease {id} of {} s, last renewed at {last}, was over by {at} (entry {index})",
                life.ttl
            ),
        );
    }
}

/// Checks that a lease that no client renews expires after the faults have ended.
fn late(history: &History, (id, life): (i64, &Life), renewals: &[Renewal], report: &mut Report) {
    let (None, Some(healed)) = (life.ended, history.healed_ns) else { return };
    let last = renewals.iter().map(|r| r.ended).max().unwrap_or(0).max(healed);
    let end = end_of(history);
    if last + life.ttl as u64 * SECOND + LATEST_NS < end {
        let last = show::time(last);
        let end = show::time(end);
        report.broken(
            Rule::LeaseLate,
            format!("lease {id} of {} s, not renewed since {last}, still lives at {end}", life.ttl),
        );
    }
}

/// The last time that the history knows of.
fn end_of(history: &History) -> u64 {
    let operations = history.operations.iter().map(|op| op.ended_ns);
    let observations = history.observations.iter().map(|seen| seen.at_ns);
    let responses = history.watches.iter().flat_map(|w| w.responses.iter().map(|(at, _)| *at));
    operations.chain(observations).chain(responses).max().unwrap_or(0)
}

/// Checks that a keep-alive or time-to-live response matches the lease's state at some point during
/// the request. `alive` is the reported TTL, or `None` if the lease was not found.
fn shown(
    op: &Operation,
    id: i64,
    alive: Option<i64>,
    keys: Option<&Vec<bytes::Bytes>>,
    replay: &Replay,
    evidence: &Evidence<'_>,
    report: &mut Report,
) {
    let mut window = Window::of(op, evidence);
    if !evidence.is_alone {
        // A follower may have answered from stale state, or may have put its own, newer revision in
        // the header of the leader's response.
        let shown = shown_by(op).and_then(|revision| replay.maker_of(revision));
        window.from = window.from.min(shown);
    }
    if alive.is_some() && matches!(op.request, Request::LeaseKeepAlive(_)) {
        let since = renewal_sees_until(op, &window, replay, evidence);
        // Only the simulator knows when each entry was applied.
        let applied = replay.steps.partition_point(|s| s.applied_ns.is_some_and(|at| at < since));
        window.from = window.from.min(evidence.done_before(since)).max(applied.checked_sub(1));
    }
    let none = Vec::new();
    let lives = replay.leases.get(&id).unwrap_or(&none);
    let what = || show::operation(op);
    let Some(ttl) = alive else {
        if lives.iter().any(|life| window.is_all_of(life)) {
            let why = format!("{}; the lease was not found, but it lived", what());
            report.broken(Rule::LeaseAlive, why);
        }
        return;
    };
    let shown = |life: &&Life| window.has_some_of(life) && life.ttl == ttl;
    let Some(life) = lives.iter().find(shown) else {
        let why = format!("{}; a lease of {ttl} s was shown, but there was none", what());
        return report.broken(Rule::LeaseAlive, why);
    };
    let Some(keys) = keys else { return };
    let mut told = keys.clone();
    told.sort();
    if !held(life, &window).any(|held| *held == told) {
        let why = format!("{}; it never held {told:?} at that time", what());
        report.broken(Rule::LeaseAlive, why);
    }
}

/// Returns the time up to which a successful renewal must have seen all revocations. That is when
/// the renewal was sent, or one renewal window earlier if a new term may have begun in that window.
fn renewal_sees_until(
    op: &Operation,
    window: &Window,
    replay: &Replay,
    evidence: &Evidence<'_>,
) -> u64 {
    let earliest = op.sent_ns.saturating_sub(RENEWAL_WINDOW_NS);
    let is_recent = |step: &usize| evidence.done_by(*step).is_none_or(|at| at >= earliest);
    let begins_term = |step: usize| replay.steps[step].term != replay.steps[step - 1].term;
    let has_successor = (1..window.to).rev().take_while(is_recent).any(begins_term);
    if has_successor { earliest } else { op.sent_ns }
}

/// The sets of keys that a lease held in a window of time.
fn held<'a>(life: &'a Life, window: &Window) -> impl Iterator<Item = &'a [bytes::Bytes]> {
    let from = window.from;
    let to = window.to;
    let before = life.keys.iter().rev().find(|(at, _)| from.is_some_and(|from| *at <= from));
    let first = before.map_or(&[][..], |(_, keys)| &keys[..]);
    let later = life.keys.iter().filter(move |(at, _)| from.is_none_or(|from| *at > from));
    let later = later.filter(move |(at, _)| *at < to).map(|(_, keys)| &keys[..]);
    std::iter::once(first).chain(later)
}
