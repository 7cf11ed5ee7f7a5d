//! Surveys: probing the peer ports of all members once, and looking up their answers.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::anyhow;
use serde::{Deserialize, Serialize};

use crate::{List, MemberStatus, Mode, Row, Status};

/// The members of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Roster {
    /// The cluster's id.
    pub cluster: u64,
    /// The cluster's members.
    pub members: Vec<Row>,
}

/// The answer of one peer port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProbeResult {
    /// The peer did not answer, for the given reason.
    Silent(String),
    /// The status page of an etch process.
    Etch(Box<Status>),
    /// The `/members` response of a server that has no status page, such as etcd.
    Etcd(Roster),
}

impl ProbeResult {
    /// Returns the status that the peer has reported, or `None` if the peer is silent or runs etcd.
    pub fn status(&self) -> Option<&Status> {
        if let Self::Etch(status) = self { Some(status) } else { None }
    }

    /// Checks that `answer`, received from a process's own peer URL, carries that process's
    /// `instance` ID.
    pub fn check_own(answer: Option<&Self>, url: &str, instance: u64) -> anyhow::Result<()> {
        match answer {
            Some(Self::Etch(status)) if status.instance == instance => Ok(()),
            Some(Self::Silent(why)) => {
                Err(anyhow!("the member cannot reach its own peer URL: {why}"))
            }
            _ => Err(anyhow!("another process answers at its peer URL {url}")),
        }
    }

    /// Returns the status of the peer's running member, or `None` if the peer is silent, runs etcd
    /// or runs no member.
    pub(crate) fn member(&self) -> Option<&MemberStatus> {
        self.status()?.member.as_ref()
    }

    /// The cluster's id and member table, if a member runs.
    pub fn table(&self) -> Option<(u64, &[Row])> {
        match self {
            Self::Silent(_) => None,
            Self::Etch(status) => status.member.as_ref().map(|m| (m.cluster, &m.members[..])),
            Self::Etcd(roster) => Some((roster.cluster, &roster.members)),
        }
    }
}

/// The result of probing the listed members, and the other members in their member tables.
///
/// A member sends its survey as JSON to `etchctl`, which may be of another release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The auto-join list that was probed.
    pub list: List,
    /// The answers by peer URL.
    pub answers: BTreeMap<String, ProbeResult>,
}

impl Survey {
    /// Probes the peer URLs in `list` and `more`. Then probes any further peer URLs in the member
    /// tables that those peers have returned.
    pub async fn take(
        list: List,
        more: &[String],
        probe: impl AsyncFn(&[String]) -> Vec<ProbeResult>,
    ) -> Self {
        let listed = list.entries().iter().map(|entry| &entry.url);
        let first: Vec<String> = distinct(listed.chain(more));
        let answers = probe(&first).await;
        let mut answers: BTreeMap<_, _> = first.into_iter().zip(answers).collect();
        let rows = answers.values().filter_map(ProbeResult::table).flat_map(|(_, rows)| rows);
        let urls = rows.flat_map(|row| &row.peer_urls);
        let second = distinct(urls.filter(|url| !answers.contains_key(*url)));
        if !second.is_empty() {
            let more = probe(&second).await;
            answers.extend(second.into_iter().zip(more));
        }
        Self { list, answers }
    }

    /// The status page at this URL.
    pub fn status(&self, url: &str) -> Option<&Status> {
        self.answers.get(url)?.status()
    }

    /// The name of the member at this URL, or else the URL.
    pub fn name<'a>(&'a self, url: &'a str) -> &'a str {
        let listed = self.list.entries().iter().find(|entry| entry.url == url).map(|e| &e.name);
        let name = listed.or_else(|| self.status(url).map(|status| &status.name));
        name.map_or(url, String::as_str)
    }

    /// The running members that have a status page, with their URLs.
    pub fn running(&self) -> impl Iterator<Item = (&str, &Status, &MemberStatus)> {
        self.answers.iter().filter_map(|(url, answer)| {
            let status = answer.status()?;
            Some((url.as_str(), status, status.member.as_ref()?))
        })
    }

    /// The voters of this cluster that have `--auto-join`.
    pub(crate) fn managed_voters(
        &self,
        cluster: u64,
    ) -> impl Iterator<Item = (&str, &Status, &MemberStatus)> {
        self.running().filter(move |(_, status, member)| {
            status.mode == Mode::AutoJoin && member.cluster == cluster && member.is_voter()
        })
    }

    /// The names of the listed members that run, by the id of their cluster.
    pub fn clusters(&self) -> BTreeMap<u64, Vec<&str>> {
        let mut clusters: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
        for entry in self.list.entries() {
            if let Some((cluster, _)) = self.answers.get(&entry.url).and_then(ProbeResult::table) {
                clusters.entry(cluster).or_default().push(&entry.name);
            }
        }
        clusters
    }

    /// A message if the listed members are in more than one cluster.
    pub fn conflict(&self) -> Option<String> {
        let show = |(id, names): (&u64, &Vec<&str>)| format!("{id:x} on {}", names.join(", "));
        let clusters: Vec<String> = self.clusters().iter().map(show).collect();
        let shown = clusters.join(" and ");
        (clusters.len() > 1)
            .then(|| format!("the listed members are in different clusters: {shown}"))
    }

    /// Returns a message with the name and reason of the first listed member in the `Held` state,
    /// in which a process refuses to use its data directory.
    pub(crate) fn held(&self) -> Option<String> {
        self.list.entries().iter().find_map(|entry| {
            let status = self.status(&entry.url).filter(|s| s.state == crate::State::Held)?;
            Some(format!("{} is held: {}", entry.name, status.reason.as_deref()?))
        })
    }

    /// The names of the listed members that do not answer.
    pub fn silent(&self) -> Vec<&str> {
        let is_silent = |url| matches!(self.answers.get(url), None | Some(ProbeResult::Silent(_)));
        let silent = self.list.entries().iter().filter(|entry| is_silent(&entry.url));
        silent.map(|entry| entry.name.as_str()).collect()
    }

    /// Whether every listed member answers, and none runs a voter of `cluster` or may still start one.
    pub(crate) fn has_lost(&self, cluster: u64) -> bool {
        let mut statuses = self.answers.values().filter_map(ProbeResult::status);
        let may_start = |s: &Status| matches!(s.state, crate::State::Starting | crate::State::Held);
        self.silent().is_empty() && !statuses.any(may_start) && self.callable(cluster).is_empty()
    }

    /// Returns the rows of all member tables that members of `cluster` have reported.
    pub(crate) fn rows(&self, cluster: u64) -> impl Iterator<Item = &Row> {
        let tables = self.answers.values().filter_map(ProbeResult::table);
        tables.filter(move |(id, _)| *id == cluster).flat_map(|(_, rows)| rows)
    }

    /// Returns the peer URL of the etch process that reports that it runs or is starting the member
    /// `id` of `cluster`.
    pub(crate) fn find(&self, cluster: u64, id: u64) -> Option<&str> {
        let has_it = |status: &Status| {
            let starts = status.stored.as_ref().filter(|_| status.state == crate::State::Starting);
            status.member.as_ref().or(starts).is_some_and(|m| (m.cluster, m.id) == (cluster, id))
        };
        let found = self.answers.iter().find(|(_, answer)| answer.status().is_some_and(has_it));
        found.map(|(url, _)| url.as_str())
    }

    /// Returns the size of the largest database in `cluster`. etcd members do not report a size.
    pub(crate) fn database_bytes(&self, cluster: u64) -> u64 {
        let members = self.running().filter(|(.., member)| member.cluster == cluster);
        members.map(|(.., member)| member.db_size).max().unwrap_or(0)
    }

    /// Returns `true` if the member of `row` is or might be running in `cluster`. A process that
    /// has lost its data does not count.
    pub(crate) fn may_run(&self, cluster: u64, row: &Row) -> bool {
        let may_be_it = |answer: &ProbeResult| match answer {
            ProbeResult::Silent(_) => false,
            ProbeResult::Etcd(roster) => roster.cluster == cluster,
            ProbeResult::Etch(status) => {
                status.member.is_none() && status.state == crate::State::Starting
            }
        };
        self.find(cluster, row.id).is_some()
            || row.peer_urls.iter().filter_map(|url| self.answers.get(url)).any(may_be_it)
    }

    /// Whether the member of `row` is running, and has reported damage in its database.
    pub(crate) fn is_damaged(&self, row: &Row) -> bool {
        self.running().any(|(.., member)| member.id == row.id && member.damage().is_some())
    }

    /// Returns the members to send calls to: the running members of `cluster` that are voters in
    /// any member table. Damaged members refuse calls while an intact voter exists, so they are
    /// returned only if there is none.
    pub(crate) fn callable(&self, cluster: u64) -> Vec<Row> {
        // Each member's own row comes last, so that it overrides the rows from other member tables,
        // which may have its old client URLs.
        let own =
            self.running().filter(|(.., m)| m.cluster == cluster).filter_map(|(.., m)| m.row());
        let rows = self.rows(cluster).chain(own);
        let serves = |row: &&Row| !row.is_learner && !row.client_urls.is_empty();
        let rows = rows.filter(serves).filter(|row| self.may_run(cluster, row));
        let by_id: BTreeMap<u64, &Row> = rows.map(|row| (row.id, row)).collect();
        let is_damaged = |row: &Row| self.is_damaged(row);
        let (damaged, intact): (Vec<_>, Vec<_>) =
            by_id.into_values().cloned().partition(is_damaged);
        if intact.is_empty() { damaged } else { intact }
    }
}

fn distinct<'a>(urls: impl Iterator<Item = &'a String>) -> Vec<String> {
    urls.collect::<BTreeSet<_>>().into_iter().cloned().collect()
}

/// Returns a member's name for messages. A member that has never started has no name, so its peer
/// URLs are used instead.
pub(crate) fn label(row: &Row) -> String {
    if row.name.is_empty() { row.peer_urls.join(",") } else { row.name.clone() }
}

/// The names of several members, sorted: the order of ids differs from one cluster to the next.
pub(crate) fn labels<'a>(rows: impl IntoIterator<Item = &'a Row>) -> Vec<String> {
    let mut labels: Vec<String> = rows.into_iter().map(label).collect();
    labels.sort();
    labels
}

/// Joins names as English text: `a`, `a and b`, or `a, b and c`.
pub fn enumerate(names: &[String]) -> String {
    match names {
        [most @ .., last] if !most.is_empty() => format!("{} and {last}", most.join(", ")),
        _ => names.concat(),
    }
}
