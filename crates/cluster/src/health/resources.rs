//! Health checks of load, space, certificates and the archive, with the thresholds of
//! `docs/monitoring/alerts.yaml`. Conditions that vary with the load are only warnings.

use super::{Certificate, Judgment, Level, View, Vitals};
use crate::Mode;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The number of unapplied entries above which an etcd member refuses writes.
const MAX_LAG: u64 = 5000;

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    for (url, member) in view.members() {
        let name = view.name(url);
        let lag = view.lag(member);
        if lag > MAX_LAG {
            let finding = out.add(Level::Warning, format!("the member is {lag} entries behind"));
            finding.about(&name).advise("If this lasts, check its disk and network.");
        }
        if view.evidence.slow_disks.contains(url) {
            let finding = out.add(Level::Warning, "the member's disk is slow");
            finding
                .about(&name)
                .advise("Give the member a faster disk, or a disk that no other program uses.");
        }
        let vitals = view.survey.status(url).and_then(|status| status.checks.vitals.as_ref());
        let Some(vitals) = vitals else { continue };
        if vitals.disk_hangs {
            let finding =
                out.problem("a write to the disk has taken longer than the request timeout");
            finding.about(&name).advise("Check the disk of the member.");
        }
        if vitals.is_stopping {
            let finding = out.problem("the member is stopping");
            finding.about(&name).advise("Stop no other member until this member is back.");
        }
        space(&name, vitals, out);
        if let Some(why) = &vitals.lost_trust {
            out.problem(why).about(&name).emergency_if(true).advise(
                "Give the member and its clients certificates of the new CA. Until then, keep the previous CA in the \
                 file, unless its key was stolen.",
            );
        }
        if let Some(certificate) = &vitals.certificate {
            expiry(&name, certificate, view.evidence.now_ms, out);
        }
    }
    archiving_members(view, out);
    archive(view, out);
}

fn space(name: &str, vitals: &Vitals, out: &mut Judgment) {
    if vitals.memory_limit.is_some_and(|limit| vitals.memory > limit / 10 * 9) {
        let finding = out.add(Level::Warning, "the member uses over 90 % of its memory limit");
        finding.about(name).advise("Give the member more memory.");
    }
    let is_over =
        |percent: u64| vitals.quota.is_some_and(|all| vitals.in_use > all / 100 * percent);
    let thresholds = [(95, Level::Problem), (80, Level::Warning)];
    if let Some((percent, level)) = thresholds.into_iter().find(|(percent, _)| is_over(*percent)) {
        out.add(level, format!("the member uses over {percent} % of its space quota"))
            .about(name)
            .emergency_if(level == Level::Problem)
            .advise("Compact the history, or raise --quota-backend-bytes.");
    }
}

/// Reports a certificate that has expired or expires soon. Some CAs issue certificates that are
/// valid for only a day, so an upcoming expiry is only a warning.
fn expiry(name: &str, certificate: &Certificate, now_ms: u64, out: &mut Judgment) {
    let left = certificate.expires.saturating_sub(now_ms);
    let (level, when) = match left.div_ceil(DAY_MS) {
        0 => (Level::Problem, "has expired".into()),
        1 => (Level::Warning, "expires within a day".into()),
        days @ 2..=21 => (Level::Warning, format!("expires within {days} days")),
        _ => return,
    };
    out.add(level, format!("the member's certificate {} {when}", certificate.subject))
        .about(name)
        .emergency_if(left < 2 * DAY_MS)
        .advise(
            "Renew the certificate. If it belongs to a CA that is no longer used, remove it from the CA file. No \
             restart is needed.",
        );
}

/// Warns of each member that could not continue the archive. One member that uploads hides the
/// others' faults from [`archive`], until that member fails or is replaced.
fn archiving_members(view: &View<'_>, out: &mut Judgment) {
    let members = || {
        view.statuses()
            .filter_map(|(url, status)| Some((url, status.mode, status.checks.vitals.as_ref()?)))
    };
    // An observer may be the only member with an archive, and needs none itself.
    let is_expected = members().any(|(_, mode, vitals)| {
        mode != Mode::Observer
            && vitals.archive.as_ref().is_some_and(|archive| archive.is_multi_writer)
    });
    for (url, mode, vitals) in members() {
        let name = view.name(url);
        if let Some(error) = vitals.archive.as_ref().and_then(|archive| archive.error.as_ref()) {
            out.add(Level::Warning, format!("the member cannot archive: {error}")).about(&name).advise(
                "If this lasts, check the store, and this member's credentials and archive key.",
            );
        } else if vitals.archive.is_none() && is_expected && mode != Mode::Observer {
            out.add(Level::Warning, "the member does not write to the archive, but other members do")
                .about(&name)
                .advise("Give the member the same archive settings and key. Otherwise the backup stops when the \
                 other members are down or replaced.");
        }
    }
}

/// Checks the archive. The archive is up to date if any member says so. Members without a leader
/// cannot know, and are ignored.
fn archive(view: &View<'_>, out: &mut Judgment) {
    const LOGS: &str = "The members' logs show the cause.";
    let led = || view.survey.running().filter(|(.., member)| member.leader != 0);
    let vitals = || led().filter_map(|(_, status, _)| status.checks.vitals.as_ref());
    let all = || vitals().filter_map(|vitals| vitals.archive.as_ref());
    // Report only a lag above a minute, because one sample cannot show whether a shorter lag
    // persists. The lag counts from a member's start, so ignore a short lag on a member that has
    // just started.
    let lags =
        vitals().filter_map(|v| Some((v.archive.as_ref()?.lag_ms / 1000, v.uptime_ms / 1000)));
    let lags = lags.filter(|(lag, uptime)| *uptime > 120 || !(1..=60).contains(lag));
    if let Some(lag) = lags.map(|(lag, _)| lag).min().filter(|lag| *lag > 60) {
        out.problem(format!("The archive lacks the writes of the last {lag} s.")).advise(LOGS);
    }
    if all().map(|archive| archive.overdue_ms).min().is_some_and(|ms| ms > 2 * HOUR_MS) {
        out.problem("A base or a trial restore of the archive is overdue.").advise(LOGS);
    }
    if all().all(|a| a.oldest == 0) && all().any(|a| a.overdue_ms > 300_000) {
        out.problem("The archive has no base, so nothing can be restored.").advise(LOGS);
    }
    if all().map(|a| a.last_failure).max() > all().map(|a| a.last_trial).max() {
        out.problem("The last trial restore of the archive has failed.").advise(LOGS);
    }
    if all().map(|archive| archive.is_suspect).min() == Some(true) {
        out.problem("The newest bases of the archive differ from its log.").advise(LOGS);
    }
    // The remaining conditions are only warnings: they last for days, and the latest state can
    // still be restored.
    if all().any(|archive| archive.has_holes) {
        out.add(Level::Warning, "Some past moments cannot be restored from the archive.")
            .advise("Run `etch archive list`, and check the store and its lifecycle rules.");
    }
    if all().any(|archive| archive.prune_failing_ms > 2 * HOUR_MS) {
        out.add(Level::Warning, "Old objects of the archive cannot be deleted.").advise(LOGS);
    }
    if all().any(|archive| archive.is_shared) {
        out.add(Level::Warning, "The archive has the history of another cluster.").advise(
            "Run `etch archive list` to check whether this cluster has started empty by mistake.",
        );
    }
}
