//! Takes committed entries from raft, and orders the jobs that change the state. One job runs at a
//! time; raft does not wait for it.

use etch_api::internal::entry_id;
use etch_mutant::mutant;
use etch_state::mvcc::Step;
use raft::eraftpb::Entry;

use crate::job::{Done, Outcome, Task};
use crate::node::Node;
use crate::output::{Note, Output};
use crate::parts::FinishedJob;
use crate::policy::apply_unsynced;
use crate::tuning::{HURRIED_PAUSE_MS, JOB_BYTES_MAX};
use crate::view::Position;
use crate::{Caller, Milestone};

impl<T: Caller> Node<T> {
    /// Gives the result of a finished job back to the node. The next turn processes the result.
    pub fn job_done(&mut self, done: Done) {
        self.applier.job_done(done);
    }

    /// Reports that the running B+tree commit has hit damaged data. The changes of that commit and
    /// all later changes stay in memory and in the WAL.
    pub fn commit_met_damage(&mut self) {
        self.applier.commit_failed();
        self.view.set_stalled(true);
    }

    /// Queues the committed entries that raft hands out, except those that `queue_unsynced` has queued already.
    pub(crate) fn take_committed(&mut self, mut entries: Vec<Entry>) {
        let Some(last) = entries.last() else { return };
        self.applier.set_handed_out(last.index);
        let mut queued_to = self.applier.queued_to();
        mutant!(AppliedTwice, queued_to = 0);
        entries.drain(..entries.partition_point(|entry| entry.index <= queued_to));
        self.queue_for_apply(entries);
        self.report_applied();
    }

    /// Queues committed entries that raft has not handed out, because they are not durable here. Returns whether there
    /// were any.
    pub(crate) fn queue_unsynced(&mut self) -> bool {
        mutant!(AppliedTwice, return false);
        let indexes = self.applier.queued_to() + 1..self.raft.committed() + 1;
        if indexes.is_empty() || self.installing.is_some() {
            return false;
        }
        let mut entries = self.raft.committed_entries(indexes, Some(JOB_BYTES_MAX));
        let count = apply_unsynced::appliable(&entries);
        entries.truncate(count);
        self.queue_for_apply(entries);
        count > 0
    }

    /// Adds the next committed entries to the queue.
    pub(crate) fn queue_for_apply(&mut self, entries: Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        if self.pending.is_followed() {
            for id in entries.iter().filter_map(|entry| entry_id(&entry.data)) {
                self.pending.report(id, Milestone::Committed);
            }
        }
        self.applier.enqueue(entries);
        self.apply_lag.committed(self.now_ms, self.applier.queued_to());
        self.view.set_committed(self.raft.committed());
    }

    /// Adds the next job on the replicated state (applying entries, a compaction step or installing
    /// a snapshot) to `out`, if there is work and no job is running.
    pub(crate) fn start_job(&mut self, out: &mut Output<T>) {
        if self.applier.state().is_none() {
            return;
        }
        let task = self.next_task();
        if let Some(job) = self.applier.start_job(task) {
            out.job = Some(job);
        }
    }

    fn next_task(&mut self) -> Option<Task> {
        if self.installing.is_some() {
            return self.next_install().map(|incoming| Task::Install(Box::new(incoming)));
        }
        if self.applier.is_stalled() {
            return None;
        }
        let is_step_due = self.compaction_due().is_some_and(|due| due <= self.now_ms);
        if is_step_due && !self.applier.entries_go_first() {
            self.applier.schedule_compaction(self.now_ms + self.config.compaction_pause_ms);
            return Some(Task::Compact(self.config.compaction_batch));
        }
        let entries = self.applier.next_requests();
        (!entries.is_empty()).then(|| Task::Apply(entries, self.pending.ids()))
    }

    /// When the next step of a compaction is due, if one can be made.
    pub(crate) fn compaction_due(&self) -> Option<u64> {
        let may_step = self.applier.is_compacting() && !self.stopped && self.installing.is_none();
        (may_step && !self.applier.is_stalled()).then(|| {
            // A hurried compaction skips the pause that it is in. A short pause remains, because a step that waits
            // for a commit or for readers must not spin.
            let is_hurried = self.state.store().is_compaction_hurried();
            let skipped = self.config.compaction_pause_ms.saturating_sub(HURRIED_PAUSE_MS);
            self.applier.compaction_due_ms().saturating_sub(if is_hurried { skipped } else { 0 })
        })
    }

    /// Takes the replicated state back from the finished job, if there is such a job, and acts on
    /// the job's outcome.
    pub(crate) fn finish_job(&mut self, out: &mut Output<T>) {
        let Some(FinishedJob { index, term, committed, outcome }) = self.applier.finish_job()
        else {
            return;
        };
        self.view.set_stalled(self.applier.is_stalled() || self.applier.has_failed_commit());
        if let Some(index) = committed {
            self.tree.finish(index);
        }
        match outcome {
            None => {}
            Some(Outcome::Applied { results, bytes, old_request, rest }) => {
                let revisions = [self.view.position().revision, self.state.store().revision()];
                assert!(revisions.is_sorted(), "invariant I5: the revision falls: {revisions:?}");
                self.applier.put_back(rest);
                self.tree.count_entries(bytes, old_request);
                self.publish_applied(index, term);
                self.handle_outcomes(results, out);
            }
            Some(Outcome::Compacted { in_index, step }) => {
                out.notes.push(Note::CompactionStep(in_index));
                match step {
                    Ok(Step::Again | Step::Held | Step::Idle) => {}
                    Ok(Step::Yields) => self.applier.schedule_compaction(self.now_ms),
                    Ok(Step::Waits) => self.tree.request(),
                    Ok(Step::Done(revision)) => self.compacted(revision, out),
                    Err(error) => out.notes.push(Note::CompactionHashLost(error.to_string())),
                }
            }
            Some(Outcome::Installed(replaced)) => self.installed(replaced.map(|old| *old), out),
        }
    }

    /// Publishes the new applied index and term to raft and to other threads.
    pub(crate) fn publish_applied(&mut self, index: u64, term: u64) {
        self.raft.log_mut().set_applied(index, term, self.membership.conf_state());
        self.view.set_committed(self.raft.committed());
        self.view.set_position(Position { index, term, revision: self.state.store().revision() });
        self.report_applied();
        self.lease_changes.applied(index);
        self.apply_lag.applied(self.now_ms, index);
        let has_begun_term = term == self.raft.term() && self.raft.is_leader();
        if has_begun_term && !self.state.lessor().is_primary() {
            let now_ms = self.now_ms;
            self.state.lessor().promote(now_ms, self.fast_election.lease_extension_ms(now_ms));
        }
        // Reads may skip the read index only if no other member, present or removed, can have
        // applied a later entry and shown it to a client.
        let mut is_furthest = self.membership.is_furthest(index);
        mutant!(SoleVoterBesideLearner, is_furthest = self.membership.is_sole_voter());
        self.view.set_sole_leader(has_begun_term && is_furthest);
    }

    fn report_applied(&mut self) {
        self.raft.advance_applied(self.view.applied().min(self.applier.handed_out()));
    }
}
