//! What really is the case, which no machine knows, and the invariants that are checked against it. Not here: that all
//! listed members vote in the end (`operator`).

use std::collections::BTreeSet;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::{RangeRequest, RangeResponse};
use etch_membership::{MemberStatus, Row};
use prost::Message as _;

use super::{Health, NAMES, OBSERVER, World, url};

/// By how much a recovery raises the revision.
const REVISION_RAISE: i64 = 1_000_000_000;
/// A removal may still be on its way for this long after the member was listed again.
const RELISTING_MS: u64 = 30_000;

/// A cluster's id, and how often it was recovered.
pub type Era = (u64, i64);

#[derive(Default)]
pub struct Truth {
    /// The cluster that was last founded or recovered.
    pub era: Era,
    /// Its members, as far as any of them has applied the log.
    pub members: Vec<Row>,
    applied: u64,
    /// The length of the operator's list, and when that has changed.
    pub listed: (usize, u64),
    /// The acknowledged keys that must exist.
    pub keys: BTreeSet<Bytes>,
    /// The cluster and member ids that have had a disk.
    owners: BTreeSet<(u64, u64)>,
    /// The eras that have begun, each with its first member.
    beginnings: BTreeSet<(Era, u64)>,
}

impl Truth {
    pub fn new(size: usize) -> Self {
        Self { listed: (size, 0), ..Self::default() }
    }

    pub fn voters(&self) -> impl Iterator<Item = &Row> {
        self.members.iter().filter(|row| !row.is_learner)
    }

    fn has(&self, id: u64) -> bool {
        self.members.iter().any(|row| row.id == id)
    }
}

fn era_of(status: &MemberStatus) -> Era {
    (status.cluster, status.revision / REVISION_RAISE)
}

impl World {
    /// The machine that has undamaged data of this member.
    pub fn keeper_of(&self, id: u64) -> Option<usize> {
        self.hosts.iter().position(|host| {
            host.data.is_some_and(|d| d.identity.member == id && d.health != Health::Damaged)
        })
    }

    /// Whether a majority of the voters have their data, without that of the machine `except`.
    pub fn majority_lives(&self, except: Option<usize>) -> bool {
        let keepers = self.truth.voters().filter_map(|row| self.keeper_of(row.id));
        keepers.filter(|host| Some(*host) != except).count() > self.truth.voters().count() / 2
    }

    /// An era begins when the member that has founded or recovered a cluster first starts. Its log then ends with a
    /// snapshot in which it is alone.
    pub fn record_start(&mut self, host: usize) {
        let Some(status) = self.running(host).map(|member| member.status()) else { return };
        let is_alone = matches!(&status.members[..], [only] if only.id == status.id);
        let era = era_of(&status);
        if is_alone && self.truth.beginnings.insert((era, status.id)) {
            if era.0 != self.truth.era.0 {
                self.truth.keys.clear();
            }
            self.truth.owners.insert((status.cluster, status.id));
            let truth = &mut self.truth;
            (truth.era, truth.applied, truth.members) = (era, status.applied, status.members);
        }
    }

    /// A member has applied a change of the membership.
    pub fn record_members(&mut self, host: usize) {
        let Some(status) = self.running(host).map(|member| member.status()) else { return };
        let truth = &mut self.truth;
        if era_of(&status) != truth.era || !truth.has(status.id) || status.applied <= truth.applied
        {
            return;
        }
        (truth.applied, truth.members) = (status.applied, status.members);
        let members = format!(
            "{:x?}",
            truth.members.iter().map(|m| (&m.name, m.id, m.is_learner)).collect::<Vec<_>>()
        );
        self.note(host, || format!("applies the members {members}"));
        if self.truth.voters().any(|row| row.peer_urls.contains(&url(OBSERVER))) {
            self.violation("the observer has a vote".into());
        }
    }

    /// A put that was sent in this era is acknowledged.
    pub fn record_write(&mut self, key: Bytes, sent_in: Era, cluster: u64, revision: i64) {
        self.stats.count("writes acknowledged");
        let era = (cluster, revision / REVISION_RAISE);
        if era == self.truth.era {
            self.truth.keys.insert(key);
        } else if era != sent_in {
            self.violation(format!("two clusters take writes: {era:x?} and {:x?}", self.truth.era));
        }
    }

    /// A surviving disk could be part of a cluster that takes writes.
    pub fn check_founding(&mut self, host: usize) {
        // A learner that has never heard from its leader has an ID, but neither a vote nor an entry.
        let has_data = |other: &usize| {
            let host = &self.hosts[*other];
            host.data
                .is_some_and(|d| d.health != Health::Intact || !self.recovery.is_empty(&host.disk))
        };
        if let Some(other) = (0..OBSERVER).find(has_data) {
            let (founder, other) = (NAMES[host], NAMES[other]);
            self.violation(format!("{founder} founds a second cluster: {other} has data"));
        }
    }

    pub fn check_new_disk(&mut self, host: usize, cluster: u64, id: u64) {
        if !self.truth.owners.insert((cluster, id)) {
            self.violation(format!("the id {id:x} gets a second disk on {}", NAMES[host]));
        }
    }

    pub fn check_removal(&mut self, id: u64) {
        let (size, since) = self.truth.listed;
        let is_listed = |host| host < 3 || host < size && self.now >= since + RELISTING_MS;
        let is_intact =
            |host: usize| self.hosts[host].data.is_some_and(|d| d.health == Health::Intact);
        let keeper = self.keeper_of(id).filter(|host| is_listed(*host) && is_intact(*host));
        if let Some(host) = keeper.filter(|_| self.truth.voters().any(|row| row.id == id)) {
            self.violation(format!(
                "the listed voter {} is removed, and has its data",
                NAMES[host]
            ));
        }
    }

    /// Even damaged data may be the last copy of a write, until a quorum has removed its member.
    pub fn check_set_aside(&mut self, host: usize) {
        if self.hosts[host].data.is_some_and(|data| self.truth.has(data.identity.member)) {
            self.violation(format!("{} sets its data aside before it is removed", NAMES[host]));
        }
    }

    pub fn check_is_damaged(&mut self, host: usize, why: &str) {
        if self.hosts[host].data.is_none_or(|data| data.health == Health::Intact) {
            self.violation(format!("{} finds damage that no fault has made: {why}", NAMES[host]));
        }
    }

    /// The keys that a running member has applied.
    fn keys(&self, host: usize) -> BTreeSet<Bytes> {
        let Some(member) = self.running(host) else { return BTreeSet::new() };
        let all =
            RangeRequest { key: "0".into(), range_end: ":".into(), ..RangeRequest::default() };
        let reply = member.node.state().store().range(&all).expect("the revision is the newest");
        let bytes = reply.into_bytes().expect("memory can be read");
        let response = RangeResponse::decode(bytes).expect("the store has encoded it");
        response.kvs.into_iter().map(|kv| kv.key).collect()
    }

    /// The operator confirms a recovery. It may lose the writes that no survivor has, if a majority of the disks is lost.
    pub fn accept_losses(&mut self, survivors: &BTreeSet<usize>) {
        if !self.majority_lives(None) {
            let kept: BTreeSet<Bytes> =
                survivors.iter().flat_map(|host| self.keys(*host)).collect();
            self.truth.keys.retain(|key| kept.contains(key));
        }
    }

    /// A member has completed a linearizable read that began after these keys were acknowledged.
    pub fn check_keys(&mut self, host: usize, keys: &BTreeSet<Bytes>) {
        self.stats.add("acknowledged writes looked up", keys.len() as u64);
        let lost = keys.difference(&self.keys(host)).count();
        if lost > 0 {
            self.violation(format!("{} has lost {lost} acknowledged writes", NAMES[host]));
        }
    }
}
