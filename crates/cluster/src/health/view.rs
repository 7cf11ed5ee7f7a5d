//! Combines the answers of a survey into one view of the cluster: the newest member table, the
//! leader and the alarms.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checks, Evidence, Vitals};
use crate::survey::label;
use crate::{List, MemberStatus, Mode, ProbeResult, Row, Status, Survey};

impl Survey {
    /// Probes the observers that members know of, and adds their answers. A removed observer is in
    /// no auto-join list and no member table, so the survey would otherwise miss it.
    pub async fn add_observers(&mut self, probe: impl AsyncFn(&[String]) -> Vec<ProbeResult>) {
        let known = self.checks().flat_map(|checks| &checks.observers);
        let new: BTreeSet<&String> = known.filter(|url| !self.answers.contains_key(*url)).collect();
        let urls: Vec<String> = new.into_iter().cloned().collect();
        let answers = probe(&urls).await;
        for (url, answer) in urls.into_iter().zip(answers) {
            // The observer may have been reconfigured to follow another cluster.
            let is_ours =
                |s: &Status| s.list.entries().iter().any(|e| self.answers.contains_key(&e.url));
            if answer.status().is_some_and(|s| s.mode == Mode::Observer && is_ours(s)) {
                self.answers.insert(url, answer);
            }
        }
    }

    /// Returns the self-check results of all processes that run etch.
    pub fn checks(&self) -> impl Iterator<Item = &Checks> {
        self.answers.values().filter_map(|answer| Some(&answer.status()?.checks))
    }
}

/// The cluster according to its most advanced members.
pub struct View<'a> {
    /// The survey that this view is based on.
    pub survey: &'a Survey,
    pub(super) evidence: &'a Evidence,
    /// The processes that answer, each under one of its URLs.
    pub(super) processes: Vec<(&'a str, &'a ProbeResult)>,
    /// The id of the cluster that has the newest member table.
    pub cluster: Option<u64>,
    /// The newest member table.
    pub table: &'a [Row],
    /// The leader's ID, or 0 if there is no leader. `None` if no member has reported either.
    pub leader: Option<u64>,
}

impl<'a> View<'a> {
    /// Builds the view from the answers in `survey` and from `evidence`.
    pub fn new(survey: &'a Survey, evidence: &'a Evidence) -> Self {
        let cluster_of = |answer: &ProbeResult| answer.table().map(|(id, _)| id);
        let rank = |answer: &&ProbeResult| {
            // The indexes of different clusters cannot be compared.
            let peers = survey.answers.values().filter(|a| cluster_of(a) == cluster_of(answer));
            match answer.member() {
                Some(us) => (us.leader != 0 && us.is_voter(), peers.count(), us.applied),
                None => (true, peers.count(), 0),
            }
        };
        let newest = survey.answers.values().filter(|a| a.table().is_some()).max_by_key(rank);
        let (cluster, table) = newest.and_then(ProbeResult::table).unzip();
        let table = table.unwrap_or_default();
        let processes = processes(survey);
        let mut view = Self { survey, evidence, processes, cluster, table, leader: None };
        // A learner, or a voter that is cut off, may still name the leader of an earlier term.
        let told = view.ours().map(|m| (view.votes(m.id), m.term, m.leader)).max();
        view.leader = told.filter(|(votes, _, id)| *votes || *id != 0).map(|(.., id)| id);
        view
    }

    /// Returns the status of the member that runs at `url`, if the member has reported one.
    pub fn member(&self, url: &str) -> Option<&'a MemberStatus> {
        self.survey.answers.get(url)?.member().or(self.evidence.etcds.get(url))
    }

    /// Returns the vitals of the member that runs at `url`. etcd has none.
    pub(super) fn vitals(&self, url: &str) -> Option<&'a Vitals> {
        self.survey.status(url)?.checks.vitals.as_ref()
    }

    /// Looks up `url` in the member table of the process at that URL, or in the newest table if
    /// that process has none.
    pub fn row(&self, url: &str) -> Option<&'a Row> {
        let own = self.survey.answers.get(url).and_then(ProbeResult::table);
        row_at(own.map_or(self.table, |(_, rows)| rows), url)
    }

    /// The name of the member at this URL, or else the URL.
    pub fn name(&self, url: &str) -> String {
        match (self.survey.name(url), self.row(url)) {
            (name, Some(row)) if name == url && !row.name.is_empty() => row.name.clone(),
            (name, _) => name.to_owned(),
        }
    }

    /// Returns how many applied entries `member` is behind the most advanced member of its cluster.
    pub fn lag(&self, member: &MemberStatus) -> u64 {
        let same = self.members().filter(|(_, other)| other.cluster == member.cluster);
        same.map(|(_, other)| other.applied.saturating_sub(member.applied)).max().unwrap_or(0)
    }

    /// Returns the alarms that any member reports. Members that were restored from different
    /// snapshots can have different alarms.
    pub fn alarms(&self) -> BTreeSet<&'a (u64, String)> {
        self.ours().flat_map(|member| &member.alarms).collect()
    }

    /// Returns whether only lagging members report `alarm`, which may then be disarmed already.
    pub(super) fn may_be_disarmed(&self, alarm: &(u64, String)) -> bool {
        !self.ours().any(|member| self.lag(member) == 0 && member.alarms.contains(alarm))
    }

    /// Returns whether a list expects a member at `url`. An observer's list does not follow changes
    /// of the membership, so it counts only while no member table is known.
    pub fn is_listed(&self, url: &str) -> bool {
        self.survey.list.has_url(url)
            && (self.table.is_empty() || self.lists().any(|(_, list)| list.has_url(url)))
    }

    /// Describes each sign of a split brain, such as different cluster IDs or two leaders. An
    /// election or a membership change can briefly cause some of these signs.
    pub fn splits(&self) -> Vec<String> {
        let tables = || self.processes.iter().filter_map(|(url, a)| Some((*url, a.table()?)));
        let ids = tables().map(|(url, (id, _))| (format!("{id:x}"), url));
        let mut found = self.differences("The cluster IDs differ", ids);
        let leaders = self.members().filter(|(_, member)| member.leader == member.id);
        let leaders: Vec<String> = leaders.map(|(url, _)| self.name(url)).collect();
        if leaders.len() > 1 {
            found.push(format!("There is more than one leader: {}.", leaders.join(", ")));
        }
        let mut urls: BTreeMap<(u64, u64), Vec<&str>> = BTreeMap::new();
        for (url, _) in &self.processes {
            self.identity(url).into_iter().for_each(|id| urls.entry(id).or_default().push(url));
        }
        for ((_, id), urls) in urls.iter().filter(|(_, urls)| urls.len() > 1) {
            found.push(format!("Member {id:x} runs more than once: at {}.", urls.join(", ")));
        }
        // Do not compare the member tables of learners, which are outdated while a learner catches
        // up.
        let counts =
            |url: &str| self.survey.answers[url].member().is_none_or(MemberStatus::is_voter);
        let ours = tables().filter(|(url, (id, _))| Some(*id) == self.cluster && counts(url));
        let described = ours.map(|(url, (_, rows))| (describe(rows), url));
        found.extend(self.differences("The member tables differ", described));
        found
    }

    /// Compares the values of `(value, peer URL)` pairs. Returns one message for each distinct
    /// value, or no message if all values are equal.
    pub(super) fn differences(
        &self,
        what: &str,
        values: impl Iterator<Item = (String, &'a str)>,
    ) -> Vec<String> {
        let mut names: BTreeMap<String, Vec<String>> = BTreeMap::new();
        values.for_each(|(value, url)| names.entry(value).or_default().push(self.name(url)));
        let text = |(value, names): (&String, &Vec<String>)| {
            format!("{what}: {value} on {}", names.join(", "))
        };
        if names.len() > 1 { names.iter().map(text).collect() } else { Vec::new() }
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&'a str, &'a MemberStatus)> {
        self.processes.iter().filter_map(|(url, _)| Some((*url, self.member(url)?)))
    }

    fn ours(&self) -> impl Iterator<Item = &'a MemberStatus> {
        self.members().map(|(_, member)| member).filter(|m| Some(m.cluster) == self.cluster)
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = (&'a str, &'a Status)> {
        self.processes.iter().filter_map(|(url, answer)| Some((*url, answer.status()?)))
    }

    /// Returns the member lists of the processes with `--auto-join`. Observers are excluded,
    /// because they use their lists only to find the cluster.
    pub(super) fn lists(&self) -> impl Iterator<Item = (&'a str, &'a List)> {
        self.statuses().filter(|(_, s)| s.mode == Mode::AutoJoin).map(|(url, s)| (url, &s.list))
    }

    pub(super) fn votes(&self, id: u64) -> bool {
        self.table.iter().any(|row| row.id == id && !row.is_learner)
    }

    pub(super) fn has_leader(&self) -> bool {
        self.leader.is_some_and(|id| id != 0)
    }

    /// The ids of the cluster and the member that run at this URL.
    pub(super) fn identity(&self, url: &str) -> Option<(u64, u64)> {
        match self.survey.answers.get(url)? {
            ProbeResult::Etcd(roster) => Some((roster.cluster, row_at(&roster.members, url)?.id)),
            answer => answer.member().map(|member| (member.cluster, member.id)),
        }
    }

    /// Returns the URL at which the member of `row` runs, preferring the row's own peer URLs.
    pub(super) fn url_of(&self, row: &'a Row) -> Option<&'a String> {
        let identity = (self.cluster?, row.id);
        let mut urls = row.peer_urls.iter().chain(self.survey.answers.keys());
        urls.find(|url| self.identity(url) == Some(identity))
    }

    pub(super) fn name_of(&self, id: u64) -> Option<String> {
        self.table.iter().find(|row| row.id == id).map(label)
    }
}

fn row_at<'r>(rows: &'r [Row], url: &str) -> Option<&'r Row> {
    rows.iter().find(|row| row.peer_urls.iter().any(|own| own == url))
}

fn processes(survey: &Survey) -> Vec<(&str, &ProbeResult)> {
    let mut all: Vec<_> = survey.answers.iter().map(|(url, a)| (url.as_str(), a)).collect();
    all.sort_by_key(|(url, _)| !survey.list.has_url(url));
    let mut etchs = BTreeSet::new();
    let mut etcds = BTreeSet::new();
    all.retain(|&(url, answer)| match answer {
        ProbeResult::Silent(_) => false,
        ProbeResult::Etch(status) => etchs.insert((status.instance, &status.name)),
        ProbeResult::Etcd(roster) => {
            row_at(&roster.members, url).is_none_or(|row| etcds.insert((roster.cluster, row.id)))
        }
    });
    all
}

/// Formats a member table for comparison. Names and client URLs are omitted, because old releases
/// of etcd did not keep them in the database.
fn describe(rows: &[Row]) -> String {
    let describe = |row: &Row| {
        let role = if row.is_learner { " (learner)" } else { "" };
        format!("{:x}={}{role}", row.id, row.peer_urls.join("+"))
    };
    let mut rows: Vec<String> = rows.iter().map(describe).collect();
    rows.sort();
    rows.join(",")
}
