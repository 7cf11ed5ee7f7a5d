//! The true state of the cluster, which only the simulator knows, and the `--auto-join` invariants
//! checked against it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etch_api::KeyRange;
use etch_cluster::health::Evidence;
use etch_cluster::{ProbeResult, Row, Survey, judge};
use etch_raft_node::Recovered;

use super::{Health, NAMES, OBSERVER, World};
use crate::history::Base;
use crate::world::eras::Era;
use crate::world::healing::keys_at;
use crate::world::record::Record;

/// A removal may still be on its way for this long after the member was listed again.
const RELISTING_MS: u64 = 30_000;

#[derive(Default)]
pub struct Truth {
    /// The cluster that was last founded or recovered.
    cluster: u64,
    /// The cluster's members, as of the latest membership change that any member has applied.
    pub members: Vec<Row>,
    applied: u64,
    /// The number of machines in the operator's member list, and the time in milliseconds at which the list last
    /// changed.
    pub listed: (usize, u64),
    /// The acknowledged keys that must exist.
    pub keys: BTreeSet<Bytes>,
    /// The cluster and member ids that have had a disk.
    owners: BTreeSet<(u64, u64)>,
    /// The era (incarnation of the cluster) that each member ID belongs to.
    pub eras: BTreeMap<u64, usize>,
    /// The first member of each cluster incarnation, and the revision to which a restore or a
    /// recovery has raised it.
    beginnings: BTreeSet<(u64, i64)>,
}

impl Truth {
    pub fn voters(&self) -> impl Iterator<Item = &Row> {
        self.members.iter().filter(|row| !row.is_learner)
    }

    fn has(&self, id: u64) -> bool {
        self.members.iter().any(|row| row.id == id)
    }
}

impl World {
    /// Returns the machine whose disk has the data of member `id`, unless that data is marked `Health::Damaged`.
    pub fn keeper_of(&self, id: u64) -> Option<usize> {
        self.auto.hosts.iter().position(|host| {
            host.data.is_some_and(|d| d.identity.member == id && d.health != Health::Damaged)
        })
    }

    /// Whether a majority of the voters have their data, without that of the machine `except`.
    pub fn majority_lives(&self, except: Option<usize>) -> bool {
        let keepers = self.auto.truth.voters().filter_map(|row| self.keeper_of(row.id));
        keepers.filter(|host| Some(*host) != except).count() > self.auto.truth.voters().count() / 2
    }

    /// Records that a member has started on `host`. The first start of a member that has created or recovered a cluster
    /// begins a new era (incarnation of the cluster). That member's log then ends with a snapshot in which it is the
    /// only member.
    pub fn record_start(&mut self, host: usize, recovered: &Recovered) {
        let id = recovered.identity.member;
        let cluster = recovered.identity.cluster;
        let state = &recovered.member.state;
        let truth = &mut self.auto.truth;
        let members: Vec<Row> = state.members().iter().cloned().collect();
        let revision = state.store().revision();
        let lessor = state.lessor();
        let is_alone = matches!(&members[..], [only] if only.id == id);
        let raised_to = state.members().last_raise().revision;
        // A member that has joined is alone too, if repairs have removed all others.
        let continues = truth.eras.get(&id).is_some_and(|era| {
            self.eras[*era].base.as_ref().map_or(0, |base| base.revision) == raised_to
        });
        if is_alone && !continues && truth.beginnings.insert((id, raised_to)) {
            if cluster != truth.cluster {
                truth.keys.clear();
            }
            truth.owners.insert((cluster, id));
            truth.eras.insert(id, self.eras.len());
            (truth.cluster, truth.applied, truth.members) = (cluster, state.index(), members);
            let with_ttl = |lease| Some((lease, lessor.granted_ttl(lease)?));
            let base = (revision > 1).then(|| Base {
                revision,
                keys: keys_at(state.store(), 0).expect("memory can be read"),
                leases: lessor.leases(0).into_iter().filter_map(with_ttl).collect(),
            });
            self.eras.push(Era { record: Record::after(state.index()), base, ..Era::default() });
            (self.seen_revision, self.compacted) = (revision, state.store().compact_revision());
        }
        let m = &mut self.members[host];
        if m.row.id != id {
            m.handed.clear();
            m.stopped_at = 0;
        }
        (m.row.id, m.era) = (id, truth.eras[&id]);
    }

    pub fn is_in_last_era(&self, host: usize) -> bool {
        self.members[host].era + 1 == self.eras.len()
    }

    /// Updates the simulator's record of the cluster's membership after the member on `host` has applied a membership
    /// change.
    pub fn record_members(&mut self, host: usize) {
        let Some(status) = self.running(host).map(|member| member.status()) else { return };
        let is_current = self.is_in_last_era(host);
        let truth = &mut self.auto.truth;
        if !is_current || !truth.has(status.id) || status.applied <= truth.applied {
            return;
        }
        (truth.applied, truth.members) = (status.applied, status.members);
        let members = format!(
            "{:x?}",
            truth.members.iter().map(|m| (&m.name, m.id, m.is_learner)).collect::<Vec<_>>()
        );
        self.note_on(host, || format!("applies the members {members}"));
        if self.auto.truth.voters().any(|row| row.peer_urls.contains(&self.url(OBSERVER))) {
            self.violation("the observer has a vote".into());
        }
    }

    /// Records an acknowledged put, which was sent during the era (incarnation of the cluster) `sent_in` and
    /// acknowledged by a member of `era`. Reports a violation if a replaced cluster acknowledged a put that was sent
    /// after its replacement.
    pub fn record_write(&mut self, key: Bytes, sent_in: usize, era: usize) {
        self.stats.count("writes acknowledged");
        let last = self.eras.len() - 1;
        if era == last {
            self.auto.truth.keys.insert(key);
        } else if era != sent_in {
            self.violation(format!("two clusters take writes: those of the eras {era} and {last}"));
        }
    }

    /// Checks that no machine has data when a cluster is created. That data could belong to a
    /// cluster that still accepts writes.
    pub fn check_may_create(&mut self, host: usize) {
        // A learner that has never heard from its leader has an ID, but neither a vote nor an entry.
        let has_data = |other: &usize| {
            let host = &self.auto.hosts[*other];
            host.data.is_some_and(|d| {
                d.health != Health::Intact || !self.directory().is_empty(&self.members[*other].disk)
            })
        };
        if let Some(other) = (0..OBSERVER).find(has_data) {
            let founder = NAMES[host];
            let other = NAMES[other];
            self.violation(format!("{founder} founds a second cluster: {other} has data"));
        }
    }

    pub fn check_new_disk(&mut self, host: usize, cluster: u64, id: u64) {
        if !self.auto.truth.owners.insert((cluster, id)) {
            self.violation(format!("the id {id:x} gets a second disk on {}", NAMES[host]));
        }
    }

    pub fn check_removal(&mut self, id: u64) {
        let (size, since) = self.auto.truth.listed;
        let is_listed = |host| host < 3 || host < size && self.now_ms() >= since + RELISTING_MS;
        let is_intact =
            |host: usize| self.auto.hosts[host].data.is_some_and(|d| d.health == Health::Intact);
        let keeper = self.keeper_of(id).filter(|host| is_listed(*host) && is_intact(*host));
        if let Some(host) = keeper.filter(|_| self.auto.truth.voters().any(|row| row.id == id)) {
            self.violation(format!(
                "the listed voter {} is removed, and has its data",
                NAMES[host]
            ));
        }
    }

    /// Checks that `host` moves its data directory aside only after its member was removed from the cluster. Until
    /// then, even damaged data may be the last copy of a write.
    pub fn check_set_aside(&mut self, host: usize) {
        if self.auto.hosts[host].data.is_some_and(|data| self.auto.truth.has(data.identity.member))
        {
            self.violation(format!("{} sets its data aside before it is removed", NAMES[host]));
        }
    }

    pub fn check_is_damaged(&mut self, host: usize, why: &str) {
        if self.auto.hosts[host].data.is_none_or(|data| data.health == Health::Intact) {
            self.violation(format!("{} finds damage that no fault has made: {why}", NAMES[host]));
        }
    }

    /// Checks that a cluster reported as healthy is a single cluster that can lose any one disk:
    /// the other voters form a quorum, and the repair would remove the right member.
    pub fn check_health(&mut self) {
        let size = self.auto.truth.listed.0;
        let answer = |host| {
            self.status(host)
                .map_or(ProbeResult::Silent("down".into()), |s| ProbeResult::Etch(s.into()))
        };
        let is_asked = |host: &usize| {
            *host < size
                || self.auto.truth.members.iter().any(|row| row.peer_urls == [self.url(*host)])
        };
        let answers =
            (0..NAMES.len()).filter(is_asked).map(|host| (self.url(host), answer(host))).collect();
        let survey = Survey { list: self.auto.hosts[0].list.clone(), answers };
        if !judge(&survey, &Evidence::default()).is_healthy() {
            return self.stats.count("judged unhealthy");
        }
        self.stats.count("judged healthy");
        for (host, name) in NAMES.iter().enumerate().take(survey.list.entries().len().max(3)) {
            let is_own = |row: &Row| {
                self.keeper_of(row.id) == Some(host) && row.peer_urls == [self.url(host)]
            };
            let votes = self.running(host).is_some() && self.auto.truth.voters().any(is_own);
            if !votes || !self.is_in_last_era(host) || !self.majority_lives(Some(host)) {
                self.violation(format!(
                    "the cluster is judged healthy, but {name} is no voter that it can lose"
                ));
            }
        }
    }

    /// The keys that a running member has applied.
    fn keys(&self, host: usize) -> BTreeSet<Bytes> {
        let Some(member) = self.running(host) else { return BTreeSet::new() };
        // Read the keys from the in-memory index, because the values in the database may be damaged.
        let all = KeyRange::new(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
        let found = member.node.state().store().find_keys(&all, b"", None, usize::MAX, usize::MAX);
        found.keys.into_iter().map(|(key, _)| key.into()).collect()
    }

    /// Stops expecting the acknowledged keys that none of the `survivors` has, because the operator has confirmed a
    /// recovery. Does nothing if a majority of the voters still have their data.
    pub fn accept_losses(&mut self, survivors: &BTreeSet<usize>) {
        if !self.majority_lives(None) {
            let kept: BTreeSet<Bytes> =
                survivors.iter().flat_map(|host| self.keys(*host)).collect();
            self.auto.truth.keys.retain(|key| kept.contains(key));
        }
    }

    /// Checks that a member has all acknowledged `keys`. The member must have completed a
    /// linearizable read after their acknowledgment.
    pub fn check_keys(&mut self, host: usize, keys: &BTreeSet<Bytes>) {
        self.stats.add("acknowledged writes looked up", keys.len() as u64);
        let lost = keys.difference(&self.keys(host)).count();
        if lost > 0 {
            self.violation(format!("{} has lost {lost} acknowledged writes", NAMES[host]));
        }
    }
}
