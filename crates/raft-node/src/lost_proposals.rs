//! Proposes a request again if it was lost with the leader, so that it is still applied exactly once.
//!
//! An election alone does not show that a proposal is lost. The proposal may be in the new leader's
//! log, or may reach the old leader late and be forwarded. So a proposal is *bound* to a term:
//!
//! 1. The proposer binds the proposal to its leader's term T. A `MsgProp` or a replica's message
//!    carries T. Each receiver passes T on unchanged, or drops the proposal.
//! 2. A member appends a proposal that is bound to T only while it leads in T. The check is made
//!    when the proposal leaves the queue, in the same step as the append.
//! 3. The proposer queues the request again when it has applied an entry of a term above T, has
//!    handled the results of all entries up to that entry, and the caller still waits.
//! 4. A snapshot hides the results of its entries. A request that was proposed before the proposer
//!    installed a snapshot is therefore never proposed again.
//!
//! # Proof of invariant I19
//!
//! Call each departure of a request from its proposer's queue an *attempt*. No message with a
//! proposal is ever duplicated, so an attempt creates at most one entry. By rules 1 and 2, the entry
//! of an attempt that is bound to T has the term T.
//!
//! Suppose that rule 3 fires at the applied index i, whose entry has a term above T. All members
//! agree on the committed log, and its terms never fall, so every entry of term T that will ever be
//! committed has an index below i. By rule 4, the proposer has itself applied each entry below i
//! that was unapplied when the attempt began. The result of the request's entry would have removed
//! the caller, and the caller still waits. So the attempt's entry is never committed.
//!
//! An attempt begins only after all earlier attempts were shown to be lost in this way. Only the
//! last attempt can therefore be committed. The argument depends on no clock, no order of messages
//! and no particular membership. A restart of the proposer ends its calls, and so their attempts.
//!
//! # Order
//!
//! A repeated request must not replace the value of a request that reached the proposer later. So in
//! a new term, the callers' proposals stay in the queue until rule 3 has put the lost requests before
//! them. This takes about one round trip. A request is not repeated at all once a later request has
//! been applied, or has left without a term.
//!
//! # A leader that runs etcd
//!
//! etcd's raft obeys rule 2, because it drops a message of an earlier term. It panics if it has to
//! forward a message that has a term, but a bound proposal goes only to the leader of T, which knows
//! no other leader in T.
//!
//! # What is not proposed again
//!
//! An unbound proposal can be committed in any term, so its caller waits for the request timeout if
//! it is lost. A replica's proposal is unbound if its source has named no term. A change of the
//! membership is always unbound: the server has checked that the change keeps a quorum, and the
//! leader's failure voids that check. A proposal that is lost while its leader stays in office also
//! times out.

use etch_mutant::mutant;
use etch_state::State;
use raft::eraftpb::{Entry, EntryType};

use crate::Caller;
use crate::node::Node;
use crate::parts::Origin;

impl<T: Caller> Node<T> {
    /// The term to which a proposal that leaves now can be bound. `None` without a connected leader.
    pub(crate) fn proposal_term(&self) -> Option<u64> {
        // A replica's own term may be that of an earlier source.
        if let Some(follower) = &self.follower {
            return follower.proposal_term();
        }
        let leader = self.raft.leader();
        let has_leader = self.raft.is_leader() || (leader != 0 && self.is_connected_to(leader));
        has_leader.then_some(self.raft.term())
    }

    /// Whether another node's proposal that is bound to `term` may be appended or forwarded now.
    pub(crate) fn may_submit_in(&self, term: u64) -> bool {
        mutant!(ProposalTermIgnored, return true);
        match &self.follower {
            Some(follower) => follower.proposal_term() == Some(term),
            None => self.raft.term() == term,
        }
    }

    /// Binds the request `id` to `term` as it leaves the queue, and keeps its bytes for another
    /// attempt. Returns the term, or `None` if the proposal stays unbound.
    pub(crate) fn bind(&mut self, id: u64, entry: &Entry, term: Option<u64>) -> Option<u64> {
        if entry.entry_type != EntryType::EntryNormal {
            return None;
        }
        let Some(term) = term else {
            self.pending.overtake_with(id);
            return None;
        };
        if self.pending.get(id).is_some_and(|(caller, _)| caller.is_repeatable()) {
            self.pending.bind(id, term, entry.data.clone());
        }
        mutant!(UnboundProposalRepeated, return None);
        Some(term)
    }

    /// Whether a request of an earlier term may still return to the queue.
    pub(crate) fn awaits_lost_proposals(&self) -> bool {
        self.pending.has_bound_before(self.proposal_term().unwrap_or(self.raft.term()))
    }

    /// Puts the requests that can no longer be committed at the front of the queue, in their order.
    /// The results of all applied entries must have been handled.
    pub(crate) fn requeue_lost_proposals(&mut self) {
        let Some(mut term) = self.applier.state().map(State::term) else { return };
        mutant!(RepeatedAtElection, term = self.raft.term());
        mutant!(
            RepeatedBeforeApply,
            term = self.raft.entry(self.raft.committed()).map_or(term, |entry| entry.term)
        );
        mutant!(RepeatedInOwnTerm, term += 1);
        let queued_before = self.proposals.len();
        self.pending.unbind_before(term, |id, data| {
            // invariant I13: the write of a client that has hung up is not repeated.
            self.leadership.set_reachable(None, self.now_ms);
            self.proposals.push(Origin::Caller(id), Entry { data, ..Entry::default() });
        });
        self.proposals.prioritize_last(self.proposals.len() - queued_before);
    }
}
