//! The liveness checks after the last fault. Within a bounded time there must be a leader, a write
//! and a read must succeed, watches must drain, and expired leases must be revoked. If a member's
//! disk hangs, the other members must first make progress without it.

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::{self as pb, AlarmType, alarm_request::AlarmAction};
use etch_api::pb::mvccpb::KeyValue;
use etch_disk::fs::mem::Crash;
use etch_raft_node::RaftStatus;
use etch_state::mvcc::Store;
use prost::Message as _;

use super::avoiding::HANDOVER_BOUND;
use super::member::{Caller, Command};
use super::nemesis::FOR_GOOD;
use super::workload::TTL_MAX;
use super::{Event, World};
use crate::history::{Observation, Outcome, Request, Response};
use crate::params::{MS, SECOND};

/// How long after the end of the faults all must be well.
const BOUND: u64 = 40 * SECOND;
/// The mean interval between checks of whether the cluster has recovered.
const LOOK: u64 = 250 * MS;
/// The interval at which the simulated operator clears alarms.
const KEEP: u64 = 5 * SECOND;
/// Leases that live longer than this are not waited for.
const LONG_TTL: i64 = 1000;
/// An upper bound on the quota bytes that the final probe write needs.
pub const PROBE_COST: u64 = 512;

/// The write and the read that must pass at the end.
#[derive(Debug, Default)]
pub struct Probe {
    /// The revision of the probe write, once that write has succeeded.
    written: Option<i64>,
    /// Whether the read after the probe write has completed.
    read: bool,
    /// The client that sends the probes, once chosen.
    client: Option<usize>,
}

/// All keys at a revision; at the newest for 0.
pub fn keys_at(store: &Store, revision: i64) -> Option<Vec<KeyValue>> {
    let all = Bytes::from_static(b"\0");
    let request =
        pb::RangeRequest { key: all.clone(), range_end: all, revision, ..Default::default() };
    let body = store.range(&request).ok()?.into_bytes().ok()?;
    Some(pb::RangeResponse::decode(body).ok()?.kvs)
}

impl World {
    /// Ends the phase of faults and load, and wakes all members and stalled watch clients so that the cluster can
    /// recover.
    pub(super) fn heal(&mut self) {
        self.healed = true;
        self.end_faults();
        self.wake_readers();
        for member in 0..self.members.len() {
            self.wake_node(member);
        }
        // Members with `--auto-join` first have their time for repairs.
        if !self.options.is_auto_join {
            self.expect_recovery();
        }
    }

    /// Starts the deadline by which the cluster must recover.
    pub(super) fn expect_recovery(&mut self) {
        self.history.healed_ns = Some(self.now);
        self.after(LOOK, Event::Look);
    }

    /// The operator's periodic maintenance.
    pub(super) fn keep(&mut self) {
        if !self.healed {
            self.clear_alarms();
            let check = |raft: RaftStatus| assert!(raft.applied <= raft.commit, "{raft:?}");
            for member in self.live() {
                self.tell(member, Command::Status(Box::new(check)));
            }
            self.after(KEEP, Event::Keep);
        }
    }

    /// Checks whether the cluster has recovered. Ends the run, reports a timeout, or schedules the
    /// next check.
    pub(super) fn look(&mut self) {
        self.clear_alarms();
        let hung = self.members.iter().position(|m| m.disk_hangs_until == FOR_GOOD);
        let waits = match hung {
            Some(hung) => Some(self.go_on_without(hung)),
            None => self.what_is_wrong(),
        };
        let healed = self.history.healed_ns.unwrap_or(0);
        match waits {
            None => {
                self.mark_drained();
                for member in self.servers() {
                    self.observe(member);
                }
                self.done = true;
            }
            Some(why) if self.now > self.due_since(healed) + BOUND => {
                self.violation(format!(
                    "{} s after the last fault {why}",
                    (self.now - healed) / SECOND
                ));
            }
            Some(_) => {
                // Use random intervals. Progress notifications are periodic, so one could otherwise
                // be in flight at every check.
                let delay = LOOK / 2 + self.rng.below(LOOK);
                self.after(delay, Event::Look);
            }
        }
    }

    /// Waits for another leader and a successful write and read while a member's disk hangs, then
    /// reboots that member. Returns the condition that is still pending.
    fn go_on_without(&mut self, hung: usize) -> String {
        let Some(leader) = self.leader() else { return "there is no leader".into() };
        let waits = self.probe(leader);
        if leader == hung {
            // Keep writing, because the leader detects its hung disk only through a blocked write.
            self.probe = Probe { client: self.probe.client, ..Probe::default() };
            return format!("member {hung} leads, and its disk hangs");
        }
        if let Some(why) = waits {
            return why;
        }
        self.stats.count("hung leaders that were replaced");
        let chance = self.rng.number();
        self.power_lost(hung, Crash::Seed(chance));
        self.probe = Probe { client: self.probe.client, ..Probe::default() };
        self.history.healed_ns = Some(self.now);
        format!("member {hung} starts anew")
    }

    /// Returns the time from which the recovery deadline counts. The deadline moves while a slow
    /// watcher still receives events, or a full store is still being compacted. Both take time
    /// proportional to the history.
    fn due_since(&self, healed: u64) -> u64 {
        let healed = healed.max(self.last_step_for_room).max(self.handover_awaited);
        match self.undrained_stream() {
            Some(_) => healed.max(self.last_event),
            None => healed,
        }
    }

    /// Returns the first unmet recovery condition, or `None` if the cluster has recovered.
    fn what_is_wrong(&mut self) -> Option<String> {
        if self.job.is_some() {
            return Some("the membership is still changing".into());
        }
        for number in self.servers() {
            match &self.members[number].process {
                None => return Some(format!("member {number} does not run")),
                Some(process) if !process.serving => {
                    return Some(format!("member {number} does not serve"));
                }
                Some(process) if process.open_reads > 0 => {
                    return Some(format!("a read on member {number} has not ended"));
                }
                Some(_) => {}
            }
        }
        let Some(leader) = self.leader() else { return Some("there is no leader".into()) };
        if !self.is_open() {
            return Some("auth is not on".into());
        }
        if let Some(why) = self.probe(leader).or_else(|| self.probe_replicas(leader)) {
            return Some(why);
        }
        if self.owes_handover(leader) {
            let limit = self.history.healed_ns.unwrap_or(0) + HANDOVER_BOUND;
            self.handover_awaited = self.now.min(limit);
            // Keep writing, because a voter that was slow proves its recovery only through a write.
            self.probe = Probe { client: self.probe.client, ..Probe::default() };
            return Some(format!("member {leader} avoids leadership, and still leads"));
        }
        // All short leases must expire, since no client renews them any more.
        let process = self.members[leader].process.as_ref()?;
        let lessor = process.node.state().lessor();
        let left = lessor.leases(self.members[leader].now_ms(self.now));
        if let Some(id) = left.iter().find(|id| lessor.granted_ttl(**id).unwrap_or(0) < LONG_TTL) {
            return Some(format!("lease {id} has not ended"));
        }
        if let Some(why) = self.undrained_stream() {
            return Some(format!("a watch has something to say: {why}"));
        }
        let settled = self.servers().into_iter().all(|member| {
            let process = &self.members[member].process;
            process.as_ref().is_some_and(|p| p.node.view().applied() == self.record(leader).last())
        });
        if !settled {
            return Some("a member has not applied everything".into());
        }
        // Wait until the longest lease TTL has passed since the last fault, so that the last watch events have time to
        // arrive.
        let quiet = self.now > self.history.healed_ns.unwrap_or(0) + TTL_MAX as u64 * SECOND;
        if quiet { self.compare_files() } else { Some("there was no time yet".into()) }
    }

    /// Advances the final write and read. Returns what is pending, or `None` once both have
    /// succeeded.
    fn probe(&mut self, leader: usize) -> Option<String> {
        let client = match self.probe.client {
            Some(client) => client,
            None => {
                let client = self.clients.len() - 1;
                // Wait until the client's last workload request has ended.
                if self.clients[client].waits_for.is_some() {
                    return Some("a client waits for an answer".into());
                }
                self.probe.client = Some(client);
                // A scenario can have a timeout that is shorter than a healthy write.
                self.params.patience = self.params.patience.max(50 * MS);
                client
            }
        };
        let key = Bytes::from_static(b"probe");
        if self.clients[client].waits_for.is_some() {
            return Some("the probe waits for an answer".into());
        }
        match self.probe.written {
            None => {
                // Values must be unique, even when the probe is retried after an unknown outcome.
                let value = format!("alive at {}", self.now).into();
                let put = pb::PutRequest { key, value, ..Default::default() };
                self.ask(client, leader, Request::Put(put));
                Some("no write has passed".into())
            }
            Some(_) if !self.probe.read => {
                let range = pb::RangeRequest { key, ..Default::default() };
                let member = self.rng.pick(&self.servers());
                self.ask(client, member, Request::Range(range));
                Some("no read has passed".into())
            }
            Some(_) => None,
        }
    }

    /// Records the outcome of an operation if it is the final probe write or read.
    pub(super) fn probed(&mut self, client: usize, operation: usize) {
        if self.probe.client != Some(client) {
            return;
        }
        let written = self.probe.written;
        match &self.history.operations[operation].outcome {
            Outcome::Ok(Response::Put(put)) => {
                self.probe.written = put.header.as_ref().map(|h| h.revision);
            }
            Outcome::Ok(Response::Range(range)) => {
                // A delayed workload request may still delete the probe key, so a missing key is
                // left to the history checkers.
                let revision = range.header.as_ref().map(|h| h.revision);
                let found = range.kvs.first().map(|kv| kv.mod_revision);
                if revision < written || found.is_some() && found < written {
                    self.violation("a read does not see the write before it".into());
                }
                self.probe.read = true;
            }
            _ => {}
        }
    }

    /// The operator frees space and disarms alarms.
    fn clear_alarms(&mut self) {
        let Some(leader) = self.leader() else { return };
        let Some(process) = &self.members[leader].process else { return };
        let state = process.node.state();
        let alarms = state.shared_alarms().read().list(AlarmType::None);
        let revision = state.store().revision();
        for alarm in alarms {
            self.stats.count("alarms taken back");
            let compact = pb::CompactionRequest { revision, physical: false }.encode_to_vec();
            let request = pb::AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            let body = request.encode_to_vec();
            for (kind, body) in [(RequestKind::Compaction, compact), (RequestKind::Alarm, body)] {
                self.tell(leader, Command::Propose(kind, body.into(), Caller::Keeper));
            }
        }
    }

    /// Records a member's revision, hash and keys in the history.
    pub(super) fn observe(&mut self, member: usize) {
        let m = &self.members[member];
        let Some(process) = &m.process else { return };
        let store = process.node.state().store();
        let keys = keys_at(store, 0);
        let hash = store.hash_kv(0).ok();
        let observation = Observation {
            member: m.row.id,
            at_ns: self.now,
            revision: store.revision(),
            compact_revision: store.compact_revision(),
            hash: hash.map(|h| (h.hash_revision, h.compact_revision, h.hash)),
            keys,
        };
        if self.knows_damage(member) {
            return;
        }
        if observation.keys.is_none() || observation.hash.is_none() {
            return self.violation(format!("member {member} cannot read its own keys"));
        }
        self.history.observations.push(observation);
    }
}
