//! `cluster status`: joins the answers of the peer ports, and of etcd's client ports, into one report. Not here: its
//! output (`display::cluster_status`).

use std::collections::{BTreeMap, BTreeSet};

use etch_cli::{Failure, Matches};
use etch_membership::{Answer, Integrity, List, MemberStatus, Mode, Row, State, Survey};
use futures_util::future::{join, join_all};

use super::peers::Peers;
use crate::display::cluster_status::{Line, Report};
use crate::exit;
use crate::member::status as client_port;
use crate::wait::Attempt;

/// Runs the command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let peers = Peers::new(matches)?;
    let survey = peers.survey().map_err(Attempt::give_up)?;
    let etcds = peers.parts.runtime.block_on(ask_etcds(&peers, &survey));
    let report = report(&survey, &etcds);
    peers.parts.display.cluster_status(&report)?;
    match report.healthy {
        true => Ok(()),
        false => Err(Failure::new(exit::ERROR, "unhealthy cluster")),
    }
}

/// What a server without the status page tells elsewhere.
#[derive(Default)]
struct Etcd {
    version: Option<String>,
    /// From its client port.
    member: Option<MemberStatus>,
    /// Earlier releases of etch lack the page too.
    program: Option<&'static str>,
}

/// Asks the members without a status page. The result is by peer URL.
async fn ask_etcds(peers: &Peers, survey: &Survey) -> BTreeMap<String, Etcd> {
    let is_etcd = |(_, answer): &(&String, &Answer)| matches!(answer, Answer::Etcd(_));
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
    let answers: Vec<_> = answers.iter().flatten().map(|a| (member_status(a), a.server)).collect();
    let etcd = |(row, version): (Option<&Row>, _)| {
        let own = answers.iter().find(|(member, _)| row.is_some_and(|row| row.id == member.id));
        let (member, program) = own.cloned().unzip();
        Etcd { version, member, program: program.flatten() }
    };
    etcds.iter().map(|(url, _)| (*url).clone()).zip(rows().zip(versions).map(etcd)).collect()
}

/// The response of a client port in the form of the status page, without a member table.
fn member_status(client_port::Answer { status, .. }: &client_port::Answer) -> MemberStatus {
    // An alarm is reported as `memberID:123 alarm:NOSPACE`.
    let alarm = |error: &String| {
        let field = |name| error.split_whitespace().find_map(|word| word.strip_prefix(name));
        Some((field("memberID:").and_then(|id| id.parse().ok())?, field("alarm:")?.to_owned()))
    };
    let header = status.header.unwrap_or_default();
    MemberStatus {
        cluster: header.cluster_id,
        id: header.member_id,
        leader: status.leader,
        term: status.raft_term,
        applied: status.raft_applied_index,
        db_size: status.db_size.try_into().unwrap_or(0),
        alarms: status.errors.iter().filter_map(alarm).collect(),
        ..MemberStatus::default()
    }
}

fn row_at<'r>(rows: &'r [Row], url: &str) -> Option<&'r Row> {
    rows.iter().find(|row| row.peer_urls.iter().any(|own| own == url))
}

/// What the members know together.
struct Known<'a> {
    survey: &'a Survey,
    etcds: &'a BTreeMap<String, Etcd>,
    /// The running members that have told their state.
    members: Vec<&'a MemberStatus>,
    /// The newest member table, and the ID of its cluster.
    cluster: Option<u64>,
    table: &'a [Row],
    /// The leader's ID, or 0; `None` if no voter has told.
    leader: Option<u64>,
}

impl<'a> Known<'a> {
    fn new(survey: &'a Survey, etcds: &'a BTreeMap<String, Etcd>) -> Self {
        let of_etcds = etcds.values().filter_map(|etcd| etcd.member.as_ref());
        let members: Vec<_> = survey.running().map(|(.., member)| member).chain(of_etcds).collect();
        let rank = |answer: &&Answer| match answer.status().and_then(|s| s.member.as_ref()) {
            Some(member) => (member.leader != 0 && member.is_voter(), member.applied),
            None => (true, 0),
        };
        let newest = survey.answers.values().filter(|a| a.table().is_some()).max_by_key(rank);
        let (cluster, table) = newest.and_then(Answer::table).unzip();
        let table = table.unwrap_or_default();
        // A learner, or a voter that is cut off, may still name the leader of an earlier term.
        let votes = |id| table.iter().any(|row| row.id == id && !row.is_learner);
        let voters = members.iter().filter(|m| Some(m.cluster) == cluster && votes(m.id));
        let leader = voters.map(|member| (member.term, member.leader)).max().map(|(_, id)| id);
        Self { survey, etcds, members, cluster, table, leader }
    }

    /// The line of one URL; none if it is silent, and only an outdated table has it.
    fn line(&self, url: &str, answer: &Answer) -> Option<Line> {
        let row = row_at(answer.table().map_or(self.table, |(_, rows)| rows), url);
        let name = match (self.survey.name(url), row) {
            (name, Some(row)) if name == url && !row.name.is_empty() => &row.name,
            (name, _) => name,
        };
        let mut line = Line { name: name.into(), peer_url: url.into(), ..Line::default() };
        let mut id = row.map(|row| row.id);
        line.role = row.map(|row| if row.is_learner { "learner" } else { "voter" });
        let member = match answer {
            Answer::Silent(_) if row.is_none() && !self.survey.list.has_url(url) => return None,
            Answer::Silent(why) => {
                line.reason = Some(format!("no answer: {why}"));
                None
            }
            Answer::Etcd(_) => {
                let etcd = self.etcds.get(url);
                line.program = etcd.and_then(|etcd| etcd.program).or(Some("etcd"));
                line.version = etcd.and_then(|etcd| etcd.version.clone());
                etcd.and_then(|etcd| etcd.member.as_ref())
            }
            Answer::Etch(status) => {
                (line.program, line.version) = (Some("etch"), Some(status.version.clone()));
                (line.role, line.reason) = (Some(status.state.name()), status.reason.clone());
                id = status.member.as_ref().map(|member| member.id);
                status.member.as_ref()
            }
        };
        line.reached = line.program.is_some();
        line.id = id.map(|id| format!("{id:x}"));
        if id.is_some() && id == self.leader {
            line.role = Some("leader");
        }
        if let Some(member) = member {
            let same = self.members.iter().filter(|other| other.cluster == member.cluster);
            line.lag = same.map(|other| other.applied.saturating_sub(member.applied)).max();
            line.size = Some(member.db_size);
            line.integrity.clone_from(&member.integrity);
        }
        let alarms = self.alarms().into_iter().filter(|(owner, _)| Some(*owner) == id);
        line.alarms = alarms.map(|(_, alarm)| alarm.clone()).collect();
        Some(line)
    }

    /// The alarms, according to the member that has applied the most.
    fn alarms(&self) -> BTreeSet<&'a (u64, String)> {
        let ours = self.members.iter().filter(|member| Some(member.cluster) == self.cluster);
        ours.max_by_key(|member| member.applied).into_iter().flat_map(|m| &m.alarms).collect()
    }

    /// What is wrong with the cluster as a whole.
    fn problems(&self, lines: &[Line]) -> Vec<String> {
        let name = |url: &str| {
            let line = lines.iter().find(|line| line.peer_url == url);
            line.map_or(url, |line| &line.name).to_owned()
        };
        let answers = || self.survey.answers.iter();
        let ids = answers().filter_map(|(url, a)| Some((format!("{:x}", a.table()?.0), name(url))));
        let lists = answers().filter_map(|(url, answer)| {
            let status = answer.status().filter(|status| status.mode == Mode::AutoJoin)?;
            Some((status.list.to_string(), name(url)))
        });
        let mut problems = differences("The cluster IDs differ", ids);
        problems.extend(differences("The lists differ", lists));
        let is_empty = |answer: &Answer| answer.status().is_none_or(|s| s.state == State::Empty);
        let voters = || self.table.iter().filter(|row| !row.is_learner);
        let id = |row: &Row| Some(format!("{:x}", row.id));
        let up = voters().filter(|row| lines.iter().any(|l| l.reached && l.id == id(row))).count();
        let all = voters().count();
        if self.cluster.is_none() && self.survey.answers.values().all(is_empty) {
            problems.push(
                "No member that answers has data. `etchctl cluster init` founds a cluster.".into(),
            );
        } else if self.leader.map_or(2 * up <= all, |leader| leader == 0) {
            let count = format!(": {up} of {all} voters answer with their data");
            problems.push(format!("There is no leader{}.", if all > 0 { &count } else { "" }));
        }
        let is_shown = |id: u64| lines.iter().any(|line| line.id == Some(format!("{id:x}")));
        let others = self.alarms().into_iter().filter(|(id, _)| !is_shown(*id));
        problems.extend(
            others.map(|(id, alarm)| format!("Member {id:x} has raised the alarm {alarm}.")),
        );
        problems
    }
}

/// One note for each value, if the members do not all have the same.
fn differences(what: &str, values: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
    values.for_each(|(value, name)| names.entry(value).or_default().push(name));
    let note = |(value, names): (&String, &Vec<String>)| {
        format!("{what}: {value} on {}", names.join(", "))
    };
    if names.len() > 1 { names.iter().map(note).collect() } else { Vec::new() }
}

fn report(survey: &Survey, etcds: &BTreeMap<String, Etcd>) -> Report {
    let known = Known::new(survey, etcds);
    let mut members: Vec<Line> =
        survey.answers.iter().filter_map(|(url, a)| known.line(url, a)).collect();
    let mut notes = known.problems(&members);
    // A member with several peer URLs gets one line: that of a URL that answers.
    members.sort_by_key(|line| (line.name.clone(), line.id.clone(), !line.reached));
    members.dedup_by(|a, b| a.id.is_some() && (&a.name, &a.id) == (&b.name, &b.id));
    let is_well =
        |line: &Line| line.reason.is_none() && line.alarms.is_empty() && line.id.is_some();
    let is_intact = |data: &Integrity| data.damage.is_none() && data.difference.is_none();
    let healthy = notes.is_empty()
        && members.iter().all(|line| is_well(line) && line.integrity.iter().all(is_intact));
    for line in &members {
        let is_listed = survey.list == List::default() || survey.list.has_url(&line.peer_url);
        if !is_listed && line.role != Some("observer") {
            notes.push(format!("{} is not in the list.", line.name));
        }
    }
    if members.iter().any(|line| line.program == Some("etcd") && line.size.is_none()) {
        notes.push(
            "etcd tells its lag and size only on its client port, which may need --user or --cert."
                .into(),
        );
    }
    let leader = members.iter().find(|line| line.role == Some("leader")).map(|l| l.name.clone());
    Report { cluster: known.cluster.map(|id| format!("{id:x}")), leader, healthy, members, notes }
}

#[cfg(test)]
mod tests {
    use etch_membership::{Roster, Status};

    use super::super::fixtures::{CLUSTER, empty, etch, list, rows, silent, survey, url, voter};
    use super::*;

    #[test]
    fn a_mixed_cluster_shows_programs_lag_and_alarms() {
        let mut leader = voter("a", 1, 20);
        leader.member.as_mut().expect("it runs").alarms = vec![(3, "NOSPACE".into())];
        let etcd = Answer::Etcd(Roster { cluster: CLUSTER, members: rows() });
        let survey = survey([etch(leader), etch(voter("b", 1, 17)), etcd]);
        let etcds = [(url("c"), Etcd { version: Some("3.6.4".into()), ..Etcd::default() })];
        let report = report(&survey, &etcds.into());
        let want = "\
NAME  ID  ROLE    PROGRAM  VERSION  LAG  SIZE   ALARMS
a     1   leader  etch     1.2.3    0    20 kB  -
b     2   voter   etch     1.2.3    3    20 kB  -
c     3   voter   etcd     3.6.4    -    -      NOSPACE

etcd tells its lag and size only on its client port, which may need --user or --cert.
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
c: cannot remove its old self
The lists differ: a=http://a:1,b=http://b:1,c=http://c:1 on b
The lists differ: b=http://b:1,c=http://c:1 on c
There is no leader: 1 of 3 voters answer with their data.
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
";
        let why = || Some("why".to_owned());
        for (c, remark, healthy) in [
            (young(), "", true),
            (Integrity { uncompared: why(), ..young() }, "\nc: not compared: why\n", true),
            (Integrity { damage: why(), ..young() }, "\nc: damaged data: why\n", false),
            (Integrity { difference: why(), ..young() }, "\nc: different data: why\n", false),
        ] {
            assert_eq!(all(c), (format!("{table}{remark}"), healthy));
        }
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
