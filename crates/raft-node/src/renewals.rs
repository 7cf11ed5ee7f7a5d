//! Confirms the renewal of a lease without waiting for the entries that are being applied, unless
//! one of them grants or revokes that lease.

use std::collections::BTreeMap;
use std::mem;

use etch_mutant::mutant;
use etch_state::{Reply, changed_lease};
use raft::eraftpb::{Entry, EntryType};

use crate::Caller;
use crate::node::Node;
use crate::output::Output;
use crate::tuning::LEASE_POLL_INTERVAL_MS;

/// The grants and revocations among the committed entries that are not applied. The log is scanned for them only while
/// a renewal waits.
#[derive(Debug, Default)]
pub(crate) struct LeaseChanges {
    scanned_to: u64,
    /// The index of the last grant or revocation of each lease.
    last: BTreeMap<i64, u64>,
}

impl LeaseChanges {
    /// Forgets the changes up to this applied index.
    pub fn applied(&mut self, index: u64) {
        self.scanned_to = self.scanned_to.max(index);
        self.last.retain(|_, changed_at| *changed_at > index);
    }
}

impl<T: Caller> Node<T> {
    /// Like [`Node::read`], for a caller that reads nothing but the deadline of this lease on the leader.
    pub fn confirm_renewal(&mut self, lease: i64, caller: T) {
        self.reads.push_renewal(lease, caller, self.clock.now_ms + self.config.request_timeout_ms);
    }

    /// Suspends the expiry of leases while a renewal has waited for a majority for a poll interval,
    /// and for one poll after that. Other renewals may wait behind it, unread, in the stream of its
    /// client or at a follower.
    pub(crate) fn hold_expiry_for_renewals(&mut self) {
        let now_ms = self.clock.now_ms;
        let timeout_ms = self.config.request_timeout_ms;
        let arrival = self.reads.oldest_renewal_deadline().map(|deadline| deadline - timeout_ms);
        let stalled = arrival.filter(|arrival| arrival + LEASE_POLL_INTERVAL_MS <= now_ms);
        let before = mem::replace(&mut self.clock.renewals_stalled_since, stalled);
        self.state.lessor().hold_expiry(before.or(stalled));
    }

    /// Answers the readers and renewals whose read index is confirmed, and for which enough is applied.
    pub(crate) fn release_reads(&mut self, out: &mut Output<T>) {
        let applied = self.view.applied();
        // A new leader cannot renew until it has applied an entry of its term.
        let runs_leases = self.state.lessor().is_primary();
        if let Some(index) = self.reads.last_renewal_index().filter(|_| runs_leases) {
            self.scan_lease_changes(index);
        }
        let changes = &self.lease_changes;
        let is_ready = |index: u64, lease: Option<i64>| {
            let is_known = runs_leases && index <= changes.scanned_to;
            let mut is_unchanged = lease.is_some_and(|id| !changes.last.contains_key(&id));
            mutant!(RevokedLeaseRenewed, is_unchanged = lease.is_some());
            index <= applied || is_known && is_unchanged
        };
        self.reads.release(is_ready, |caller| out.replies.push((caller, Ok(Reply::default()))));
    }

    fn scan_lease_changes(&mut self, to: u64) {
        let changes = &mut self.lease_changes;
        let from = changes.scanned_to + 1;
        let to = to.min(self.raft.committed());
        if from > to {
            return;
        }
        let entries = self.raft.committed_entries(from..to + 1, None);
        let changed = |entry: &Entry| {
            let is_request = entry.entry_type == EntryType::EntryNormal;
            Some((changed_lease(&entry.data).filter(|_| is_request)?, entry.index))
        };
        changes.last.extend(entries.iter().filter_map(changed));
        changes.scanned_to = to;
    }
}
