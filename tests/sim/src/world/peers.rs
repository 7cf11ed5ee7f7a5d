//! The transport between members: it carries raft's messages, and tells a node which members it can
//! reach.

use std::iter;

use etch_api::pb::raftpb::{Message, MessageType};
use etch_raft_node::Connection;

use super::member::{Command, Member, Process};
use super::network::Endpoint;
use super::{Event, World};
use crate::params::MS;

/// The interval at which the node learns which members are reachable, as in the server.
const CONNECTIONS_POLL_INTERVAL: u64 = 100 * MS;
/// The probability, per mille, that one connection poll or one sent message detects a broken connection. Until then,
/// messages are lost without the sender noticing.
const NOTICED: u64 = 200;
/// The bytes a second of a slow link.
const SLOW_BANDWIDTH: u64 = 100_000;

impl Member {
    /// Whether the member's raft transport is running: the process is up and is not shutting down.
    pub fn is_listening(&self) -> bool {
        self.process.as_ref().is_some_and(|process| !process.is_stopping)
    }
}

impl World {
    pub(super) fn reaches(&self, from: usize, to: usize) -> bool {
        let is_cut = self.network.is_cut(Endpoint::Member(from), Endpoint::Member(to));
        !is_cut && self.members[from].is_listening() && self.members[to].is_listening()
    }

    /// The member with this id, if it shares its log with `member`.
    pub(super) fn peer(&self, member: usize, id: u64) -> Option<usize> {
        self.members.iter().position(|m| m.row.id == id && m.era == self.members[member].era)
    }

    pub(super) fn poll_connections(&mut self, member: usize) {
        let m = &self.members[member];
        let now_ms = m.now_ms(self.now);
        let Some(process) = m.process.as_ref().filter(|p| p.connected_due <= self.now) else {
            return;
        };
        let mut connected = process.connected.clone();
        for (other, Member { row, .. }) in self.members.iter().enumerate() {
            let is_peer = other != member && process.node.state().members().get(row.id).is_some();
            if is_peer && self.reaches(member, other) {
                connected.entry(row.id).or_insert(now_ms);
            } else if !is_peer || self.rng.chance(NOTICED) {
                connected.remove(&row.id);
            }
        }
        let connection = |(&id, &since_ms)| {
            let runs_etcd = |other: &Member| {
                other.row.id == id && other.process.as_ref().is_some_and(|p| p.etcd.is_some())
            };
            let is_etcd = self.members.iter().any(runs_etcd);
            let other = self.members.iter().position(|other| other.row.id == id);
            Connection {
                member: id,
                since_ms,
                is_etch: !is_etcd,
                is_etcd,
                avoids_leadership: self.id_avoids_leadership(id),
                // A leader that runs etcd does not notice that it is unreachable.
                has_inbound_stream: process.etcd.is_some()
                    || other.is_some_and(|other| self.network.can_dial(other, member)),
                has_outbound_stream: other
                    .is_some_and(|other| self.network.can_dial(member, other)),
            }
        };
        let connections = connected.iter().map(connection).collect();
        let Some(process) = &mut self.members[member].process else { return };
        process.inbox.insert(0, Command::Connected(connections));
        if connected.len() > 1 && std::mem::take(&mut process.may_fast_forward) {
            let ticks = self.params.node.election_ms / self.params.node.heartbeat_ms;
            process.inbox.push(Command::FastForward(ticks - 2));
        }
        process.connected = connected;
        process.connected_due = self.now + CONNECTIONS_POLL_INTERVAL;
        if self.options.is_auto_join {
            self.learn_of_removal(member);
        }
    }

    /// Sends the raft messages that one iteration of the member's node has produced.
    pub(super) fn send_raft(&mut self, member: usize, mut messages: Vec<Message>) {
        if !self.members[member].is_listening() {
            return;
        }
        if let Some(Process { etcd: Some(etcd), node, .. }) = &mut self.members[member].process {
            etcd.send(&mut messages, node.has_read_round(), &mut self.stats);
        }
        for message in messages {
            let Some(to) = self.members.iter().position(|m| m.row.id == message.to()) else {
                continue;
            };
            if !self.reaches(member, to) && self.rng.chance(NOTICED) {
                self.tell(member, Command::Unreachable(message.to()));
            }
            let Some(sent) = self.enqueue(member, to, &message) else {
                self.stats.count("messages that found a full queue");
                self.tell(member, Command::Unreachable(message.to()));
                continue;
            };
            if let Some(traffic) = &mut self.replicas.traffic {
                traffic.count_raft(&message);
            }
            let is_append = message.r#type() == MessageType::MsgApp;
            if is_append {
                self.count_append(to, &message);
            }
            let mut copies = self.network.send_raft(member, to, is_append, sent);
            // Raft tolerates duplicates of all messages except forwarded proposals, which would be
            // appended twice. etcd's transport never repeats those either.
            if message.r#type() == MessageType::MsgProp {
                copies.truncate(1);
                copies.iter_mut().for_each(|at| *at += self.proposal_delay());
            }
            let messages = iter::repeat_n(Box::new(message), copies.len());
            for (at, message) in copies.into_iter().zip(messages) {
                self.at(at, Event::Raft { member: to, message });
            }
        }
    }

    /// Queues a raft message on the link between two members. Returns the time at which its transmission ends, or
    /// `None` if the send queue is full or the sender is not running.
    fn enqueue(&mut self, from: usize, to: usize, message: &Message) -> Option<u64> {
        let bandwidth = self.bandwidth_to(to);
        let reaches = self.reaches(from, to);
        let links = &mut self.members[from].process.as_mut()?.links;
        if !reaches {
            // A broken connection discards its send queues.
            links.remove(&to);
            return Some(self.now);
        }
        links.entry(to).or_default().push(
            message,
            self.now,
            bandwidth,
            self.params.node.peer_queue_bytes,
        )
    }

    /// Returns the bandwidth to a member, in bytes per second.
    pub(super) fn bandwidth_to(&self, member: usize) -> u64 {
        let is_slow = self.members[member].link_slow_until > self.now;
        if is_slow { SLOW_BANDWIDTH } else { self.params.delays.bandwidth }
    }

    pub(super) fn raft_arrives(&mut self, member: usize, mut message: Message) {
        if self.is_refused(member, &message) {
            return;
        }
        let m = &mut self.members[member];
        if m.paused_until > self.now {
            let at = m.paused_until;
            return self.at(at, Event::Raft { member, message: Box::new(message) });
        }
        if let Some(process) = m.process.as_mut().filter(|process| !process.is_stopping) {
            let kind = message.r#type();
            let status = || process.node.raft_status();
            if let Some(etcd) = &mut process.etcd
                && let Err(why) = etcd.receive(&mut message, status, &m.handed, &mut self.stats)
            {
                return self
                    .violation(format!("member {member}, an etcd, panics on {kind:?}: {why}"));
            }
            self.tell(member, Command::Step(Box::new(message)));
        }
    }
}
