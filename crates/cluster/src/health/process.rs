//! Health checks of single processes: whether each process answers, serves clients, has intact
//! data, and could repair itself.

use super::{Checks, Judgment, Level, View};
use crate::{Integrity, Mode, ProbeResult, ReasonKind, State, Status};

/// The maximum age of a healthy member's last linearizable read. Members read every 5 s, so one or
/// two slow reads stay within the limit.
const READ_AGE_MAX_MS: u64 = 20_000;
/// The maximum age of a self-repair test result. The test takes this long only if the disk hangs.
const REPAIR_TEST_AGE_MAX_MS: u64 = 120_000;
/// After this time without an answer, a client port no longer counts as healthy.
const CLIENT_STALL_UNKNOWN_MS: u64 = 3_000;
/// After this time, the stall of a client port is a problem, and no longer a busy moment.
const CLIENT_STALL_PROBLEM_MS: u64 = 10_000;
const MINUTE_MS: u64 = 60_000;
/// For how long a repair is reported, as by the alert `EtchDataRepaired`.
const REPAIR_WARNING_SECONDS: u64 = 86_400;

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    for (url, answer) in &view.survey.answers {
        let ProbeResult::Silent(why) = answer else { continue };
        // Not every unreachable URL is a problem: the URL may come from an outdated member table,
        // or the member may answer at another of its URLs.
        if view.is_listed(url) || view.row(url).is_some_and(|r| view.url_of(r).is_none()) {
            let finding = out.problem(format!("no answer: {why}")).about(&view.name(url));
            finding.advise("Check that the member is running, and that the network reaches it.");
        }
    }
    for (url, answer) in &view.processes {
        let first = out.findings.len();
        let trouble = trouble(view, url);
        match &trouble {
            Some((level, text)) => {
                out.add(*level, text);
            }
            None => connections(view, url, out),
        }
        if let Some(status) = answer.status() {
            if trouble.is_some() {
                progress(view, status, out);
            }
            if let Some(data) = status.member.as_ref().and_then(|member| member.integrity.as_ref())
            {
                integrity(view, status, data, out);
            }
            client_port(&status.checks, out);
            for why in &status.checks.bad_settings {
                out.problem(why);
            }
            self_repair(view, status, out);
            recent_repairs(&status.checks, view.evidence.now_ms / 1000, out);
        }
        for finding in &mut out.findings[first..] {
            finding.about(&view.name(url));
        }
    }
}

/// Why the process at this URL does not serve as it should.
fn trouble(view: &View<'_>, url: &str) -> Option<(Level, String)> {
    let problem = |text: String| Some((Level::Problem, text));
    let status = view.survey.status(url);
    if let Some(status) = status {
        let is_settled = status.mode == Mode::Manual || is_in_service(status);
        match &status.reason {
            Some(_) if has_just_found_leader(status) => {
                return Some((Level::Unknown, "the member has only just found the leader".into()));
            }
            Some(reason) => return problem(reason.clone()),
            None if is_settled && status.member.is_some() => {}
            None => {
                return problem(format!("the member is not in service ({})", status.state.name()));
            }
        }
    }
    // Without a leader, the checks below would fail on every member. The missing leader is reported
    // once for the whole cluster instead.
    let member =
        view.member(url).filter(|m| view.has_leader() && Some(m.cluster) == view.cluster)?;
    if Some(member.leader) != view.leader {
        return problem("the member does not follow the leader".into());
    }
    match status?.checks.read_age_ms {
        None => Some((Level::Unknown, "the member has not caught up since its start".into())),
        Some(0..=READ_AGE_MAX_MS) => None,
        Some(age) => {
            problem(format!("the member has completed no linearizable read for {} s", age / 1000))
        }
    }
}

/// Reports the running members to which the member at `url` cannot connect. Only the members
/// themselves know this, because the survey may have reached a member by another route.
fn connections(view: &View<'_>, url: &str, out: &mut Judgment) {
    let Some((cluster, id)) = view.identity(url) else { return };
    if !view.has_leader() || Some(cluster) != view.cluster {
        return;
    }
    let checks = |url: &str| view.survey.status(url).map(|status| &status.checks);
    // A learner needs only the leader.
    let needed = view.table.iter().filter(|row| view.votes(id) || Some(row.id) == view.leader);
    for row in needed {
        let Some(other) = view.url_of(row) else { continue };
        if checks(url).is_some_and(|ours| ours.unconnected.contains(&row.id))
            || checks(other).is_some_and(|theirs| theirs.unreached_by.contains(&id))
        {
            let (name, stored) = (view.name(other), row.peer_urls.join(","));
            let text =
                format!("the member has no connection with {name} at its stored peer URL {stored}");
            // The level is only `Unknown`, because right after a start the members may still be
            // connecting.
            out.add(Level::Unknown, text).advise(
                "If this lasts, check the firewall and the certificates, and that the other member listens at that URL.",
            );
        }
    }
}

/// Returns `true` if the reason says that the member has no leader, although the member names one.
/// The reason is from the last round of the membership loop, and can be a second old.
fn has_just_found_leader(status: &Status) -> bool {
    status.reason_kind == ReasonKind::NoLeader
        && status.member.as_ref().is_some_and(|member| member.leader != 0)
}

fn is_in_service(status: &Status) -> bool {
    matches!(status.state, State::Voter | State::Observer)
}

/// Reports how long a process has been out of service, and any failed snapshot transfer to its
/// member.
fn progress(view: &View<'_>, status: &Status, out: &mut Judgment) {
    let minutes = status.checks.waiting_ms / MINUTE_MS;
    if minutes > 0 && status.state != State::Empty {
        out.problem(format!("the member has been out of service for {minutes} min"));
    }
    let Some(member) = &status.member else { return };
    // Report the errors of both sender and receiver: each sees only a broken connection if the
    // cause is on the other side.
    for (url, other) in view.statuses() {
        for (_, error) in other.checks.failed_snapshots.iter().filter(|(to, _)| *to == member.id) {
            out.problem(format!(
                "the last snapshot transfer to the member has failed, according to {}: {error}",
                view.name(url)
            ));
        }
    }
}

fn integrity(view: &View<'_>, status: &Status, data: &Integrity, out: &mut Judgment) {
    let is_new = |why: &&String| status.reason.as_ref().is_none_or(|reason| !reason.contains(*why));
    let text = |what: &str, why: &String| match is_new(&why) {
        true => format!("{what}: {why}"),
        false => what.to_owned(),
    };
    if let (Some(why), Some(us)) = (&data.damage, &status.member) {
        let is_intact = |url: &String| {
            view.member(url).is_none_or(|m| m.damage().is_none() && !m.is_in_doubt())
        };
        let others = view.table.iter().filter(|row| !row.is_learner && row.id != us.id);
        let intact = others.filter_map(|row| view.url_of(row)).filter(|url| is_intact(url)).count();
        let voters = view.table.iter().filter(|row| !row.is_learner).count();
        out.problem(text("the member has damaged data", why)).emergency_if(intact == 0).advise(
            match status.mode {
                _ if intact == 0 => {
                    "Check its disk, and keep its data, because no intact voter answers."
                }
                Mode::Manual if intact >= crate::majority(voters) => {
                    "Check its disk, and replace this member."
                }
                _ => "Check its disk.",
            },
        );
    }
    if let Some(why) = &data.difference {
        let keys_differ = data.keys_differ;
        out.problem(text("the member has different data", why)).emergency_if(keys_differ).advise(
            match data.has_majority {
                _ if !keys_differ => {
                    "The keys are equal. The logs name the users, roles or leases that differ, and the command that \
                     corrects each difference."
                }
                true => "Most voters have the same data as this member, so keep this member.",
                false => {
                    "Find out which member is wrong before you replace any member. The logs name the keys that differ."
                }
            },
        );
    }
    if let Some(why) = data.uncompared.as_ref().filter(is_new) {
        out.add(Level::Note, format!("the data is not compared: {why}"));
    }
    if !data.is_on {
        out.add(Level::Warning, "the member does not check its data (--integrity-checks=off)");
    }
}

fn client_port(checks: &Checks, out: &mut Judgment) {
    let level = match checks.client_stall_ms {
        // A stopping member closes its client ports on purpose.
        _ if checks.vitals.as_ref().is_some_and(|vitals| vitals.is_stopping) => return,
        ..CLIENT_STALL_UNKNOWN_MS => return,
        CLIENT_STALL_UNKNOWN_MS..CLIENT_STALL_PROBLEM_MS => Level::Unknown,
        _ => Level::Problem,
    };
    let seconds = checks.client_stall_ms / 1000;
    out.add(level, format!("the client port has not answered some clients for {seconds} s"))
        .advise("Look for `too many connections` in the member's log, and check its CPU and disk.");
}

/// Warns of the repairs of the last day. The cluster is healthy again, but the hardware that caused
/// the damage may be failing.
fn recent_repairs(checks: &Checks, now_seconds: u64, out: &mut Judgment) {
    // Use the absolute difference, because the member's clock may be ahead of the local clock.
    let is_recent = |at: &&u64| at.abs_diff(now_seconds) < REPAIR_WARNING_SECONDS;
    let recent = || checks.repaired_at.iter().filter(is_recent);
    let Some(last) = recent().max() else { return };
    let when = match now_seconds.saturating_sub(*last) / 60 {
        0..2 => "a moment ago".to_owned(),
        minutes @ 2..120 => format!("{minutes} minutes ago"),
        minutes => format!("{} hours ago", minutes / 60),
    };
    let text = match recent().count() {
        1 => format!("the member replaced its damaged data {when}"),
        count => format!(
            "the member replaced its damaged data {count} times in the last day, most recently {when}"
        ),
    };
    out.add(Level::Warning, text)
        .advise("Check the disk and the memory of its machine. Its log describes the damage.");
}

fn self_repair(view: &View<'_>, status: &Status, out: &mut Judgment) {
    let checks = &status.checks;
    if let Some(why) = &checks.list_error {
        out.problem(format!("the member cannot use its list, and keeps the previous list: {why}"))
            .advise("Correct the file before the member restarts.");
    }
    let level = match status.mode {
        _ if !is_in_service(status) || !view.has_leader() => return,
        Mode::AutoJoin if view.table.iter().filter(|row| !row.is_learner).count() > 1 => {
            Level::Problem
        }
        // Only a warning, because the cluster does not depend on an observer.
        Mode::Observer => Level::Warning,
        _ => return,
    };
    let Some(test) = checks.repair.as_ref().filter(|test| test.age_ms <= REPAIR_TEST_AGE_MAX_MS)
    else {
        out.add(
            level.max(Level::Unknown),
            "the member has no recent test of whether it could repair itself",
        );
        return;
    };
    // A nearly full disk is an obstacle too, but has a finding of its own.
    if checks.vitals.as_ref().is_some_and(|vitals| vitals.resources.nearly_full().is_some()) {
        return;
    }
    for why in &test.obstacles {
        out.add(level, format!("the member cannot repair itself: {why}"));
    }
}
