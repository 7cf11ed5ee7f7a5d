//! The queue of proposals that raft has not seen yet.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

/// A proposal that raft has not seen.
#[derive(Debug)]
pub(crate) struct Queued {
    pub origin: Origin,
    pub entry: Entry,
}

impl Queued {
    fn forwarded_bytes(&self) -> usize {
        if matches!(self.origin, Origin::Peer { .. }) { self.entry.data.len() } else { 0 }
    }
}

/// Who has made a proposal.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// A caller of this member, by the id of its request.
    Caller(u64),
    /// This member itself. A proposal that it made as the leader is valid only while it still leads
    /// in the term `as_leader_of`.
    Node { as_leader_of: Option<u64> },
    /// Another member or a replica, whose message arrived at this time and in this term. If the
    /// sender has bound the proposal to a term, it may enter the log only in the term `bound_to`.
    Peer { arrived_ms: u64, term: u64, bound_to: Option<u64> },
}

/// The proposals, in the order in which they are given to raft.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: VecDeque<Queued>,
    forwarded_bytes: usize,
}

impl ProposalQueue {
    pub fn len(&self) -> usize {
        self.queue.len()
    }

    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Bytes of the queued proposals that other members or replicas have forwarded.
    pub fn forwarded_bytes(&self) -> usize {
        self.forwarded_bytes
    }

    /// Whether this member made the first proposal in its role as the leader.
    pub fn begins_with_leaders_own(&self) -> bool {
        let origin = self.queue.front().map(|queued| queued.origin);
        matches!(origin, Some(Origin::Node { as_leader_of: Some(_) }))
    }

    #[inline]
    pub fn push(&mut self, origin: Origin, entry: Entry) {
        let queued = Queued { origin, entry };
        self.forwarded_bytes += queued.forwarded_bytes();
        self.queue.push_back(queued);
    }

    /// Takes the first proposal if its entry satisfies `may_leave`.
    pub fn pop_if(&mut self, may_leave: impl FnOnce(&Entry) -> bool) -> Option<Queued> {
        let queued = self.queue.pop_front_if(|queued| may_leave(&queued.entry))?;
        self.forwarded_bytes -= queued.forwarded_bytes();
        Some(queued)
    }

    /// Moves the last `count` proposals to the front, and keeps their order.
    pub fn prioritize_last(&mut self, count: usize) {
        self.queue.rotate_right(count);
    }

    /// Drops the proposals whose origin does not satisfy `keep`.
    pub fn retain(&mut self, mut keep: impl FnMut(Origin) -> bool) {
        self.queue.retain(|queued| keep(queued.origin));
        self.forwarded_bytes = self.queue.iter().map(Queued::forwarded_bytes).sum();
    }
}
