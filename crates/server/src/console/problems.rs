//! What is wrong with the cluster, and what to do about it. The thresholds are those of `docs/monitoring/alerts.yaml`.
//! Not here: asking the members (`cluster`).

use serde::Serialize;

use super::cluster::Line;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// From this number of entries that are not applied, etcd refuses a member's writes.
const MAX_LAG: u64 = 5000;
/// Higher than the alert's, which looks at five minutes and not at a few seconds.
const MAX_SYNC_MS: f64 = 500.0;

/// One thing that is wrong.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// Clients are refused now, or soon will be, or can get wrong answers.
    is_emergency: bool,
    text: String,
    advice: &'static str,
}

fn warning(text: String, advice: &'static str) -> Problem {
    Problem { is_emergency: false, text, advice }
}

fn emergency(text: String, advice: &'static str) -> Problem {
    Problem { is_emergency: true, text, advice }
}

/// All problems, the worst first. `alarms` has the kind of each, and its member's name.
pub fn find(has_leader: bool, alarms: &[(&str, String)], lines: &[Line], now: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    let voters: Vec<&Line> = lines.iter().filter(|line| line.is_voter).collect();
    let runs = |line: &&&Line| line.program.is_some() && matches!(line.role, "leader" | "follower");
    let (running, all) = (voters.iter().filter(runs).count(), voters.len());
    if !has_leader {
        let text = format!(
            "There is no leader, so all writes fail. Voters that answer: {running} of {all}."
        );
        let advice = match running > all / 2 {
            true => "If this lasts, check the network between the members, and their disks.",
            false => {
                "Start or reconnect the others. If they are lost for good: etchctl cluster recover"
            }
        };
        problems.push(emergency(text, advice));
    }
    problems.extend(alarms.iter().map(|(kind, name)| match *kind {
        "NOSPACE" => emergency(
            format!("{name} has used up its space quota, so writes are refused."),
            "Delete keys, compact and defragment. Then: etchctl alarm disarm",
        ),
        _ => emergency(
            format!("The data of {name} differs from that of the others, so requests are refused."),
            "Replace this member. Then: etchctl alarm disarm",
        ),
    }));
    lines.iter().for_each(|line| of_member(line, now, &mut problems));
    lines.iter().for_each(|line| of_integrity(line, all == 1, &mut problems));
    of_archive(lines, &mut problems);
    problems.sort_by_key(|problem| !problem.is_emergency);
    problems
}

fn of_member(line: &Line, now: u64, problems: &mut Vec<Problem>) {
    let name = &line.name;
    let mut warn = |text, advice| problems.push(warning(text, advice));
    if line.program.is_none() {
        return warn(format!("{name} does not answer."), "Check its process and the network.");
    }
    if let Some(reason) = &line.reason {
        warn(format!("{name} waits: {reason}."), "If this lasts, read its log.");
    } else if let Some(lag) = line.lag.filter(|lag| *lag > MAX_LAG) {
        warn(
            format!("{name} is {lag} entries behind."),
            "If this lasts, check its disk and network.",
        );
    }
    if line.has_synced && line.sync_ms.is_some_and(|ms| ms > MAX_SYNC_MS) {
        warn(format!("The disk of {name} is slow."), "Give it a faster one, or one of its own.");
    }
    let Some(vitals) = &line.vitals else { return };
    if vitals.memory_limit.is_some_and(|limit| vitals.memory > limit / 10 * 9) {
        warn(format!("{name} uses over 90 % of its memory limit."), "Raise the limit.");
    }
    let is_over =
        |percent: &u64| vitals.quota.is_some_and(|all| vitals.in_use > all / 100 * percent);
    if let Some(percent) = [95, 80].into_iter().find(is_over) {
        let text = format!("{name} uses over {percent} % of its space quota.");
        let advice = "Delete keys and compact, or raise --quota-backend-bytes.";
        problems.push(Problem { is_emergency: percent == 95, text, advice });
    }
    let Some(certificate) = &vitals.certificate else { return };
    let left = certificate.expires.saturating_sub(now);
    let when = match left {
        0 => "has expired".into(),
        1..DAY_MS => "expires within a day".into(),
        _ => format!("expires within {} days", left.div_ceil(DAY_MS)),
    };
    if left < 21 * DAY_MS {
        let text = format!("The certificate {} of {name} {when}.", certificate.subject);
        let advice = "Replace its file. No restart is needed.";
        problems.push(Problem { is_emergency: left < 2 * DAY_MS, text, advice });
    }
}

fn of_integrity(line: &Line, is_alone: bool, problems: &mut Vec<Problem>) {
    let (name, Some(integrity)) = (&line.name, &line.integrity) else { return };
    if let Some(damage) = &integrity.damage {
        let text = format!("The data of {name} is damaged: {damage}.");
        problems.push(match is_alone && line.is_voter {
            true => emergency(text, "Check its disk. Restore the damaged keys from a backup."),
            false => warning(text, "Check its disk. Without --auto-join, replace this member."),
        });
    }
    if let Some(difference) = &integrity.difference {
        let text = format!("{name} reports different data: {difference}.");
        problems.push(emergency(text, "Find out which member is wrong, and replace it."));
    }
    if !integrity.is_on {
        let text = format!("{name} does not check its data.");
        problems.push(warning(text, "Remove --integrity-checks=off."));
    }
}

/// One member that is up to date is enough.
fn of_archive(lines: &[Line], problems: &mut Vec<Problem>) {
    let archives = || lines.iter().filter_map(|line| line.vitals.as_ref()?.archive.as_ref());
    let advice = "The members' logs have the cause.";
    if let Some(lag) = archives().map(|archive| archive.lag_ms / 1000).min().filter(|lag| *lag > 60)
    {
        problems
            .push(warning(format!("The archive lacks the writes of the last {lag} s."), advice));
    }
    if archives().map(|archive| archive.overdue_ms).min().is_some_and(|ms| ms > 2 * HOUR_MS) {
        problems
            .push(warning("A base or a trial restore of the archive is overdue.".into(), advice));
    }
    if archives().map(|a| a.last_failure).max() > archives().map(|a| a.last_trial).max() {
        problems.push(warning("The last trial restore of the archive has failed.".into(), advice));
    }
    if archives().map(|archive| archive.is_shared).min() == Some(true) {
        let advice = "Give each cluster a URL of its own: etch archive list";
        problems.push(warning("The archive has the history of another cluster.".into(), advice));
    }
}

#[cfg(test)]
mod tests {
    use etch_membership::Integrity;

    use super::*;
    use crate::vitals::{Archive, Certificate, Vitals};

    fn texts(has_leader: bool, change: impl Fn(&mut Line)) -> Vec<(bool, String)> {
        let mut line = Line::default();
        (line.name, line.role, line.is_voter) = ("m1".into(), "follower", true);
        (line.program, line.vitals) = (Some("etch"), Some(Vitals::default()));
        change(&mut line);
        let problems = find(has_leader, &[], &[line], 100 * DAY_MS);
        problems.into_iter().map(|problem| (problem.is_emergency, problem.text)).collect()
    }

    #[test]
    fn each_threshold_has_its_text() {
        assert_eq!(texts(true, |_| {}), []);
        let expiring =
            |day: u64| Some(Certificate { subject: "CN=a".into(), expires: day * DAY_MS });
        let late = Some(Archive { lag_ms: 90_000, ..Archive::default() });
        let failed = Some(Archive { last_trial: 1, last_failure: 2, ..Archive::default() });
        let none = Vitals::default;
        for (vitals, is_emergency, text) in [
            (
                Vitals { certificate: expiring(110), ..none() },
                false,
                "The certificate CN=a of m1 expires within 10 days.",
            ),
            (
                Vitals { certificate: expiring(99), ..none() },
                true,
                "The certificate CN=a of m1 has expired.",
            ),
            (
                Vitals { memory: 95, memory_limit: Some(100), ..none() },
                false,
                "m1 uses over 90 % of its memory limit.",
            ),
            (
                Vitals { in_use: 85, quota: Some(100), ..none() },
                false,
                "m1 uses over 80 % of its space quota.",
            ),
            (
                Vitals { in_use: 96, quota: Some(100), ..none() },
                true,
                "m1 uses over 95 % of its space quota.",
            ),
            (
                Vitals { archive: failed, ..none() },
                false,
                "The last trial restore of the archive has failed.",
            ),
            (
                Vitals { archive: late, ..none() },
                false,
                "The archive lacks the writes of the last 90 s.",
            ),
        ] {
            assert_eq!(
                texts(true, |line| line.vitals = Some(vitals.clone())),
                [(is_emergency, text.into())]
            );
        }
        assert_eq!(
            texts(true, |line| line.lag = Some(6000)),
            [(false, "m1 is 6000 entries behind.".into())]
        );
    }

    #[test]
    fn damage_and_differences_are_problems_and_youth_is_none() {
        let young = || Integrity { is_on: true, ..Integrity::default() };
        let of = |data: Integrity| texts(true, |line| line.integrity = Some(data.clone()));
        let why = || Some("why".to_owned());
        assert_eq!(of(Integrity { uncompared: why(), ..young() }), []);
        for (data, is_emergency, text) in [
            (Integrity { damage: why(), ..young() }, true, "The data of m1 is damaged: why."),
            (Integrity { difference: why(), ..young() }, true, "m1 reports different data: why."),
            (Integrity { is_on: false, ..young() }, false, "m1 does not check its data."),
        ] {
            assert_eq!(of(data), [(is_emergency, text.into())]);
        }
    }

    #[test]
    fn a_lost_leader_comes_first() {
        let found = texts(false, |line| line.program = None);
        let lost = "There is no leader, so all writes fail. Voters that answer: 0 of 1.";
        assert_eq!(found, [(true, lost.into()), (false, "m1 does not answer.".into())]);
    }
}
