//! Members that look like an etcd to the others. They run etch's node, and their messages are rewritten as Go's raft
//! would send them. A message on which Go's raft would panic is a violation. Not here: the delivery of messages
//! (`network`), and differences that messages do not show.

use bytes::Bytes;
use etch_api::pb::raftpb::{ConfChange, Entry, EntryType, Message, MessageType as Kind, Snapshot};
use etch_raft_node::RaftStatus;
use prost::Message as _;

use super::World;
use super::record::Handed;
use crate::rng::Rng;
use crate::stats::Stats;

/// The oldest and the newest release with which etch forms a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// Before 3.5.28, which stopped repeating the ids of reads.
    V35,
    V37,
}

/// The state of Go's raft in one process, as far as etch's node does not have it.
pub struct Etcd {
    release: Release,
    /// The raft term to which `contexts` belongs. etcd's counter of heartbeat contexts restarts in each term.
    term: u64,
    /// The contexts that etch's node has put in its heartbeats. In outgoing heartbeats, each context is replaced by its
    /// position in this list, counted from 1, because etcd 3.7 sends a counter.
    contexts: Vec<Bytes>,
    /// The request for a read index that has no answer yet.
    read: Option<Message>,
    /// The last answer to an append.
    answer: Option<Message>,
    /// Messages that etcd would send but etch's node does not. They are added to the node's next batch of messages.
    extra: Vec<Message>,
}

impl Etcd {
    fn new(release: Release) -> Self {
        Self { release, term: 0, contexts: Vec::new(), read: None, answer: None, extra: Vec::new() }
    }

    /// Rewrites the messages of one turn. `is_reading`: the node waits for a read index.
    pub fn send(&mut self, messages: &mut Vec<Message>, is_reading: bool, stats: &mut Stats) {
        if !is_reading {
            self.read = None;
        }
        messages.splice(..0, self.extra.drain(..));
        keep_last_answer(messages, stats);
        for message in messages.iter_mut() {
            match (message.r#type(), self.release) {
                (Kind::MsgAppResp, _) => self.answer = Some(message.clone()),
                (Kind::MsgHeartbeat, Release::V37) => self.count_context(message, stats),
                (Kind::MsgReadIndex, Release::V35) => self.repeat_read(message, stats),
                // etcd binds no proposal to a term.
                (Kind::MsgProp, _) => message.term = None,
                _ => {}
            }
            self.release.set_zero_fields(message, stats);
        }
        if self.release == Release::V37 && messages.len() > 1 {
            stats.count("etcd: batches reversed");
            messages.reverse();
        }
    }

    fn count_context(&mut self, heartbeat: &mut Message, stats: &mut Stats) {
        if self.term != heartbeat.term() {
            self.term = heartbeat.term();
            self.contexts.clear();
        }
        let Some(context) = &mut heartbeat.context else { return };
        if self.contexts.last() != Some(context) {
            stats.count("etcd: heartbeat counters");
            self.contexts.push(context.clone());
        }
        *context = Bytes::copy_from_slice(&(self.contexts.len() as u64).to_le_bytes());
    }

    /// Reuses the ID of the pending ReadIndex request, as etcd 3.5 does. The node accepts the
    /// response to any attempt, so the ID need not be mapped back.
    fn repeat_read(&mut self, request: &mut Message, stats: &mut Stats) {
        match &self.read {
            Some(first) if first.to == request.to => {
                stats.count("etcd: read ids repeated");
                request.entries.clone_from(&first.entries);
            }
            _ => self.read = Some(request.clone()),
        }
    }

    /// Prepares a message for the node. The error says why Go's raft would panic.
    pub fn receive(
        &mut self,
        message: &mut Message,
        status: impl FnOnce() -> RaftStatus,
        log: &Handed,
        stats: &mut Stats,
    ) -> Result<(), &'static str> {
        check(message)?;
        match message.r#type() {
            Kind::MsgHeartbeatResp
                if self.release == Release::V37 && message.term() == self.term =>
            {
                self.restore_context(message)?;
                if let Some(append) = empty_append(&status(), message.from(), log) {
                    stats.count("etcd: extra empty appends");
                    self.extra.push(append);
                }
            }
            // Go's raft answers every empty append, but etch's node omits a repeated response.
            Kind::MsgApp if message.entries.is_empty() => {
                let append = (message.from(), message.term(), message.index());
                let fits = |a: &&Message| !a.reject() && (a.to(), a.term(), a.index()) == append;
                if let Some(answer) = self.answer.as_ref().filter(fits) {
                    stats.count("etcd: empty appends answered");
                    self.extra.push(answer.clone());
                }
            }
            Kind::MsgProp if message.term() != 0 => {
                let RaftStatus { id, term, leader, .. } = status();
                if term == message.term() && ![0, id].contains(&leader) {
                    return Err("a term in a proposal that it must forward");
                }
                stats.count("etcd: proposals with a term");
            }
            Kind::MsgReadIndexResp => {
                let id = message.entries.first().map(Entry::data);
                self.read.take_if(|read| read.entries.first().map(Entry::data) == id);
            }
            _ => {}
        }
        Ok(())
    }

    fn restore_context(&self, answer: &mut Message) -> Result<(), &'static str> {
        let Some(context) = answer.context.as_mut().filter(|c| !c.is_empty()) else {
            return Ok(());
        };
        let counter = context.first_chunk().ok_or("a context of less than 8 bytes")?;
        let position = (u64::from_le_bytes(*counter) as usize).checked_sub(1);
        let sent = position.and_then(|position| self.contexts.get(position));
        context.clone_from(sent.ok_or("a counter that it has not sent")?);
        Ok(())
    }
}

impl Release {
    /// Encodes the zero-valued fields of `message` as this etcd release does: 3.5 writes them, and 3.7 leaves them out.
    fn set_zero_fields(self, message: &mut Message, stats: &mut Stats) {
        let Message { term, log_term, index, commit, reject_hint, .. } = message;
        for number in [term, log_term, index, commit, reject_hint] {
            self.set_zero_field(number);
        }
        self.set_zero_field(&mut message.reject);
        if self == Self::V35 {
            message.snapshot.get_or_insert_with(Snapshot::default);
        }
        for entry in &mut message.entries {
            self.set_zero_field(&mut entry.r#type);
            self.set_zero_field(&mut entry.term);
            self.set_zero_field(&mut entry.index);
            self.set_zero_field(&mut entry.data);
            if entry.r#type.is_none() && entry.data.is_none() {
                stats.count("etcd: entries without type, data");
            }
        }
    }

    fn set_zero_field<T: Default + PartialEq>(self, field: &mut Option<T>) {
        let value = field.take().unwrap_or_default();
        *field = (self == Self::V35 || value != T::default()).then_some(value);
    }
}

/// Removes all `MsgAppResp` messages but the last from a batch, as etcd's server does.
fn keep_last_answer(messages: &mut Vec<Message>, stats: &mut Stats) {
    let is_answer = |message: &Message| message.r#type() == Kind::MsgAppResp;
    let last = messages.iter().rposition(is_answer).unwrap_or(0);
    for _ in messages.extract_if(..last, |message| is_answer(message)) {
        stats.count("etcd: answers left out");
    }
}

/// Returns the empty `MsgApp` that an etcd leader sends after a heartbeat response from the follower `to`, if that
/// follower is being probed or has entries in flight.
fn empty_append(status: &RaftStatus, to: u64, log: &Handed) -> Option<Message> {
    let progress = status.progress.iter().find(|progress| progress.id == to)?;
    let index = progress.next - 1;
    let is_due = match progress.state.as_str() {
        "StateProbe" => true,
        "StateReplicate" => progress.matched < index,
        _ => false,
    };
    // Raft may have replaced an entry of an older term without having handed the new one to the log yet.
    (is_due && log.get(index)?.term == status.term).then(|| Message {
        r#type: Some(Kind::MsgApp.into()),
        from: Some(status.id),
        to: Some(to),
        term: Some(status.term),
        log_term: Some(status.term),
        index: Some(index),
        commit: Some(status.commit),
        ..Message::default()
    })
}

/// Finds messages on which Go's raft panics in some role. An index beyond the log is left to the node: it refuses the
/// message, which is a violation as well.
fn check(message: &Message) -> Result<(), &'static str> {
    let entries = &message.entries;
    let is_broken = |entry: &Entry| {
        entry.r#type() == EntryType::EntryConfChange && ConfChange::decode(entry.data()).is_err()
    };
    match message.r#type() {
        Kind::MsgReadIndex | Kind::MsgTransferLeader if message.term() != 0 => {
            Err("a term in a message that followers forward")
        }
        Kind::MsgProp | Kind::MsgReadIndex if entries.is_empty() => Err("no entries"),
        Kind::MsgProp | Kind::MsgApp if entries.iter().any(is_broken) => {
            Err("a configuration change that cannot be decoded")
        }
        Kind::MsgApp
            if entries.iter().zip(message.index() + 1..).any(|(e, at)| e.index() != at) =>
        {
            Err("entries that do not continue the log")
        }
        Kind::MsgVote | Kind::MsgPreVote if message.term() == 0 => Err("no term"),
        Kind::MsgApp | Kind::MsgHeartbeat | Kind::MsgVote | Kind::MsgPreVote
            if message.from == message.to =>
        {
            Err("it would answer itself")
        }
        _ => Ok(()),
    }
}

impl World {
    /// Decides at random whether a starting process imitates etcd, and which release. The choice is made at each start,
    /// because operators replace etcd with etch and etch with etcd.
    pub(super) fn draw_etcd(&mut self, member: usize) -> Option<Etcd> {
        let is_alone = self.members.len() == 1 + self.params.replicas;
        if !self.params.is_mixed || is_alone || self.is_replica(member) {
            return None;
        }
        let stream = self.members[member].epoch << 32 | member as u64;
        let releases = [(None, 2), (Some(Release::V35), 1), (Some(Release::V37), 2)];
        let release = Rng::new(self.options.seed, stream).weighted(&releases)?;
        self.note(|| format!("member {member} is an etcd: {release:?}"));
        self.stats.count(match release {
            Release::V35 => "etcd: starts as 3.5",
            Release::V37 => "etcd: starts as 3.7",
        });
        Some(Etcd::new(release))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(kind: Kind, term: u64) -> Message {
        let from = Some(1);
        let to = Some(2);
        Message { r#type: Some(kind.into()), from, to, term: Some(term), ..Message::default() }
    }

    fn with_entry(kind: Kind, term: u64, data: &'static str) -> Message {
        Message { entries: vec![Entry::normal(0, 0, data.into())], ..message(kind, term) }
    }

    fn sent(etcd: &mut Etcd, message: Message) -> Message {
        let mut messages = vec![message];
        etcd.send(&mut messages, true, &mut Stats::default());
        messages.remove(0)
    }

    fn received(etcd: &mut Etcd, mut message: Message) -> Result<Message, &'static str> {
        etcd.receive(&mut message, RaftStatus::default, &Handed::default(), &mut Stats::default())?;
        Ok(message)
    }

    #[test]
    fn a_leader_sends_a_counter_and_accepts_no_other_context() {
        let etcd = &mut Etcd::new(Release::V37);
        let with = |kind, context: &[u8]| Message {
            context: Some(Bytes::copy_from_slice(context)),
            ..message(kind, 3)
        };
        for (context, counter) in [(b"a", 1u64), (b"a", 1), (b"b", 2)] {
            assert_eq!(
                sent(etcd, with(Kind::MsgHeartbeat, context)).context(),
                counter.to_le_bytes()
            );
        }
        let mut answer = |context: &[u8]| received(etcd, with(Kind::MsgHeartbeatResp, context));
        assert_eq!(answer(&1u64.to_le_bytes()).unwrap().context(), b"a");
        assert_eq!(answer(&[1]), Err("a context of less than 8 bytes"));
        assert_eq!(answer(&3u64.to_le_bytes()), Err("a counter that it has not sent"));
    }

    #[test]
    fn an_old_follower_repeats_a_read_id_until_it_is_answered() {
        let etcd = &mut Etcd::new(Release::V35);
        for id in ["a", "b"] {
            assert_eq!(sent(etcd, with_entry(Kind::MsgReadIndex, 0, id)).entries[0].data(), b"a");
        }
        received(etcd, with_entry(Kind::MsgReadIndexResp, 3, "a")).unwrap();
        assert_eq!(sent(etcd, with_entry(Kind::MsgReadIndex, 0, "c")).entries[0].data(), b"c");
    }

    #[test]
    fn messages_on_which_gos_raft_panics_are_found() {
        let change = Entry::typed(EntryType::EntryConfChange, 0, 0, "x".into());
        for bad in [
            message(Kind::MsgProp, 0),
            message(Kind::MsgReadIndex, 0),
            message(Kind::MsgTransferLeader, 3),
            message(Kind::MsgVote, 0),
            with_entry(Kind::MsgReadIndex, 3, "a"),
            with_entry(Kind::MsgApp, 3, "a"),
            Message { entries: vec![change], ..message(Kind::MsgProp, 0) },
            Message { to: Some(1), ..message(Kind::MsgHeartbeat, 3) },
        ] {
            assert!(received(&mut Etcd::new(Release::V37), bad.clone()).is_err(), "{bad:?}");
        }
    }
}
