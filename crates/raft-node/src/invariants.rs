//! The assertions at the end of each turn. The node sends and applies ahead of raft-rs's own order,
//! so raft-rs does not check these. Each takes constant time, and runs in release builds too.

use crate::Caller;
use crate::node::Node;
use crate::output::Output;

impl<T: Caller> Node<T> {
    pub(crate) fn assert_invariants(&self, out: &Output<T>) {
        self.assert_durability();
        self.assert_apply_order();
        self.assert_tree(out);
        assert!(
            !self.is_sole_leader() || self.raft.is_leader() && self.membership.is_sole_voter(),
            "invariant I8: reads skip the read index on a member that is no majority"
        );
    }

    fn assert_durability(&self) {
        let raft = &self.raft;
        assert!(
            !self.wal.was_reported_early(),
            "invariant I1: raft takes a write for durable before its sync"
        );
        let own = raft.is_leader().then(|| raft.replica(self.config.id)).flatten();
        assert!(
            own.is_none_or(|own| own.matched <= raft.persisted_index()),
            "invariant I1: the leader counts its own entries before their sync"
        );
        assert!(
            self.wal.durable_term() <= raft.term(),
            "invariant I1: the term is below the recorded one"
        );
    }

    fn assert_apply_order(&self) {
        let raft = &self.raft;
        let applied = self.view.applied();
        let indexes = [
            raft.applied(),
            applied,
            self.applier.queued_to(),
            raft.committed(),
            raft.last_index(),
        ];
        assert!(
            indexes.is_sorted(),
            "invariant I1: the indexes reported, applied, queued, committed and appended are {indexes:?}"
        );
        // A snapshot restarts the log before it replaces the state.
        if self.installing.is_some() {
            return;
        }
        assert!(raft.log().compacted() <= applied, "invariant I3: unapplied entries were dropped");
        if let Some(state) = self.applier.state() {
            assert_eq!(state.index(), applied, "invariant I3: the applied index is not published");
            let queued = self.applier.queued() as u64;
            assert_eq!(
                applied + queued,
                self.applier.queued_to(),
                "invariant I3: the queue has a gap"
            );
        }
    }

    fn assert_tree(&self, out: &Output<T>) {
        let indexes = [self.tree.snapshot_index(), self.tree.index(), self.view.applied()];
        assert!(
            indexes.is_sorted(),
            "invariant I2: the indexes of the raft snapshot, the B+tree and the state are {indexes:?}"
        );
        let committing = out.commit.as_ref().map_or(0, |commit| commit.index);
        assert!(
            committing <= self.logged_index(),
            "invariant I4: the B+tree gets entry {committing} before the WAL"
        );
        let snapshot = out.commit.as_ref().and_then(|commit| commit.snapshot.as_ref());
        let saving = snapshot.map_or(0, |snapshot| snapshot.index);
        let indexes = [saving, self.wal.durable_commit(), self.raft.committed()];
        assert!(
            indexes.is_sorted(),
            "invariant I4: the index of the raft snapshot and the commit indexes of the WAL and raft are {indexes:?}"
        );
    }
}
