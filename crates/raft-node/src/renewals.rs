//! Confirms the renewal of a lease without waiting for the entries that are being applied, unless
//! one of them grants or revokes that lease.
//!
//! Only the leader measures how much time a lease has left, and only in memory. The leader's
//! network thread sets the new deadline immediately, and responds when the node has confirmed that
//! it still leads. Nothing is written to the log. No lease expires while a confirmation waits for a
//! majority, because other renewals may be queued behind that confirmation.
//!
//! When a lease expires, the leader proposes its revocation ahead of the waiting writes. A new
//! leader gives each lease its whole TTL again, unless the feature gate `LeaseCheckpoint` is on. It
//! also adds one election timeout, or two after a fast election. It sets these deadlines in several
//! steps.

use etch_mutant::mutant;
use etch_state::Reply;

use crate::Caller;
use crate::node::Node;
use crate::output::Output;
use crate::tuning::LEASE_POLL_INTERVAL_MS;

impl<T: Caller> Node<T> {
    /// Like [`Node::read`], for a caller that reads nothing but the deadline of this lease on the leader.
    pub fn confirm_renewal(&mut self, lease: i64, caller: T) {
        self.reads.push_renewal(lease, caller, self.now_ms + self.config.request_timeout_ms);
    }

    /// Suspends the expiry of leases while a renewal has waited for a majority for a poll interval,
    /// and for one poll after that. Other renewals may wait behind it, unread, in the stream of its
    /// client or at a follower.
    pub(crate) fn hold_expiry_for_renewals(&mut self) {
        let now_ms = self.now_ms;
        let timeout_ms = self.config.request_timeout_ms;
        let arrival = self.reads.oldest_renewal_deadline().map(|deadline| deadline - timeout_ms);
        let stalled = arrival.filter(|arrival| arrival + LEASE_POLL_INTERVAL_MS <= now_ms);
        let before = self.timers.replace_stalled_renewal(stalled);
        self.state.lessor().hold_expiry(before.or(stalled));
    }

    /// Answers the readers and renewals whose read index is confirmed, and for which enough is applied.
    pub(crate) fn release_reads(&mut self, out: &mut Output<T>) {
        let applied = self.view.applied();
        // A new leader cannot renew until it has applied an entry of its term.
        let runs_leases = self.state.lessor().is_primary();
        if let Some(index) = self.reads.last_renewal_index().filter(|_| runs_leases) {
            let to = index.min(self.raft.committed());
            self.lease_changes.scan(to, |indexes| self.raft.committed_entries(indexes, None));
        }
        let changes = &self.lease_changes;
        let is_ready = |index: u64, lease: Option<i64>| {
            let is_known = runs_leases && changes.has_scanned(index);
            let mut is_unchanged = lease.is_some_and(|id| !changes.contains(id));
            mutant!(RevokedLeaseRenewed, is_unchanged = lease.is_some());
            index <= applied || is_known && is_unchanged
        };
        self.reads.release(is_ready, |caller| out.replies.push((caller, Ok(Reply::default()))));
    }
}
