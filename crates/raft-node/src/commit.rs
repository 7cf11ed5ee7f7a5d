//! When the applied changes are committed to the B+tree, and when a raft snapshot goes with them. Not here: the commit
//! itself, which is the driver's job.

use std::mem;

use etch_mutant::mutant;
use etch_state::State;

use crate::Caller;
use crate::convert;
use crate::node::Node;
use crate::output::{Commit, Note, Output, SaveSnapshot, SendSnapshot};
use crate::tuning::{RAFT_SNAPSHOT_BYTES, TREE_COMMIT_BYTES};

impl<T: Caller> Node<T> {
    /// Stages a commit of everything applied so far, if one is due.
    pub(crate) fn commit_if_due(&mut self) {
        let Some(state) = self.applier.state() else { return };
        let index = state.index();
        let past_snapshot = index - self.tree.snapshot_index;
        let wanted = self.tree.snapshot_wanted || self.tree.bytes_since >= RAFT_SNAPSHOT_BYTES;
        let snapshot_due = past_snapshot > self.config.snapshot_count
            || wanted && past_snapshot > 0
            || self.has_old_requests_after(self.tree.snapshot_index);
        let due = self.tree.is_requested
            || state.pending_changes() >= self.config.commit_changes
            || state.pending_bytes() >= TREE_COMMIT_BYTES
            || self.clock.now_ms >= self.clock.commit_due;
        let send = !self.tree.send_to.is_empty();
        let is_awaited = self.deferred.committing.iter().any(|(at, ..)| *at > self.tree.taken);
        let dirty = state.has_pending() || self.tree.index < index;
        if self.tree.is_running
            || self.installing.is_some()
            || !(snapshot_due || send || is_awaited || dirty && due)
        {
            return;
        }
        let here = (snapshot_due || send).then(|| SaveSnapshot {
            index,
            term: state.term(),
            conf_state: convert::conf_state_to_wal(&self.conf_state),
            members: self.state.members().iter().cloned().collect(),
            removed: self.state.members().removed().collect(),
            version: self.state.members().version(),
        });
        let to = mem::take(&mut self.tree.send_to);
        let send = here.clone().filter(|_| send).map(|at| SendSnapshot { to, at });
        let snapshot = here.filter(|_| snapshot_due);
        let Some((batch, revision)) = self.applier.state_mut().map(State::take_commit) else {
            return;
        };
        self.tree.is_running = true;
        self.tree.taken += 1;
        self.tree.is_requested = false;
        self.tree.snapshot_wanted = false;
        if snapshot.is_some() {
            self.tree.bytes_since = 0;
        }
        self.tree.saving.clone_from(&snapshot);
        self.clock.commit_due = self.clock.now_ms + self.config.commit_interval_ms;
        self.tree.staged = Some(Commit { batch, revision, index, snapshot, send });
    }

    /// Passes the staged B+tree commit to the driver once the WAL durably records its index as
    /// committed (invariant I4).
    pub(crate) fn release_commit(&mut self, out: &mut Output<T>) {
        let Some(mut index) = self.tree.staged.as_ref().map(|staged| staged.index) else { return };
        mutant!(TreeAheadOfLog, index = 0);
        if self.record_commit(index, out) {
            out.commit = self.tree.staged.take();
        }
    }

    /// Answers the callers that waited for a finished B+tree commit, and records the commit's raft
    /// snapshot in the WAL, whose older segments may then be deleted.
    pub(crate) fn after_commit(&mut self, out: &mut Output<T>) {
        let finished = self.tree.taken - u64::from(self.tree.is_running);
        let settled = self.deferred.committing.extract_if(.., |(at, ..)| *at <= finished);
        out.replies.extend(settled.map(|(_, caller, result)| (caller, result)));
        if self.tree.is_running {
            return;
        }
        // The WAL record of a local snapshot must not follow the record of a leader's snapshot:
        // etcd 3.7 starts from the last record in the log.
        let saved = self.tree.saving.take().filter(|_| !self.is_installing());
        if let Some(saved) = saved {
            self.tree.snapshot_index = saved.index;
            self.view.set_snapshot_index(saved.index);
            let record = (saved.index, saved.term, saved.conf_state);
            self.write(0, &[], Some(record), out);
            out.notes.push(Note::SnapshotSaved(saved.index));
        }
    }
}
