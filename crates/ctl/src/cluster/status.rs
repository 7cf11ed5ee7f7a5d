//! `cluster status`: joins a survey of the peer ports, and the answers of etcd's client ports, into
//! one report.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use etch_cli::{Failure, Matches};
use etch_client::Error;
use etch_cluster::health::{Finding, Level, View};
use etch_cluster::{Evidence, Judgment, MemberStatus, ProbeResult, Row, Survey, judge};
use etch_tls::DialFault;
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

use super::peers::Peers;
use crate::display::cluster_status::Report;
use crate::member::status as client_port;
use crate::wait::Attempt;
use crate::{exit, fail};

/// How long the command waits for health data that members will soon have, for example after a
/// start or a change of users.
const EVIDENCE_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The advice after a login has timed out.
const SLOW_LOGIN: &str = "A login with a password is a write, so the cluster probably has no quorum or slow disks. \
    Use root's certificate, or run this command on a member";

/// Runs the `cluster status` command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let peers = Peers::new(matches)?;
    let report = report_once(&peers, EVIDENCE_TIMEOUT, |judgment| !judgment.is_undecided())?;
    peers.parts.display.cluster_status(&report)?;
    match report.healthy {
        true => Ok(()),
        false => Err(Failure::new(exit::ERROR, "unhealthy cluster")),
    }
}

/// Polls the cluster until `is_final` accepts the health result or the timeout expires, and returns
/// the last report.
pub fn report_once(
    peers: &Peers,
    timeout: Duration,
    is_final: impl Fn(&Judgment) -> bool,
) -> Result<Report, Failure> {
    let began = Instant::now();
    loop {
        let answers = peers.parts.runtime.block_on(ask_endpoints(peers));
        let silent = silent_endpoints(peers, &answers);
        let (survey, caveat) = take_survey(peers, answers)?;
        let etcds = peers.parts.runtime.block_on(ask_etcds(peers, &survey));
        let mut report = report(&survey, &etcds);
        report.judgment.findings.extend(caveat.into_iter().chain(silent));
        report.healthy = report.judgment.is_healthy();
        if is_final(&report.judgment) || began.elapsed() >= timeout {
            return Ok(report);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the survey of a member at `--endpoints`, or else a survey of the peer ports from here.
///
/// A member without a leader may be cut off from the others, so its survey is only the last resort.
/// It comes with a note that says so.
fn take_survey(
    peers: &Peers,
    answers: Vec<(&str, etch_client::Result<Survey>)>,
) -> Result<(Survey, Option<Finding>), Failure> {
    let runtime = &peers.parts.runtime;
    let split = split(&answers);
    let of_member = match answers.into_iter().map(|(_, survey)| survey).min_by_key(rank) {
        Some(Ok(survey)) if has_leader(&survey) => return Ok((survey, split)),
        other => other,
    };
    match (peers.survey().map_err(Attempt::give_up), of_member) {
        (Ok(mut survey), _) => {
            runtime.block_on(peers.add_observers(&mut survey));
            Ok((survey, split))
        }
        (Err(_), Some(Ok(survey))) => Ok((survey, split.or_else(|| Some(one_sided_view())))),
        (Err(Failure { text, cause, .. }), Some(Err(error))) => {
            let mut why = fail::at("--endpoints", &error).to_string();
            if matches!(error, Error::Deadline { sent: true }) && peers.parts.has_password() {
                why = format!("{why}. {SLOW_LOGIN}");
            }
            let peer_ports = [text, cause].join(": ");
            let cause = format!(
                "The client ports, which need root: {why}. The peer ports, which --peer-url can name: {}",
                peer_ports.trim_end_matches(": ")
            );
            Err(Failure::new(exit::ERROR, "no member has reported the status").because(cause))
        }
        (Err(failure), None) => Err(failure),
    }
}

fn has_leader(survey: &Survey) -> bool {
    View::new(survey, &Evidence::default()).leader.is_some_and(|id| id != 0)
}

/// Asks all endpoints for their surveys. Returns no answer with `--peer-url`.
async fn ask_endpoints(peers: &Peers) -> Vec<(&str, etch_client::Result<Survey>)> {
    let endpoints = peers.parts.endpoints().iter().map(String::as_str);
    let mut asked: FuturesUnordered<_> =
        endpoints.map(|url| async move { Some((url, peers.survey_of(url).await?)) }).collect();
    let (mut answers, mut patience) = (Vec::new(), Duration::MAX);
    while let Ok(Some(Some((url, survey)))) = timeout(patience, asked.next()).await {
        if survey.as_ref().is_ok_and(has_leader) {
            // Another member may still wait for a silent member, but an endpoint that hangs must not cause a long delay.
            patience = peers.parts.limit;
        }
        answers.push((url, survey));
    }
    answers.sort_by_key(|(url, _)| *url);
    answers
}

/// Orders surveys from the most telling to the least.
///
/// The cluster is healthy only if every member says so: a member behind a firewall reaches all others.
/// But a member that only one other member cannot reach is not down, so fewer silent members are better.
fn rank(survey: &etch_client::Result<Survey>) -> (bool, bool, usize) {
    let Ok(survey) = survey else { return (true, true, usize::MAX) };
    let silent = survey.answers.values().filter(|it| matches!(it, ProbeResult::Silent(_)));
    (!has_leader(survey), judge(survey, &Evidence::default()).is_healthy(), silent.count())
}

/// Reports two endpoints that describe different clusters. The table can show only one of them.
fn split(answers: &[(&str, etch_client::Result<Survey>)]) -> Option<Finding> {
    let evidence = Evidence::default();
    let surveys = answers.iter().filter_map(|(url, survey)| Some((url, survey.as_ref().ok()?)));
    let views: Vec<_> = surveys.map(|(url, survey)| (url, View::new(survey, &evidence))).collect();
    let views: Vec<_> = views.iter().filter(|(_, view)| view.cluster.is_some()).collect();
    let (first, ours) = views.first()?;
    // Clusters that were recovered from one cluster have its ID, but different members.
    let shares_member = |view: &View<'_>| {
        view.table.iter().any(|row| ours.table.iter().any(|own| own.id == row.id))
    };
    let stranger = views.iter().find(|(_, view)| !shares_member(view)).map(|(url, _)| *url);
    // The client refuses the answers that have another cluster ID than its first answer.
    let refused = answers.iter().find(|(_, it)| matches!(it, Err(Error::ClusterMismatch { .. })));
    let other = stranger.or(refused.map(|(url, _)| url))?;
    Some(Finding {
        level: Level::Problem,
        is_emergency: true,
        member: None,
        text: format!("The endpoints {first} and {other} belong to different clusters."),
        advice: "The table shows only one of the clusters. Run this command with each endpoint alone.",
    })
}

/// Warns of the given endpoints that have not answered. That is no problem of the cluster, because lists
/// of endpoints often keep former members.
fn silent_endpoints(
    peers: &Peers,
    answers: &[(&str, etch_client::Result<Survey>)],
) -> Option<Finding> {
    let matches = &peers.parts.matches;
    let are_given = matches.is_given("endpoints") || !matches.text("discovery-srv").is_empty();
    if !are_given || !matches.list("peer-url").is_empty() {
        return None;
    }
    let has_answered = |url: &str| {
        let mut own = answers.iter().filter(|(asked, _)| *asked == url);
        own.any(|(_, answer)| !answer.as_ref().is_err_and(is_silence))
    };
    let endpoints = peers.parts.endpoints().iter().map(String::as_str);
    let silent: Vec<&str> = endpoints.filter(|url| !has_answered(url)).collect();
    (!silent.is_empty()).then(|| Finding {
        level: Level::Warning,
        is_emergency: false,
        member: None,
        text: format!("No answer has come from these endpoints: {}", silent.join(", ")),
        advice: "Check that the member runs, and that no firewall blocks its clients. Remove former members from --endpoints.",
    })
}

/// Whether an error means that no server has answered. A server that refuses a certificate or a call has answered.
fn is_silence(error: &Error) -> bool {
    let is_refusal = |fault: &DialFault| fault.is_permanent() || *fault == DialFault::NotServing;
    match error.unreachable() {
        Some((_, faults)) => !faults.iter().any(is_refusal),
        None => matches!(error, Error::Deadline { .. } | Error::Unknown(_)),
    }
}

fn one_sided_view() -> Finding {
    Finding {
        level: Level::Warning,
        is_emergency: false,
        member: None,
        text: "This is the view of one member, which may be cut off while the others work.".into(),
        advice: "Before you recover the cluster, give the endpoints of all members, or run this command on each member.",
    }
}

/// What is known about a member that runs etcd, and so has no status page.
#[derive(Default)]
struct Etcd {
    version: Option<String>,
    /// The status that the server reported on its client port.
    member: Option<MemberStatus>,
}

/// Queries the version and client port of each member that runs etcd. The result is keyed
/// by peer URL.
async fn ask_etcds(peers: &Peers, survey: &Survey) -> BTreeMap<String, Etcd> {
    let is_etcd = |(_, answer): &(&String, &ProbeResult)| matches!(answer, ProbeResult::Etcd(_));
    let etcds: Vec<_> = survey.answers.iter().filter(is_etcd).collect();
    let rows = || etcds.iter().map(|(url, answer)| row_at(answer.table()?.1, url));
    let mut endpoints: BTreeSet<_> = rows().flatten().flat_map(|row| &row.client_urls).collect();
    // Advertised client URLs are often not reachable from here.
    if !etcds.is_empty() && peers.parts.matches.is_given("endpoints") {
        endpoints.extend(peers.parts.endpoints());
    }
    let probe = async |url: &String| {
        let client = peers.parts.client_of(url).await.ok()?.with_timeout(peers.parts.limit);
        client_port::probe(&client, url).await.1.ok()
    };
    let versions = join_all(etcds.iter().map(|(url, _)| peers.etcd_version(url)));
    let (versions, answers) = join(versions, join_all(endpoints.into_iter().map(probe))).await;
    let answers: Vec<_> =
        answers.iter().flatten().map(|a| (member_status(a), &a.status.version)).collect();
    let etcd = |(row, version): (Option<&Row>, Option<String>)| {
        let own = answers.iter().find(|(member, _)| row.is_some_and(|row| row.id == member.id));
        // Only one of the two ports may be reachable from here.
        let version = version.or_else(|| own.map(|(_, version)| (*version).clone()));
        Etcd { version, member: own.map(|(member, _)| member.clone()) }
    };
    etcds.iter().map(|(url, _)| (*url).clone()).zip(rows().zip(versions).map(etcd)).collect()
}

/// Converts a `Status` response from a client port to a [`MemberStatus`] without a member table.
fn member_status(
    client_port::ReportedStatus { status, .. }: &client_port::ReportedStatus,
) -> MemberStatus {
    let header = status.header.unwrap_or_default();
    MemberStatus {
        cluster: header.cluster_id,
        id: header.member_id,
        leader: status.leader,
        term: status.raft_term,
        applied: status.raft_applied_index,
        db_size: status.db_size.try_into().unwrap_or(0),
        alarms: status.errors.iter().filter_map(|error| fail::alarm(error)).collect(),
        ..MemberStatus::default()
    }
}

fn row_at<'r>(rows: &'r [Row], url: &str) -> Option<&'r Row> {
    rows.iter().find(|row| row.peer_urls.iter().any(|own| own == url))
}

fn report(survey: &Survey, etcds: &BTreeMap<String, Etcd>) -> Report {
    let told = etcds.iter().filter_map(|(url, etcd)| Some((url.clone(), etcd.member.clone()?)));
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() * 1000;
    let evidence = Evidence { now_ms, etcds: told.collect() };
    let view = View::new(survey, &evidence);
    let judgment = judge(survey, &evidence);
    let mut members = view.lines();
    for line in &mut members {
        if let Some(etcd) = etcds.get(&line.peer_url) {
            line.version.clone_from(&etcd.version);
        }
    }
    let general = judgment.findings.iter().filter(|finding| finding.member.is_none());
    let mut notes: Vec<String> = general.map(|finding| finding.text.clone()).collect();
    if members.iter().any(|line| line.program == Some("etcd") && line.size.is_none()) {
        notes.push(
            "etcd reports its lag and size only on its client port, which may need --user or --cert."
                .into(),
        );
    }
    let avoiding = members.iter().filter(|line| line.avoids_leadership);
    let avoiding: Vec<&str> = avoiding.map(|line| line.name.as_str()).collect();
    if !avoiding.is_empty() {
        notes.push(format!("Members with --avoid-leadership: {}", avoiding.join(", ")));
    }
    let leader = members.iter().find(|line| line.role == Some("leader")).map(|l| l.name.clone());
    let cluster = view.cluster.map(|id| format!("{id:x}"));
    Report {
        cluster,
        leader,
        healthy: judgment.is_healthy(),
        members,
        replicas: survey.replicas(),
        notes,
        judgment,
    }
}

#[cfg(test)]
mod tests {
    use etch_cluster::{Integrity, Roster, State, Status};

    use super::super::fixtures::{CLUSTER, empty, etch, list, rows, silent, survey, url, voter};
    use super::*;

    #[test]
    fn a_mixed_cluster_shows_programs_lag_and_alarms() {
        let mut leader = voter("a", 1, 20);
        leader.member.as_mut().expect("it runs").alarms = vec![(3, "NOSPACE".into())];
        let etcd = ProbeResult::Etcd(Roster { cluster: CLUSTER, members: rows() });
        let survey = survey([etch(leader), etch(voter("b", 1, 17)), etcd]);
        let etcds = [(url("c"), Etcd { version: Some("3.6.4".into()), ..Etcd::default() })];
        let report = report(&survey, &etcds.into());
        let want = "\
NAME  ID  ROLE    PROGRAM  VERSION  LAG  SIZE   ALARMS
a     1   leader  etch     1.2.3    0    20 kB  -
b     2   voter   etch     1.2.3    3    20 kB  -
c     3   voter   etcd     3.6.4    -    -      NOSPACE

The space quota is full (alarm NOSPACE of c), so the cluster refuses writes.
  Run `etchctl usage` to see what takes the space. Delete keys, compact the history and defragment
  the members that run etcd, or raise --quota-backend-bytes. Then run `etchctl alarm disarm`.
Not checked on c (etcd): contact with the leader, space, certificates.
etcd reports its lag and size only on its client port, which may need --user or --cert.
";
        assert_eq!((report.text(0).as_str(), report.healthy), (want, false));
    }

    #[test]
    fn without_a_quorum_each_member_has_its_reason() {
        let reason = Some("cannot remove its old self".into());
        let wiped = Status { state: State::Joining, reason, list: list(&["b", "c"]), ..empty("c") };
        let report = report(&survey([silent(), etch(voter("b", 0, 17)), etch(wiped)]), &[].into());
        let want = "\
NAME  ID  ROLE     PROGRAM  VERSION  LAG  SIZE   ALARMS
a     1   voter    -        -        -    -      -
b     2   voter    etch     1.2.3    0    20 kB  -
c     -   joining  etch     1.2.3    -    -      -

a: no answer: connection refused
  Check that the member is running, and that the network reaches it.
c: cannot remove its old self
The lists differ: a=http://a:1,b=http://b:1,c=http://c:1 on b
The lists differ: b=http://b:1,c=http://c:1 on c
There is no leader: 1 of 3 voters answer with their data.
  Start or reconnect the others. Only if their data is lost, run `etchctl cluster recover`.
";
        assert_eq!((report.text(0).as_str(), report.healthy), (want, false));
    }

    #[test]
    fn only_damage_and_differences_fail_among_the_checks() {
        let young = || Integrity { is_on: true, checksummed_percent: 40, ..Integrity::default() };
        let with = |name, integrity| {
            let mut status = voter(name, 1, 7);
            status.member.as_mut().expect("it runs").integrity = Some(integrity);
            etch(status)
        };
        let all = |c| {
            let a = Integrity { scrubbed_at: Some(1000), compared_at: Some(11_999), ..young() };
            let b = Integrity { is_on: false, ..young() };
            let report = report(&survey([with("a", a), with("b", b), with("c", c)]), &[].into());
            (
                report.text(12_000).split_once("\n\n").expect("two tables").1.to_owned(),
                report.healthy,
            )
        };
        let table = "\
NAME  SCRUBBED  COMPARED  CHECKSUMS
a     3h ago    1s ago    40%
b     -         -         off
c     -         -         40%

b: the member does not check its data (--integrity-checks=off)
";
        let why = || Some("why".to_owned());
        for (c, remark, healthy) in [
            (young(), "", true),
            (
                Integrity { uncompared: why(), ..young() },
                "c: the data is not compared: why\n",
                true,
            ),
            (
                Integrity { damage: why(), ..young() },
                "c: the member has damaged data: why\n",
                false,
            ),
            (
                Integrity { difference: why(), ..young() },
                "c: the member has different data: why\n",
                false,
            ),
        ] {
            let (text, found) = all(c);
            assert!(text.starts_with(&format!("{table}{remark}")) && found == healthy, "{text}");
        }
    }

    #[test]
    fn a_survey_with_a_problem_comes_before_a_healthy_one_but_not_without_a_leader() {
        let with_c =
            |leader, c| Ok(survey([etch(voter("a", leader, 7)), etch(voter("b", leader, 7)), c]));
        let (healthy, blocked) = (with_c(1, etch(voter("c", 1, 7))), with_c(1, silent()));
        assert!(rank(&blocked) < rank(&healthy));
        assert!(rank(&healthy) < rank(&with_c(0, silent())));
    }

    #[test]
    fn a_member_of_another_cluster_is_noted() {
        let all = |c| {
            report(&survey([etch(voter("a", 1, 7)), etch(voter("b", 1, 7)), etch(c)]), &[].into())
        };
        let mut c = voter("c", 1, 5);
        assert!(all(c.clone()).healthy);
        c.member.as_mut().expect("it runs").cluster = 0xff;
        let notes = ["The cluster IDs differ: 7c on a, b", "The cluster IDs differ: ff on c"];
        assert_eq!(all(c).notes, notes);
    }
}
