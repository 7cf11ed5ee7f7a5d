//! The queue of proposals that raft has not seen yet.

use std::collections::{BTreeMap, VecDeque};

use raft::eraftpb::Entry;

/// A proposal that raft has not seen.
#[derive(Debug)]
pub(crate) struct Queued {
    pub origin: Origin,
    pub entry: Entry,
}

/// Who has made a proposal.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// A caller of this member, by the id of its request.
    Caller(u64),
    /// This member itself. A proposal that it made as the leader is valid only while it still leads
    /// in the term `as_leader_of`.
    Node { as_leader_of: Option<u64> },
    /// Another member or a replica, whose message arrived in this term. If the sender has bound the
    /// proposal to a term, it may enter the log only in the term `bound_to`.
    Peer { arrival: Arrival, term: u64, bound_to: Option<u64> },
}

/// How a proposal of another member or of a replica has reached this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    /// The replica's link, or `None` for a member.
    pub link: Option<u64>,
    /// The time at which the proposal would have arrived without any delay.
    pub undelayed_arrival_ms: u64,
    /// The part of the time since `undelayed_arrival_ms` in which the proposal was in transfer, or
    /// waited for the transfers of earlier proposals. The rest of that time counts as lateness.
    pub transfer_ms: u64,
}

impl Arrival {
    /// The arrival of a member's proposal.
    pub fn from_member(now_ms: u64) -> Self {
        Self { link: None, undelayed_arrival_ms: now_ms, transfer_ms: 0 }
    }
}

/// The sizes of the queued proposals that other members or replicas have forwarded.
#[derive(Debug, Default)]
struct ForwardedBytes {
    total: usize,
    by_link: BTreeMap<u64, usize>,
}

impl ForwardedBytes {
    fn add(&mut self, queued: &Queued) {
        let Origin::Peer { arrival, .. } = queued.origin else { return };
        let bytes = queued.entry.data.len();
        self.total += bytes;
        if let Some(link) = arrival.link.filter(|_| bytes > 0) {
            *self.by_link.entry(link).or_default() += bytes;
        }
    }

    fn remove(&mut self, queued: &Queued) {
        let Origin::Peer { arrival, .. } = queued.origin else { return };
        let bytes = queued.entry.data.len();
        self.total -= bytes;
        if let Some(link) = arrival.link
            && let Some(of_link) = self.by_link.get_mut(&link)
        {
            *of_link -= bytes;
            if *of_link == 0 {
                self.by_link.remove(&link);
            }
        }
    }
}

/// The proposals, in the order in which they are given to raft.
#[derive(Debug, Default)]
pub(crate) struct ProposalQueue {
    queue: VecDeque<Queued>,
    forwarded: ForwardedBytes,
    /// The time of the last call of [`ProposalQueue::tick`].
    ticked_ms: u64,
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
        self.forwarded.total
    }

    /// Bytes of the queued proposals of the replica on `link`.
    pub fn bytes_of_link(&self, link: u64) -> usize {
        self.forwarded.by_link.get(&link).copied().unwrap_or(0)
    }

    /// Returns the time since the previous call.
    pub fn tick(&mut self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(std::mem::replace(&mut self.ticked_ms, now_ms))
    }

    /// Adds to the [`Arrival::transfer_ms`] of all forwarded proposals.
    pub fn add_transfer_time(&mut self, ms: u64) {
        for queued in &mut self.queue {
            if let Origin::Peer { arrival, .. } = &mut queued.origin {
                arrival.transfer_ms += ms;
            }
        }
    }

    /// Whether this member made the first proposal in its role as the leader.
    pub fn begins_with_leaders_own(&self) -> bool {
        let origin = self.queue.front().map(|queued| queued.origin);
        matches!(origin, Some(Origin::Node { as_leader_of: Some(_) }))
    }

    #[inline]
    pub fn push(&mut self, origin: Origin, entry: Entry) {
        let queued = Queued { origin, entry };
        self.forwarded.add(&queued);
        self.queue.push_back(queued);
    }

    /// Takes the first proposal if its entry satisfies `may_leave`.
    pub fn pop_if(&mut self, may_leave: impl FnOnce(&Entry) -> bool) -> Option<Queued> {
        let queued = self.queue.pop_front_if(|queued| may_leave(&queued.entry))?;
        self.forwarded.remove(&queued);
        Some(queued)
    }

    /// Moves the last `count` proposals to the front, and keeps their order.
    pub fn prioritize_last(&mut self, count: usize) {
        self.queue.rotate_right(count);
    }

    /// Drops the proposals whose origin does not satisfy `keep`.
    pub fn retain(&mut self, mut keep: impl FnMut(Origin) -> bool) {
        self.queue.retain(|queued| {
            let is_kept = keep(queued.origin);
            if !is_kept {
                self.forwarded.remove(queued);
            }
            is_kept
        });
    }
}
