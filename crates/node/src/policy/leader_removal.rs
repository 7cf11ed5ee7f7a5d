//! The removal of the member that is the leader. It stops leading, but answers the client only when the other members
//! know that the removal is committed: until then they may need this member to elect a leader. Not here: how they elect
//! the next leader (`policy::fast_election`).

use etch_disk::mutant;
use etch_state::Reply;
use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::node::Node;
use crate::output::Output;
use crate::wire;

/// By this the answers to the last heartbeat are told from those to others.
const CONTEXT: &[u8] = b"removed";

/// What a removed leader waits for before it ends.
#[derive(Debug)]
pub(crate) struct Farewell<T> {
    /// Who asked for the removal.
    caller: Option<(T, Reply)>,
    heard: Vec<u64>,
    /// The caller is answered then at the latest.
    until_ms: u64,
}

impl<T: Caller> Node<T> {
    /// This leader was removed, and leads no more: raft would abort at the next entry, having no progress of its own. The
    /// others are not asked to stand for election: who does that before it has applied the removal would need the vote of
    /// this member, which may be gone by then. The last thing that they hear is that the removal is committed, also where
    /// an append before it was lost.
    pub(crate) fn resign(&mut self, out: &mut Output<T>) {
        mutant!(RemovedLeaderStays, return);
        if !self.is_leader() {
            return;
        }
        let (from, term, committed) = (self.config.id, self.raft.term(), self.raft.committed());
        for replica in self.raft.replicas() {
            let (to, commit) = (replica.id, committed.min(replica.matched));
            let mut heartbeat = Message { from, to, term, commit, ..Message::default() };
            heartbeat.set_msg_type(MessageType::MsgHeartbeat);
            heartbeat.set_context(CONTEXT.into());
            out.messages.push(wire::to_peer(heartbeat));
        }
        self.raft.forget_leader();
        let until_ms = self.clock.now_ms + self.config.election_ms;
        self.farewell = Some(Farewell { caller: None, heard: Vec::new(), until_ms });
    }

    /// Answers a change of the membership, or has the caller wait until a removed leader has taken leave.
    pub(crate) fn answer_change(&mut self, caller: T, reply: Reply, out: &mut Output<T>) {
        match &mut self.farewell {
            Some(farewell) if farewell.caller.is_none() => farewell.caller = Some((caller, reply)),
            _ => out.replies.push((caller, Ok(reply))),
        }
    }

    /// An answer to a heartbeat has come in.
    pub(crate) fn heartbeat_answered(&mut self, answer: &Message) {
        let Some(farewell) = &mut self.farewell else { return };
        let is_new = !farewell.heard.contains(&answer.from);
        if is_new && answer.context == CONTEXT && self.conf_state.voters.contains(&answer.from) {
            farewell.heard.push(answer.from);
        }
        self.end_farewell();
    }

    /// Answers the caller when a majority of those that are left has heard, or when it is time.
    pub(crate) fn end_farewell(&mut self) {
        let Some(farewell) = &mut self.farewell else { return };
        let is_heard = farewell.heard.len() > self.conf_state.voters.len() / 2;
        if is_heard || self.stopped || self.clock.now_ms >= farewell.until_ms {
            self.answers.extend(farewell.caller.take());
            self.farewell = None;
        }
    }
}
