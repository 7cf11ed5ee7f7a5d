//! Health checks of lag, memory, the quota, certificates and the archive, with the thresholds of
//! `docs/monitoring/alerts.yaml`. Conditions that vary with the load are only warnings.

use std::collections::{BTreeMap, BTreeSet};

use super::{Archive, Certificate, Judgment, Level, View};
use crate::{Mode, enumerate};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The number of unapplied entries above which an etcd member refuses writes.
const MAX_LAG: u64 = 5000;
/// The shares of the quota above which the space in use is a warning, and a problem.
pub(super) const QUOTA_WARNING_PERCENT: u64 = 80;
pub(super) const QUOTA_PROBLEM_PERCENT: u64 = 95;
/// The days before the expiry of a certificate from which it is a warning, and an emergency.
pub(super) const EXPIRY_WARNING_DAYS: u64 = 21;
pub(super) const EXPIRY_EMERGENCY_DAYS: u64 = 2;

pub(super) fn judge(view: &View<'_>, out: &mut Judgment) {
    for (url, member) in view.members() {
        let name = view.name(url);
        let lag = view.lag(member);
        let vitals = view.vitals(url);
        // A shortage that explains the lag has a finding of its own.
        if lag > MAX_LAG && !vitals.is_some_and(|vitals| vitals.resources.is_slow()) {
            let finding = out.add(Level::Warning, format!("the member is {lag} entries behind"));
            finding.about(&name).advise("If this lasts, check its disk and network.");
        }
        let Some(vitals) = vitals else { continue };
        if vitals.is_stopping {
            let finding = out.problem("the member is stopping");
            finding.about(&name).advise("Stop no other member until this member is back.");
        }
        if vitals.memory_limit.is_some_and(|limit| vitals.memory > limit / 10 * 9) {
            let finding = out.add(Level::Warning, "the member uses over 90 % of its memory limit");
            finding.about(&name).advise("Give the member more memory.");
        }
        if let Some(why) = &vitals.lost_trust {
            out.problem(why).about(&name).emergency_if(true).advise(
                "Give the member and its clients certificates of the new CA. Until then, keep the previous CA in the \
                 file, unless its key was stolen.",
            );
        }
    }
    quota(view, out);
    certificates(view, out);
    archiving_members(view, out);
    archive(view, out);
}

/// Reports the members that are closest to their quota. All members have the same data, so they get
/// one finding together.
fn quota(view: &View<'_>, out: &mut Judgment) {
    // The finding about the alarm says all that there is to say.
    if view.alarms().iter().any(|(_, alarm)| alarm == "NOSPACE") {
        return;
    }
    for (percent, level) in
        [(QUOTA_PROBLEM_PERCENT, Level::Problem), (QUOTA_WARNING_PERCENT, Level::Warning)]
    {
        let is_over = |url: &&str| {
            let vitals = view.vitals(url);
            vitals.is_some_and(|v| v.quota.is_some_and(|all| v.in_use > all / 100 * percent))
        };
        let urls = view.members().map(|(url, _)| url).filter(is_over);
        let names = enumerate(&urls.map(|url| view.name(url)).collect::<Vec<_>>());
        if !names.is_empty() {
            let text = format!("The database uses over {percent} % of the space quota on {names}.");
            out.add(level, text).emergency_if(level == Level::Problem).advise(
                "Run `etchctl usage` to see what takes the space. Compact the history, delete keys, or raise \
                 --quota-backend-bytes.",
            );
            return;
        }
    }
}

/// Checks each certificate once. Members share the certificate of their CA, and often their own.
fn certificates(view: &View<'_>, out: &mut Judgment) {
    let mut holders: BTreeMap<&Certificate, Vec<String>> = BTreeMap::new();
    for (url, _) in view.members() {
        if let Some(certificate) = view.vitals(url).and_then(|vitals| vitals.certificate.as_ref()) {
            holders.entry(certificate).or_default().push(view.name(url));
        }
    }
    for (certificate, names) in &holders {
        expiry(names, certificate, view.evidence.now_ms, out);
    }
    let vitals = view.statuses().filter_map(|(_, status)| status.checks.vitals.as_ref());
    let of_clients: BTreeSet<_> = vitals.flat_map(|vitals| &vitals.client_certificates).collect();
    // Tools that run on a member often use that member's certificate.
    for certificate in of_clients.into_iter().filter(|used| !holders.contains_key(used)) {
        let when = when(certificate.expires.saturating_sub(view.evidence.now_ms));
        out.add(Level::Warning, format!("The client certificate {} {when}.", certificate.subject))
            .advise(
                "Renew the certificate, and restart the client, whose connections keep the old certificate. After \
                 the expiry, the client cannot connect again.",
            );
    }
}

/// Says when a certificate expires that has `left_ms` left.
fn when(left_ms: u64) -> String {
    match left_ms.div_ceil(DAY_MS) {
        0 => "has expired".into(),
        1 => "expires within a day".into(),
        days => format!("expires within {days} days"),
    }
}

/// Reports a certificate that has expired or expires soon. Some CAs issue certificates that are
/// valid for only a day, so an upcoming expiry is only a warning.
fn expiry(names: &[String], certificate: &Certificate, now_ms: u64, out: &mut Judgment) {
    let left = certificate.expires.saturating_sub(now_ms);
    if left > EXPIRY_WARNING_DAYS * DAY_MS {
        return;
    }
    let level = if left == 0 { Level::Problem } else { Level::Warning };
    let when = when(left);
    let subject = &certificate.subject;
    let finding = match names {
        [name] => out.add(level, format!("the member's certificate {subject} {when}")).about(name),
        _ => out.add(level, format!("The certificate {subject} of {} {when}.", enumerate(names))),
    };
    finding
        .emergency_if(left < EXPIRY_EMERGENCY_DAYS * DAY_MS)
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
        if let Some(Archive { error: Some(error), is_refused, .. }) = &vitals.archive {
            let text = format!("the member cannot archive: {error}");
            if *is_refused {
                out.problem(text).about(&name);
            } else {
                out.add(Level::Warning, text).about(&name).advise(
                    "If this lasts, check the store, and this member's credentials and archive key.",
                );
            }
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
