//! Applies changes of the membership, to the state and to raft, and steps down if the leader itself
//! is removed.
//!
//! A change is applied only when the member's own log records it as committed, so that a restart
//! cannot undo the change. If one of two voters is removed, the remaining voter sends only
//! heartbeats during that sync, so that the removed voter does not leave too early.

use etch_api::pb::raftpb::{ConfChange, ConfChangeType};
use etch_mutant::mutant;
use etch_state::Reply;
use etch_state::members::Member;
use prost::Message as _;
use raft::eraftpb::{
    ConfChange as RaftConfChange, ConfChangeType as RaftChangeType, Entry, EntryType, Message,
    MessageType,
};

use crate::node::Node;
use crate::output::{MemberChange, Note, Output};
use crate::policy::leader_removal::LeaderRemoval;
use crate::{Caller, wire};

/// The context of a removed leader's last heartbeat, by which it recognizes the responses.
pub(crate) const REMOVED_CONTEXT: &[u8] = b"removed";

/// A leader that has been removed, and delays its response to the removal until the other voters
/// know of the commit.
pub(crate) struct Resignation<T> {
    removal: LeaderRemoval,
    answer: Option<(T, Reply)>,
}

impl<T: Caller> Node<T> {
    /// Applies the next entry if it changes the membership, and returns whether it did. Raft must
    /// learn of such a change in the same step, so the change is applied inline instead of in a
    /// job.
    pub(crate) fn apply_next_change(&mut self, out: &mut Output<T>) -> bool {
        let Some(mut index) = self.applier.next_change_index() else { return false };
        mutant!(ChangeBeforeCommitIsDurable, index = 0);
        // The WAL must record the change as committed first. Otherwise a restart would return to
        // the old voters, of which too few may be left.
        if self.installing.is_some() || !self.record_commit(index, out) {
            return false;
        }
        let Some((state, entry)) = self.applier.next_change() else { return false };
        let change = ConfChange::decode(entry.data.clone())
            .unwrap_or_else(|e| panic!("entry {} is no configuration change: {e}", entry.index));
        let record = || self.state.members().get(change.node_id()).cloned();
        let before = record();
        let outcome = state.apply_change(entry.index, entry.term, &change);
        let mut to_raft = RaftConfChange::default();
        if outcome.is_ok() {
            to_raft.set_change_type(raft_kind(&change, self.membership.learners()));
            to_raft.node_id = change.node_id();
            out.notes.extend(member_note(before, record()));
        }
        // Raft gets a refused change as a no-op, so that it accepts the next one.
        let conf_state = self.raft.apply_change(&to_raft);
        state.set_conf_state(&conf_state.voters, &conf_state.learners);
        self.membership.change(conf_state, self.raft.committed());
        self.publish_learner();
        out.notes.push(Note::ConfChange(change.r#type(), change.node_id(), outcome.err()));
        if self.state.members().is_removed(self.config.id) {
            out.notes.push(Note::Removed);
            self.resign(out);
        } else if change.r#type() == ConfChangeType::ConfChangeRemoveNode {
            // If the leader was removed, a fast election replaces it.
            self.process_ended(change.node_id());
        }
        if let Some(caller) = self.pending.take(change.id()) {
            match outcome {
                Ok(()) => self.answer_change(caller, self.state.empty_reply(), out),
                Err(why) => out.replies.push((caller, Err(why))),
            }
        }
        self.publish_applied(entry.index, entry.term);
        true
    }

    /// A removed leader steps down: raft-rs would panic at the next entry, since it no longer tracks this member. A
    /// last heartbeat tells the others that the removal is committed, also if an append was lost. It does not transfer
    /// the leadership: a candidate that has not applied the removal would need the vote of this member, which may be
    /// gone.
    fn resign(&mut self, out: &mut Output<T>) {
        mutant!(RemovedLeaderStays, return);
        if !self.raft.is_leader() {
            return;
        }
        let from = self.config.id;
        let term = self.raft.term();
        let committed = self.raft.committed();
        for replica in self.raft.replicas() {
            let to = replica.id;
            let commit = committed.min(replica.matched);
            let mut heartbeat = Message { from, to, term, commit, ..Message::default() };
            heartbeat.set_msg_type(MessageType::MsgHeartbeat);
            heartbeat.set_context(REMOVED_CONTEXT.into());
            out.messages.push(wire::to_peer(heartbeat));
        }
        self.raft.forget_leader();
        let removal = LeaderRemoval::new(self.now_ms + self.config.election_ms);
        self.resignation = Some(Resignation { removal, answer: None });
    }

    /// Replies to the caller of an applied membership change. If the change has removed this
    /// leader, the reply is held back until `finish_resignation` sends it.
    fn answer_change(&mut self, caller: T, reply: Reply, out: &mut Output<T>) {
        match &mut self.resignation {
            Some(Resignation { answer: answer @ None, .. }) => *answer = Some((caller, reply)),
            _ => out.replies.push((caller, Ok(reply))),
        }
    }

    /// Handles a heartbeat response on a leader that has been removed. Counts the sender as knowing
    /// of the removal, and answers the removal request once a majority knows.
    pub(crate) fn heartbeat_answered(&mut self, response: &Message) {
        if let Some(resignation) = &mut self.resignation
            && response.context == REMOVED_CONTEXT
        {
            resignation.removal.acknowledged(response.from, self.membership.voters());
        }
        self.finish_resignation();
    }

    /// Responds to the request that removed this leader, once a majority knows of the commit, the
    /// deadline has passed or the node has stopped.
    pub(crate) fn finish_resignation(&mut self) {
        let now_ms = self.now_ms;
        let voters = self.membership.voters();
        let is_over = |r: &mut Resignation<T>| self.stopped || r.removal.may_answer(now_ms, voters);
        if let Some((caller, reply)) = self.resignation.take_if(is_over).and_then(|r| r.answer) {
            self.outbox.reply(caller, reply);
        }
    }

    /// Publishes whether this member is the sole voter, a learner, and an observer.
    pub(crate) fn publish_learner(&self) {
        let is_observer = self.is_observer();
        self.view.set_sole_voter(self.membership.is_sole_voter());
        self.view.set_learner(is_observer || self.membership.learners().contains(&self.config.id));
        self.view.set_observer(is_observer);
    }
}

/// The index of the last of these entries that removes another member. A member's own removal does not count: the
/// others must learn of that commit at once, since it will not start again to tell them.
pub(crate) fn last_removal<'e>(
    entries: impl DoubleEndedIterator<Item = &'e Entry>,
    us: u64,
) -> Option<u64> {
    let removes = |change: ConfChange| {
        change.r#type() == ConfChangeType::ConfChangeRemoveNode && change.node_id() != us
    };
    let mut changes = entries.filter(|entry| entry.entry_type != EntryType::EntryNormal);
    Some(changes.rfind(|entry| ConfChange::decode(&entry.data[..]).is_ok_and(removes))?.index)
}

/// Builds the log event for an accepted membership change, from the member's records before and
/// after the change.
fn member_note(before: Option<Member>, after: Option<Member>) -> Option<Note> {
    let change = match (&before, &after) {
        (None, _) => MemberChange::Added,
        (_, None) => MemberChange::Removed,
        (Some(old), Some(new)) if old.is_learner != new.is_learner => MemberChange::Promoted,
        _ => MemberChange::Updated,
    };
    Some(Note::Member(change, after.or(before)?))
}

fn raft_kind(change: &ConfChange, learners: &[u64]) -> RaftChangeType {
    match change.r#type() {
        ConfChangeType::ConfChangeAddNode => RaftChangeType::AddNode,
        ConfChangeType::ConfChangeAddLearnerNode => RaftChangeType::AddLearnerNode,
        ConfChangeType::ConfChangeRemoveNode => RaftChangeType::RemoveNode,
        // Raft knows no peer URLs, so an update adds the member again in its current role.
        ConfChangeType::ConfChangeUpdateNode if learners.contains(&change.node_id()) => {
            RaftChangeType::AddLearnerNode
        }
        ConfChangeType::ConfChangeUpdateNode => RaftChangeType::AddNode,
    }
}
