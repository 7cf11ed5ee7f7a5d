//! Applies changes of the membership, to the state and to raft. Not here: their validation (`etch_state::members`), the
//! removal of the leader (`policy::leader_removal`).

use etch_api::pb::raftpb::{ConfChange, ConfChangeType};
use prost::Message as _;
use raft::eraftpb::{ConfChange as RaftConfChange, ConfChangeType as RaftChangeType};

use crate::Caller;
use crate::node::Node;
use crate::output::{Note, Output};

impl<T: Caller> Node<T> {
    /// Applies the next entry if it changes the membership, and returns whether it did. Raft must learn of such a change
    /// in the same step, so it is no job.
    pub(crate) fn apply_next_change(&mut self, out: &mut Output<T>) -> bool {
        let next = self.installing.is_none().then(|| self.applier.next_change());
        let Some((state, entry)) = next.flatten() else { return false };
        let change = ConfChange::decode(entry.data.clone())
            .unwrap_or_else(|e| panic!("entry {} is no configuration change: {e}", entry.index));
        let outcome = state.apply_change(entry.index, entry.term, &change);
        let mut to_raft = RaftConfChange::default();
        if outcome.is_ok() {
            to_raft.set_change_type(raft_kind(&change, &self.conf_state.learners));
            to_raft.node_id = change.node_id();
        }
        // A refused change is told to raft as one that changes nothing, so that it may take the next.
        self.conf_state = self.raft.apply_change(&to_raft);
        let (voters, learners) = (self.conf_state.voters.clone(), self.conf_state.learners.clone());
        state.set_conf_state(&voters, &learners);
        self.view.set_lone_leader(self.view.is_lone_leader() && voters == [self.config.id]);
        self.note_role();
        out.notes.push(Note::ConfChange(change.r#type(), change.node_id(), outcome.err()));
        if self.state.members().is_removed(self.config.id) {
            out.notes.push(Note::Removed);
            self.resign(out);
        } else if change.r#type() == ConfChangeType::ConfChangeRemoveNode {
            // Where this member followed the one that is removed, it knows now by itself that it must not wait for its vote.
            self.process_ended(change.node_id());
        }
        if let Some(caller) = self.pending.take(change.id()) {
            match outcome {
                Ok(()) => self.answer_change(caller, self.state.empty_reply(), out),
                Err(why) => out.replies.push((caller, Err(why))),
            }
        }
        self.note_applied(entry.index, entry.term);
        true
    }

    /// Whether this member votes, for those who ask the view.
    pub(crate) fn note_role(&self) {
        self.view.set_learner(self.conf_state.learners.contains(&self.config.id));
    }
}

fn raft_kind(change: &ConfChange, learners: &[u64]) -> RaftChangeType {
    match change.r#type() {
        ConfChangeType::ConfChangeAddNode => RaftChangeType::AddNode,
        ConfChangeType::ConfChangeAddLearnerNode => RaftChangeType::AddLearnerNode,
        ConfChangeType::ConfChangeRemoveNode => RaftChangeType::RemoveNode,
        // Raft knows no peer URLs: to it a member that changes them is added as what it is.
        ConfChangeType::ConfChangeUpdateNode if learners.contains(&change.node_id()) => {
            RaftChangeType::AddLearnerNode
        }
        ConfChangeType::ConfChangeUpdateNode => RaftChangeType::AddNode,
    }
}
