//! Limits the appends of raft-rs to each follower's [`SendWindow`]. raft-rs counts appends in
//! flight but not their bytes, and answers every heartbeat response with one more append. So the
//! window of raft-rs has a single slot, which is freed here while the `SendWindow` has room.
//!
//! The handling of the followers' responses also has the fixes of probing that raft-rs 0.7.0 lacks.

use std::collections::BTreeMap;
use std::mem::{self, size_of};

use etch_api::pb::raftpb;
use etch_mutant::mutant;
use raft::eraftpb::{Message, MessageType};
use raft::{ProgressState, RawNode};

use super::Raft;
use crate::log::Log;
use crate::policy::send_window::SendWindow;

/// A leader's flow control.
pub(super) struct Flow {
    /// See [`Config::peer_queue_bytes`](crate::Config::peer_queue_bytes).
    queue_bytes: usize,
    followers: BTreeMap<u64, Follower>,
}

#[derive(Default)]
struct Follower {
    window: SendWindow,
    /// Whether the follower's send window was full, so that the follower may have missed a commit
    /// index.
    is_blocked: bool,
    /// Whether the follower was sent an empty probe since the last tick.
    is_probed: bool,
}

impl Flow {
    pub fn new(queue_bytes: usize) -> Self {
        Self { queue_bytes, followers: BTreeMap::new() }
    }

    /// Allows one more probe (an append without entries) to each follower. At most one probe is
    /// sent to a follower per tick.
    pub fn tick(&mut self) {
        self.followers.values_mut().for_each(|follower| follower.is_probed = false);
    }

    /// Records each append in `messages` as in flight in the send window of its recipient.
    fn count(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|m| m.get_msg_type() == MessageType::MsgAppend) {
            self.followers.entry(message.to).or_default().count(message);
        }
    }
}

impl Follower {
    /// Adds an append to the window, with the size that it has in the transport's queue.
    fn count(&mut self, append: &Message) {
        let Some(last) = append.entries.last() else { return };
        let entries = append.entries.iter().map(|e| size_of::<raftpb::Entry>() + e.data.len());
        self.window.sent(last.index, size_of::<raftpb::Message>() + entries.sum::<usize>());
    }

    /// Sends appends to the follower `id` until its send window is full or the whole log is sent.
    /// Returns false if the follower has been removed from the cluster.
    fn fill(&mut self, id: u64, raft: &mut raft::Raft<Log>, queue_bytes: usize) -> bool {
        let last_index = raft.raft_log.last_index();
        loop {
            let Some(progress) = raft.mut_prs().get_mut(id) else { return false };
            // In the probe and snapshot states, raft no longer tracks the appends that were in
            // flight.
            let is_replicating = progress.state == ProgressState::Replicate;
            self.window.acknowledged(if is_replicating { progress.matched } else { u64::MAX });
            let was_blocked =
                mem::replace(&mut self.is_blocked, !self.window.has_room(queue_bytes));
            if self.is_blocked || !is_replicating || !progress.ins.full() {
                return true;
            }
            progress.ins.free_first_one();
            if progress.next_idx > last_index && !was_blocked {
                return true;
            }
            let before = raft.msgs.len();
            raft.send_append(id);
            raft.msgs[before..].iter().for_each(|append| self.count(append));
        }
    }
}

impl Raft {
    /// Runs a raft-rs call that may send or acknowledge appends, then updates and refills the
    /// followers' send windows.
    pub(super) fn with_flow<R>(&mut self, call: impl FnOnce(&mut RawNode<Log>) -> R) -> R {
        let before = self.node.raft.msgs.len();
        let result = call(&mut self.node);
        if self.is_leader() {
            let raft = &mut self.node.raft;
            let queue_bytes = self.flow.queue_bytes;
            self.flow.count(&raft.msgs[before..]);
            self.flow.followers.retain(|id, follower| follower.fill(*id, raft, queue_bytes));
        } else {
            self.flow.followers.clear();
        }
        result
    }

    /// Processes a message of another member. One from an unknown or removed member may be dropped.
    pub fn step(&mut self, message: Message) {
        let mut is_to_leader = self.is_leader() && message.term == self.term();
        mutant!(UnboundedWindow, is_to_leader = false);
        match message.get_msg_type() {
            MessageType::MsgHeartbeatResponse if is_to_leader => {
                if let Some(probe) = self.empty_probe(message.from) {
                    return self.step_heartbeat_response(message, probe);
                }
            }
            MessageType::MsgAppendResponse if is_to_leader && !message.reject => {
                self.end_probe(message.from, message.index);
                self.end_snapshot_wait(message.from, message.index);
            }
            MessageType::MsgAppendResponse if is_to_leader && self.is_late_rejection(&message) => {
                return;
            }
            _ => {}
        }
        let _ = self.with_flow(|node| node.step(message));
    }

    /// Builds an append without entries, whose response shows whether the appends in flight were
    /// lost, or ends the probing of a follower that has all entries. None if neither is needed, or
    /// if the follower needs a snapshot.
    fn empty_probe(&self, to: u64) -> Option<Message> {
        let raft = &self.node.raft;
        let progress = raft.prs().get(to)?;
        let is_needed = match progress.state {
            ProgressState::Probe => progress.paused || progress.matched == self.last_index(),
            ProgressState::Replicate => !self.flow.followers.get(&to)?.window.is_empty(),
            ProgressState::Snapshot => false,
        };
        if !is_needed || progress.next_idx < raft.raft_log.first_index() {
            return None;
        }
        let index = progress.next_idx - 1;
        let log_term = raft.raft_log.term(index).ok()?;
        let from = raft.id;
        let term = raft.term;
        let commit = self.committed();
        let mut probe = Message { from, to, term, index, log_term, commit, ..Message::default() };
        probe.set_msg_type(MessageType::MsgAppend);
        Some(probe)
    }

    /// Handles a heartbeat response, and sends `probe` instead of the append that raft would send.
    /// At most one probe is sent per tick, because every read-index round causes a heartbeat
    /// response.
    fn step_heartbeat_response(&mut self, response: Message, probe: Message) {
        let Some(progress) = self.node.raft.mut_prs().get_mut(probe.to) else { return };
        // `Snapshot` is the only state in which raft-rs handles the response without sending
        // entries.
        let before = (mem::replace(&mut progress.state, ProgressState::Snapshot), progress.paused);
        let _ = self.node.step(response);
        if let Some(progress) = self.node.raft.mut_prs().get_mut(probe.to) {
            (progress.state, progress.paused) = before;
        }
        if !mem::replace(&mut self.flow.followers.entry(probe.to).or_default().is_probed, true) {
            self.node.raft.msgs.push(probe);
        }
    }

    /// Resumes replication if an empty probe has matched at the follower's matched index. raft-rs
    /// by itself would wait for a higher index.
    fn end_probe(&mut self, member: u64, index: u64) {
        let Some(progress) = self.node.raft.mut_prs().get_mut(member) else { return };
        let is_at_match = progress.matched == index && progress.next_idx <= index + 1;
        if progress.state == ProgressState::Probe && is_at_match {
            progress.become_replicate();
            self.with_flow(|node| node.raft.send_append(member));
        }
    }

    /// Lets the acknowledgement of `index` end a follower's wait for a snapshot, if the log has all
    /// later entries. raft-rs by itself would wait for the snapshot's index.
    fn end_snapshot_wait(&mut self, member: u64, index: u64) {
        let compacted = self.log().compacted();
        let Some(progress) = self.node.raft.mut_prs().get_mut(member) else { return };
        if progress.state == ProgressState::Snapshot && index >= compacted {
            progress.pending_snapshot = progress.pending_snapshot.min(index);
        }
    }

    /// Whether a follower that is probed has meanwhile acknowledged the index that it rejects.
    /// raft-rs would send the acknowledged entries again, or a snapshot if they are dropped.
    fn is_late_rejection(&self, rejection: &Message) -> bool {
        self.node.raft.prs().get(rejection.from).is_some_and(|progress| {
            progress.state == ProgressState::Probe && rejection.index <= progress.matched
        })
    }
}
