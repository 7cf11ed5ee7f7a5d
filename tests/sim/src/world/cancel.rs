//! Cancellation of writes. A put that is still queued on its member when the client gives up must
//! never be applied.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::bail;
use bytes::Bytes;
use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::raftpb;
use etch_raft_node::Output;
use etch_raft_node::replica::Message;
use etch_state::auth::AuthInfo;

use super::member::{Caller, Command};
use super::record::Entry;
use super::{Event, World};
use crate::history::Request;

/// Whether the call of a write has ended.
pub type Ended = Rc<Cell<bool>>;

/// The pending writes of a process, by operation. A unique put also has its encoded request until
/// the node logs or forwards it.
#[derive(Default)]
pub struct QueuedPuts(BTreeMap<usize, (Ended, Option<Bytes>)>);

impl QueuedPuts {
    /// Marks as no longer queued each put that the node's output `out` writes to the WAL or sends to another member.
    pub fn note_output(&mut self, out: &Output<Caller>) {
        let sent = out.messages.iter().flat_map(|message| &message.entries);
        let written = out.log.iter().flat_map(|write| &write.batch.entries);
        let passed_on = out.links.iter().flat_map(|(_, message)| match message {
            Message::Propose(_, entries) => &entries[..],
            _ => &[],
        });
        sent.chain(written).chain(passed_on).for_each(|entry| self.note_entry(entry));
    }

    fn note_entry(&mut self, entry: &raftpb::Entry) {
        for (_, put) in self.0.values_mut() {
            put.take_if(|put| entry.data.as_ref().and_then(body).as_ref() == Some(put));
        }
    }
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
        let Some(process) = &mut m.process else { return };
        let is_unique = matches!(&asked.request, Request::Put(put) if !put.value.is_empty());
        let ended = Ended::default();
        process
            .queued_puts
            .0
            .insert(operation, (Rc::clone(&ended), is_unique.then(|| body.clone())));
        let cancel = Event::Cancel { member, epoch: m.epoch, operation };
        let at = asked.sent_ns + self.params.patience + self.network.stream_delay();
        self.at(at, cancel);
        let caller = Caller::Write(operation, ended);
        let command = match user {
            None => Command::Propose(kind, body, caller),
            Some(user) => Command::ProposeAs(user, kind, body, caller),
        };
        self.tell(member, command);
    }

    /// Ends a write's RPC on its member. A put that is still queued is recorded as withdrawn.
    pub(super) fn cancel(&mut self, member: usize, operation: usize) {
        let Some(process) = &mut self.members[member].process else { return };
        let puts = &mut process.queued_puts;
        if puts.0.get(&operation).is_some_and(|(_, put)| put.is_some()) {
            // A put no longer counts as queued once it is in the leader's log, even if that part of the log is in
            // memory only.
            let log = (process.applied + 1..).map_while(|index| process.node.entry(index));
            log.for_each(|entry| puts.note_entry(&entry));
        }
        let Some((ended, put)) = puts.0.remove(&operation) else { return };
        ended.set(true);
        if let Some(put) = put {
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
