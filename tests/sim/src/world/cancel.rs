//! Cancellation of writes. A put that is still queued on its member when the client gives up must
//! never be applied, and a put that has left must not be proposed again afterwards. Every
//! second client only hangs up, as over HTTP/1. A repeated put must not follow a later write.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use anyhow::bail;
use bytes::Bytes;
use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::raftpb;
use etch_raft_node::replica::Message;
use etch_raft_node::{CallState, Output};
use etch_state::auth::AuthInfo;

use super::member::{Caller, Command};
use super::record::Entry;
use super::{Event, World};
use crate::history::Request;
use crate::stats::Stats;

/// The state of a write's call.
pub type SharedCallState = Rc<Cell<CallState>>;

/// The writes of a process's clients.
#[derive(Default)]
pub struct QueuedPuts {
    /// The writes whose calls have not ended, by operation.
    open: BTreeMap<usize, Write>,
    /// The encoded requests of the unique puts whose calls have ended.
    ended: BTreeSet<Bytes>,
    /// The number of writes that have arrived.
    arrivals: u64,
    /// The highest `arrival` of a write that has succeeded.
    last_succeeded: u64,
    /// The latest term with which a put was forwarded, and the highest `arrival` in that term.
    last_forwarded: (u64, u64),
}

struct Write {
    state: SharedCallState,
    /// The write's place in the order of arrival.
    arrival: u64,
    began_ms: u64,
    /// The encoded request, if the write is a unique put.
    put: Option<Bytes>,
    /// Whether the node has logged or forwarded the put.
    has_left: bool,
}

impl QueuedPuts {
    /// Marks as no longer queued each put that the node's output `out` writes to the WAL or sends to another member.
    /// Fails if a put is forwarded with a term after its call has ended. Only a put without a term can have come back
    /// from a former leader.
    pub fn note_output(&mut self, out: &Output<Caller>, stats: &mut Stats) -> anyhow::Result<()> {
        for (term, entry) in bound_proposals(out) {
            let Some(put) = entry.data.as_ref().and_then(body) else { continue };
            if self.ended.contains(&put) {
                bail!("a put is proposed after its call has ended");
            }
            let Some(write) = self.open.values().find(|write| write.put.as_ref() == Some(&put))
            else {
                continue;
            };
            if write.has_left {
                stats.count("proposals: forwarded again");
                if write.arrival < self.last_succeeded
                    || (term, write.arrival) < self.last_forwarded
                {
                    bail!("a put is proposed again behind a later write");
                }
            }
            self.last_forwarded = self.last_forwarded.max((term, write.arrival));
        }
        let sent = out.messages.iter().flat_map(|message| &message.entries);
        let written = out.log.iter().flat_map(|write| &write.batch.entries);
        let passed_on = out.links.iter().flat_map(|(_, message)| match message {
            Message::Propose { entries, .. } => &entries[..],
            _ => &[],
        });
        sent.chain(written).chain(passed_on).for_each(|entry| self.note_entry(entry));
        Ok(())
    }

    fn note_entry(&mut self, entry: &raftpb::Entry) {
        for write in self.open.values_mut().filter(|write| write.is_queued_put()) {
            write.has_left = entry.data.as_ref().and_then(body) == write.put;
        }
    }
}

impl Write {
    fn is_queued_put(&self) -> bool {
        self.put.is_some() && !self.has_left
    }
}

/// The proposals with a term that `out` sends to the leader or to a source, each with its term.
fn bound_proposals(out: &Output<Caller>) -> impl Iterator<Item = (u64, &raftpb::Entry)> {
    let is_bound =
        |m: &&raftpb::Message| m.r#type() == raftpb::MessageType::MsgProp && m.term() != 0;
    let to_leader = out.messages.iter().filter(is_bound).map(|m| (m.term(), &m.entries));
    let to_source = out.links.iter().filter_map(|(_, message)| match message {
        Message::Propose { bound_to: Some(term), entries, .. } => Some((*term, entries)),
        _ => None,
    });
    to_leader.chain(to_source).flat_map(|(term, entries)| entries.iter().map(move |e| (term, e)))
}

fn body(data: &Bytes) -> Option<Bytes> {
    decode_entry(data).ok().map(|entry| entry.body)
}

impl World {
    /// Proposes a client's write, whose call ends when the client gives up.
    pub(super) fn propose(
        &mut self,
        member: usize,
        operation: usize,
        user: Option<AuthInfo>,
        kind: RequestKind,
        body: Bytes,
    ) {
        let asked = &self.history.operations[operation];
        let m = &mut self.members[member];
        let began_ms = m.now_ms(self.now);
        let Some(process) = &mut m.process else { return };
        let is_unique = matches!(&asked.request, Request::Put(put) if !put.value.is_empty());
        let state = SharedCallState::default();
        let put = is_unique.then(|| body.clone());
        process.queued_puts.arrivals += 1;
        let arrival = process.queued_puts.arrivals;
        let write = Write { state: Rc::clone(&state), arrival, began_ms, put, has_left: false };
        process.queued_puts.open.insert(operation, write);
        let cancel = Event::Cancel { member, epoch: m.epoch, operation };
        let at = asked.sent_ns + self.params.patience + self.network.stream_delay();
        self.at(at, cancel);
        let caller = Caller::Write(operation, state);
        let command = match user {
            None => Command::Propose(kind, body, caller),
            Some(user) => Command::ProposeAs(user, kind, body, caller),
        };
        self.tell(member, command);
    }

    /// Ends the call of a write that the node has answered.
    pub(super) fn write_answered(&mut self, member: usize, operation: usize, is_success: bool) {
        let Some(process) = &mut self.members[member].process else { return };
        let puts = &mut process.queued_puts;
        if let Some(write) = puts.open.get(&operation).filter(|_| is_success) {
            puts.last_succeeded = puts.last_succeeded.max(write.arrival);
        }
        self.end_call(member, operation, false);
    }

    /// Tells a member that the client of a write has given up.
    pub(super) fn cancel(&mut self, member: usize, operation: usize) {
        self.end_call(member, operation, operation % 2 == 1);
    }

    /// Ends a write's RPC on its member. A put that is still queued is recorded as withdrawn.
    fn end_call(&mut self, member: usize, operation: usize, is_hang_up: bool) {
        let Some(process) = &mut self.members[member].process else { return };
        let puts = &mut process.queued_puts;
        if puts.open.get(&operation).is_some_and(Write::is_queued_put) {
            // A put no longer counts as queued once it is in the leader's log, even if that part of the log is in
            // memory only.
            let log = (process.applied + 1..).map_while(|index| process.node.entry(index));
            log.for_each(|entry| puts.note_entry(&entry));
        }
        let Some(Write { state, began_ms, put, has_left, .. }) = puts.open.remove(&operation)
        else {
            return;
        };
        state.set(if is_hang_up { CallState::HungUp { began_ms } } else { CallState::Ended });
        if is_hang_up && !has_left && process.view.leader() != 0 {
            // The put may still leave with the next batch.
            return;
        }
        puts.ended.extend(put.clone());
        if let Some(put) = put.filter(|_| !has_left) {
            self.stats.count("puts whose calls ended before they left");
            self.withdrawn.insert(put);
        }
    }

    /// Checks invariant I13: a put that was canceled while still queued is never applied.
    pub(super) fn check_not_withdrawn(
        &self,
        member: usize,
        index: u64,
        entry: &Entry,
    ) -> anyhow::Result<()> {
        let is_new = index > self.record(member).last() && !entry.is_change;
        if is_new && body(&entry.data).is_some_and(|put| self.withdrawn.contains(&put)) {
            bail!("entry {index} left its member after its call had ended");
        }
        Ok(())
    }
}
