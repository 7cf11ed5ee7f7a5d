//! The events that this member has seen since its start: elections, changes of members, lost
//! connections, restarts, repairs and alarms. Its state is polled, so what lasts less than the interval may
//! be missing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use etch_api::pb::etcdserverpb::AlarmType;
use etch_member::Member;
use etch_member::clock::unix_ms;
use futures_util::future::join;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::Notify;

use super::cluster::{Cluster, Line};
use crate::shared::Shared;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_EVENTS: usize = 100;

/// An entry in the console's list of cluster events.
#[derive(Clone, Debug, Serialize)]
pub struct Event {
    /// Milliseconds since 1970.
    at: u64,
    text: String,
}

/// The newest events.
#[derive(Default)]
pub struct Events(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    events: VecDeque<Event>,
    /// The last known start time of each member, by peer URL.
    starts: BTreeMap<String, u64>,
    /// The time of each member's last repair that has an event, by peer URL.
    repairs: BTreeMap<String, u64>,
}

impl Inner {
    fn add(&mut self, at: u64, text: String) {
        let place = self.events.partition_point(|event| event.at > at);
        self.events.insert(place, Event { at, text });
        self.events.truncate(MAX_EVENTS);
    }

    /// Replaces the IDs of members with their names. A member can connect and lead before it has published its name.
    fn name_members(&mut self, view: &View) {
        for (id, (name, _)) in &view.members {
            let id = format!("{id:x}");
            for event in &mut self.events {
                event.text = event.text.replace(&id, name);
            }
        }
    }
}

impl Events {
    /// Returns the recorded events, newest first.
    pub fn list(&self) -> Vec<Event> {
        self.0.lock().events.iter().cloned().collect()
    }

    /// Records an event for each member that has started, restarted or replaced damaged data since the
    /// last call.
    pub fn note_members(&self, lines: &[Line]) {
        let mut inner = self.0.lock();
        inner.starts.retain(|url, _| lines.iter().any(|line| line.peer_url == *url));
        inner.repairs.retain(|url, _| lines.iter().any(|line| line.peer_url == *url));
        for line in lines {
            let noted = inner.repairs.get(&line.peer_url).copied().unwrap_or(0);
            for &at in line.repaired_at.iter().filter(|at| **at > noted) {
                let text = format!("{} found damaged data, and began to replace it.", line.name);
                inner.add(at.saturating_mul(1000), text);
                inner.repairs.insert(line.peer_url.clone(), at);
            }
            let Some(started) = line.vitals.as_ref().map(|vitals| vitals.started) else { continue };
            match inner.starts.insert(line.peer_url.clone(), started) {
                None => inner.add(started, format!("{} has started.", line.name)),
                Some(old) if old != started => {
                    inner.add(started, format!("{} has restarted.", line.name))
                }
                Some(_) => {}
            }
        }
    }

    /// Records events for as long as it is polled.
    pub async fn record(&self, shared: &Shared, cluster: &Cluster) {
        let connected = Notify::new();
        let poll = async {
            let mut before = View::of(shared);
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let now = View::of(shared);
                now.changes(&before)
                    .into_iter()
                    .for_each(|text| self.0.lock().add(unix_ms(), text));
                if now.members != before.members {
                    self.0.lock().name_members(&now);
                }
                if !now.connected.is_subset(&before.connected) {
                    connected.notify_one();
                }
                before = now;
            }
        };
        // Poll the members after each new connection, since only a member itself knows whether it
        // has restarted.
        let ask = async {
            loop {
                connected.notified().await;
                self.note_members(&cluster.round(shared).await.lines);
            }
        };
        join(poll, ask).await;
    }
}

/// A member's name, or else its id.
pub fn name(member: &Member, id: u64) -> String {
    let name = member.members().get(id).map(|row| row.name.clone());
    name.filter(|name| !name.is_empty()).unwrap_or_else(|| format!("{id:x}"))
}

/// The kind of each alarm, and the name of its member.
fn alarms(member: &Member) -> Vec<(&'static str, String)> {
    let alarms = member.alarms().list(AlarmType::None);
    let kind = |kind| AlarmType::try_from(kind).unwrap_or(AlarmType::None).as_str_name();
    alarms.iter().map(|alarm| (kind(alarm.alarm), name(member, alarm.member_id))).collect()
}

/// A snapshot of the cluster state. Events are the differences between consecutive snapshots.
struct View {
    /// Whether this member has published its name. Until then it applies changes from before it joined.
    has_joined: bool,
    /// The leader's id and its term.
    leader: Option<(u64, u64)>,
    /// The name of each member, and whether it is a learner.
    members: BTreeMap<u64, (String, bool)>,
    connected: BTreeSet<u64>,
    alarms: Vec<(&'static str, String)>,
}

impl View {
    fn of(shared: &Shared) -> Self {
        let member = &*shared.member;
        let rows: Vec<_> = member.members().iter().cloned().collect();
        let list = shared.role.list();
        let members = rows.iter().map(|row| {
            let listed = list
                .entries()
                .iter()
                .find(|entry| row.name.is_empty() && row.peer_urls.contains(&entry.url));
            (
                row.id,
                (
                    listed.map_or_else(|| name(member, row.id), |entry| entry.name.clone()),
                    row.is_learner,
                ),
            )
        });
        let is_connected = |id: &u64| member.peers.transport.active_since(*id).is_some();
        Self {
            leader: Some((member.view.leader(), member.view.term())).filter(|(id, _)| *id != 0),
            has_joined: rows
                .iter()
                .any(|row| row.id == member.identity.member && !row.name.is_empty()),
            members: members.collect(),
            connected: rows.iter().map(|row| row.id).filter(is_connected).collect(),
            alarms: alarms(member),
        }
    }

    fn changes(&self, before: &Self) -> Vec<String> {
        let mut texts = Vec::new();
        // Removals come first, because a member that is replaced is removed before it is added again.
        let removed = before
            .members
            .iter()
            .filter(|(id, _)| before.has_joined && !self.members.contains_key(id));
        texts.extend(removed.map(|(_, (name, _))| format!("{name} was removed.")));
        for (id, (name, is_learner)) in &self.members {
            match (before.members.get(id), is_learner) {
                _ if !before.has_joined => {}
                (None, true) => texts.push(format!("{name} was added as a learner.")),
                (None, false) => texts.push(format!("{name} was added as a voter.")),
                (Some((_, true)), false) => texts.push(format!("{name} was promoted to a voter.")),
                _ => {}
            }
            match (before.connected.contains(id), self.connected.contains(id)) {
                (true, false) => texts.push(format!("The connection to {name} was lost.")),
                (false, true) => texts.push(format!("{name} is connected.")),
                _ => {}
            }
        }
        match self.leader {
            _ if self.leader == before.leader => {}
            None => texts.push("The leader was lost.".into()),
            Some((id, term)) => {
                let name =
                    self.members.get(&id).map_or(format!("{id:x}"), |(name, _)| name.clone());
                texts.push(format!("{name} is the leader in term {term}."));
            }
        }
        for (has, lacks, what) in [(self, before, "raised"), (before, self, "disarmed")] {
            let changed = has.alarms.iter().filter(|alarm| !lacks.alarms.contains(alarm));
            texts.extend(
                changed.map(|(kind, name)| format!("The alarm {kind} of {name} was {what}.")),
            );
        }
        texts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_gets_its_name_when_it_has_published_the_name() {
        const ID: u64 = 0x4e07_46c5_bf53_873a;
        let view = |leader, members: &[(u64, &str)]| View {
            has_joined: false,
            leader,
            members: members.iter().map(|&(id, name)| (id, (name.to_owned(), false))).collect(),
            connected: BTreeSet::new(),
            alarms: Vec::new(),
        };
        let mut inner = Inner::default();
        for text in view(Some((ID, 2)), &[]).changes(&view(None, &[])) {
            inner.add(0, text);
        }
        inner.name_members(&view(None, &[(ID, "m1")]));
        assert_eq!(inner.events[0].text, "m1 is the leader in term 2.");
    }

    #[test]
    fn a_member_that_joins_does_not_report_the_past() {
        let view = |has_joined, id| View {
            has_joined,
            leader: None,
            members: [(id, (format!("m{id}"), false))].into(),
            connected: BTreeSet::new(),
            alarms: Vec::new(),
        };
        assert!(view(true, 2).changes(&view(false, 1)).is_empty());
        assert_eq!(
            view(true, 2).changes(&view(true, 1)),
            ["m1 was removed.", "m2 was added as a voter."]
        );
    }
}
