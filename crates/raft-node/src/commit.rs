//! When the applied changes are committed to the B+tree, and when a raft snapshot goes with them. Not here: the commit
//! itself, which is the driver's job.

use etch_state::State;

use crate::Caller;
use crate::convert;
use crate::node::Node;
use crate::output::{Commit, Note, Output, SaveSnapshot, SendSnapshot};
use crate::tuning::TREE_COMMIT_BYTES;

impl<T: Caller> Node<T> {
    /// Prepares a B+tree commit of everything applied so far, if a commit is due. `release_commit`
    /// later passes the commit to the driver.
    pub(crate) fn commit_if_due(&mut self) {
        let Some(state) = self.applier.state() else { return };
        let index = state.index();
        if state.has_pending() {
            self.tree.schedule(self.now_ms + self.config.commit_interval_ms);
        }
        if self.tree.is_running() || self.installing.is_some() {
            return;
        }
        let snapshot_due = self.tree.is_snapshot_due(index, self.config.snapshot_count)
            || self.has_old_requests_after(self.tree.snapshot_index());
        let send = self.tree.has_receivers();
        let is_awaited = self.deferred.awaits_commit_after(self.tree.last_started());
        let is_dirty = state.has_pending() || self.tree.index() < index;
        let is_large = state.pending_changes() >= self.config.commit_changes
            || state.pending_bytes() >= TREE_COMMIT_BYTES;
        let are_changes_due = is_dirty && (is_large || self.tree.is_due(self.now_ms));
        if !(snapshot_due || send || is_awaited || are_changes_due) {
            return;
        }
        let here = (snapshot_due || send).then(|| SaveSnapshot {
            index,
            term: state.term(),
            conf_state: convert::conf_state_to_wal(self.membership.conf_state()),
            members: self.state.members().iter().cloned().collect(),
            removed: self.state.members().removed().collect(),
            version: self.state.members().version(),
        });
        let to = self.tree.take_receivers();
        let send = here.clone().filter(|_| send).map(|at| SendSnapshot { to, at });
        let snapshot = here.filter(|_| snapshot_due);
        let Some((batch, revision)) = self.applier.state_mut().map(State::take_commit) else {
            return;
        };
        let commit = Commit { batch, revision, index, snapshot, send };
        self.tree.stage(commit, self.now_ms);
    }

    /// Passes the staged B+tree commit to the driver once its entries are durable in the WAL
    /// (invariant I4). An ordinary commit does not wait for the WAL's commit index, which would
    /// cost a sync: a start takes the B+tree's index as committed.
    pub(crate) fn release_commit(&mut self, out: &mut Output<T>) {
        if self.stopped {
            // etcd's verifier expects the commit index in the WAL after a clean stop.
            self.record_commit(self.view.applied(), out);
        }
        let Some(&Commit { index, ref snapshot, .. }) = self.tree.staged() else { return };
        // A raft snapshot counts only if the WAL records its index as committed.
        let is_logged = if snapshot.is_some() {
            self.record_commit(index, out)
        } else {
            index <= self.logged_index()
        };
        if is_logged {
            out.commit = self.tree.take_staged();
        }
    }

    /// The index up to which the WAL is known to be durable. Raft's own index can be behind the
    /// recorded commit index, because raft ignores a write whose last entries were replaced meanwhile.
    pub(crate) fn logged_index(&self) -> u64 {
        self.raft.persisted_index().max(self.wal.durable_commit())
    }

    /// Answers the callers that waited for a finished B+tree commit, and records the commit's raft
    /// snapshot in the WAL, whose older segments may then be deleted.
    pub(crate) fn after_commit(&mut self, out: &mut Output<T>) {
        out.replies.extend(self.deferred.committed(self.tree.last_finished()));
        // The WAL record of a local snapshot must not follow the record of a leader's snapshot:
        // etcd 3.7 starts from the last record in the log.
        let saved = self.tree.take_saved_snapshot().filter(|_| !self.is_installing());
        if let Some(saved) = saved {
            self.tree.set_snapshot_index(saved.index);
            self.view.set_snapshot_index(saved.index);
            let record = (saved.index, saved.term, saved.conf_state);
            self.write(0, &[], Some(record), out);
            out.notes.push(Note::SnapshotSaved(saved.index));
        }
    }

    /// Whether a request in etcd 3.5's format was applied after this index, and the cluster version
    /// is above 3.5. See [`crate::old_requests`].
    fn has_old_requests_after(&self, index: u64) -> bool {
        let is_later = self.tree.old_request() > index;
        is_later && self.state.members().storage_version().is_some()
    }

    /// The index up to which the log in memory must be dropped to remove the requests in etcd 3.5's
    /// format. A member that needs those entries gets a snapshot.
    pub(crate) fn unreadable_in_memory(&self) -> u64 {
        let has_some = self.has_old_requests_after(self.raft.log().compacted());
        if has_some { self.tree.old_request() } else { 0 }
    }
}
