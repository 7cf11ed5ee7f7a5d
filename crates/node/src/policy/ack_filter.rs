//! Leaves out answers to a leader that would tell it nothing: it would wake up for each, and do nothing. Not here: when
//! an answer may leave (`turn`).

use raft::eraftpb::{Message, MessageType};

use crate::Caller;
use crate::node::Node;

/// The last answer that said how far this member's log goes.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged {
    leader: u64,
    term: u64,
    index: u64,
    /// The same is said again from then on, as it may have been lost.
    again_ms: u64,
}

impl<T: Caller> Node<T> {
    /// Hands an append to raft, whose answer goes no further if the append brought only the commit index, and the leader
    /// was told the same within a heartbeat interval.
    pub(crate) fn append(&mut self, append: Message) {
        if self.is_from_removed_leader(&append) {
            return;
        }
        let (is_empty, now_ms) = (append.entries.is_empty(), self.clock.now_ms);
        let (last, again_ms) = (&mut self.acknowledged, now_ms + self.config.heartbeat_ms);
        self.raft.step_append(append, |answer| {
            if answer.get_msg_type() != MessageType::MsgAppendResponse || answer.reject {
                return true;
            }
            let (leader, term, index) = (answer.to, answer.term, answer.index);
            let is_known = (leader, term, index) == (last.leader, last.term, last.index);
            if is_empty && is_known && now_ms < last.again_ms {
                return false;
            }
            *last = Acknowledged { leader, term, index, again_ms };
            true
        });
    }
}
