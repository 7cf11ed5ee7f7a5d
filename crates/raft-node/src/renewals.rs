//! Decides when the leader may confirm the renewal of a lease.
//!
//! Only the leader measures how much time a lease has left, and only in memory. The leader's
//! network thread sets the new deadline immediately. Nothing is written to the log.
//!
//! Within the *renewal window*, that thread confirms a live lease at once. Every other renewal
//! waits for a read-index round, and for committed entries that grant or revoke its lease. No lease
//! expires while a renewal waits for a majority, because other renewals may be queued behind it.
//! The driver also holds the expiry while renewals may be unread (`Lessor::set_read_up_to`).
//!
//! When a lease expires, the leader proposes its revocation ahead of the waiting writes. A new
//! leader gives each lease its whole TTL again, unless the feature gate `LeaseCheckpoint` is on. It
//! also adds one election timeout, or two after a fast election. It sets these deadlines in several
//! steps.
//!
//! # The renewal window
//!
//! The window begins at the time `t` at which the leader began its last successful read-index round
//! of this term. Its length `w` is a third of the election timeout, and at most 300 ms. A successor
//! may already lead within the window, but invariant I10 holds all the same:
//!
//! 1. The round proves that no successor had committed an entry at `t`.
//! 2. A successor starts the deadlines when it has applied an entry of its own, which is after `t`.
//!    It adds its election timeout `e`, and never moves a deadline back. A lease without a
//!    checkpoint therefore lives until `t + e + TTL`.
//! 3. The renewal arrived before `t + w`, so it promises less than `t + w + TTL`.
//!
//! This assumes that `w < e` for every member, and that the leader's clock runs during a pause. A
//! successor that runs etcd drops `e` when it renews the lease itself, which can cost up to `w`.
//!
//! While leases exist, each periodic heartbeat is a read-index round. The window therefore stays open
//! if the heartbeat interval plus the round trip to a majority is shorter than `w`.
//!
//! The window is closed while the leader has committed an entry that it has not applied. The entry
//! could be a revocation that a follower has already acknowledged to its client. So a renewal can
//! only miss a revocation that a successor has committed.

use etch_state::Reply;

use crate::Caller;
use crate::node::Node;
use crate::output::Output;
use crate::tuning::{LEASE_POLL_INTERVAL_MS, RENEWAL_WINDOW_MAX_MS};

impl<T: Caller> Node<T> {
    /// Like [`Node::read`], for a caller that reads nothing but the deadline of this lease on the leader.
    pub fn confirm_renewal(&mut self, lease: i64, caller: T) {
        self.reads.push_renewal(lease, caller, self.now_ms + self.config.request_timeout_ms);
    }

    /// Makes the heartbeat of this tick a read-index round, if renewals may arrive. No read waits for
    /// such a round, and an unanswered round is neither repeated nor counted as failed.
    pub(crate) fn confirm_leadership_for_renewals(&mut self) {
        if self.raft.is_leader() && !self.is_sole_leader() && !self.state.lessor().is_empty() {
            self.raft.begin_heartbeat_round(self.now_ms);
        }
    }

    /// Publishes the end of the renewal window. Must run before the messages of a turn leave,
    /// because they tell the followers the commit index.
    pub(crate) fn publish_renewal_window(&self) {
        let is_applied = self.view.applied() >= self.raft.committed();
        let window_ms = (self.config.election_ms / 3).min(RENEWAL_WINDOW_MAX_MS);
        let began_ms = self.reads.last_success_ms().filter(|_| is_applied && self.raft.is_leader());
        self.view.set_renewal_window_end_ms(began_ms.map_or(0, |began_ms| began_ms + window_ms));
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
            let is_unchanged = lease.is_some_and(|id| !changes.contains(id));
            index <= applied || is_known && is_unchanged
        };
        self.reads.release(is_ready, |caller| out.replies.push((caller, Ok(Reply::default()))));
    }
}
