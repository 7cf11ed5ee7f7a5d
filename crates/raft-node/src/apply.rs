//! The queue of committed entries, and the order of the jobs that change the state. One job runs at
//! a time; raft does not wait for it.

use std::collections::VecDeque;

use etch_mutant::mutant;
use etch_state::State;
use etch_state::mvcc::Step;
use raft::eraftpb::{Entry, EntryType};

use crate::Caller;
use crate::job::{Done, Job, Outcome, Task};
use crate::node::Node;
use crate::output::{Note, Output};
use crate::policy::apply_unsynced;
use crate::tuning::{JOB_BYTES_MAX, JOB_ENTRIES_MAX};
use crate::view::Position;

/// The number and total size of changes that are in memory and not yet in the B+tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    pub changes: usize,
    pub bytes: usize,
}

/// Owns the replicated state and the queue of committed entries that wait to be applied.
pub(crate) struct Applier {
    /// The replicated state. `None` while a running job owns the state.
    state: Option<Box<State>>,
    /// The job that has finished since the last turn.
    done: Option<Done>,
    /// Committed entries that have not been given to a job yet.
    queue: VecDeque<Entry>,
    queued_bytes: usize,
    /// The index of the last entry that has entered the queue.
    pub queued_to: u64,
    /// The index of the last committed entry that raft has returned in a `Ready`. Raft does not
    /// accept an applied index above this index.
    handed_out: u64,
    /// The index and revision of a finished B+tree commit. The next job takes this value and frees
    /// the committed changes from memory.
    pub committed: Option<(u64, i64)>,
    /// The size of the applied changes that were waiting for a B+tree commit when the running job
    /// began.
    tail: Backlog,
    /// Whether the last job was a compaction step. If so, queued entries are applied before the
    /// next step.
    has_compacted: bool,
    /// Whether the running B+tree commit has hit damaged data and will never complete.
    pub has_failed_commit: bool,
}

impl Applier {
    pub fn new(state: State) -> Self {
        Self {
            queued_to: state.index(),
            state: Some(Box::new(state)),
            done: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            handed_out: 0,
            committed: None,
            tail: Backlog::default(),
            has_compacted: false,
            has_failed_commit: false,
        }
    }

    /// Returns the replicated state, or `None` while a job owns the state.
    pub fn state(&self) -> Option<&State> {
        self.state.as_deref()
    }

    pub fn state_mut(&mut self) -> Option<&mut State> {
        self.state.as_deref_mut()
    }

    /// Whether a compaction has steps to do, and no job runs.
    pub fn is_compacting(&self) -> bool {
        self.state().is_some_and(State::is_compacting)
    }

    /// Whether the next entry depends on damaged data, and no job runs.
    fn is_stalled(&self) -> bool {
        self.state().is_some_and(|state| state.stall().is_some())
    }

    /// The applied changes that wait for the B+tree.
    pub fn tail(&self) -> Backlog {
        let of = |state: &State| Backlog {
            changes: state.pending_changes(),
            bytes: state.pending_bytes(),
        };
        self.state().map_or(self.tail, of)
    }

    /// Returns the size of the applied changes that wait for the B+tree, plus the unapplied
    /// entries. Each entry counts as one change.
    pub fn backlog(&self) -> Backlog {
        let Backlog { changes, bytes } = self.tail();
        Backlog { changes: changes + self.queue.len(), bytes: bytes + self.queued_bytes }
    }

    /// The number of queued entries.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    /// The index of the next entry, if it changes the membership.
    pub fn next_change_index(&self) -> Option<u64> {
        let next = self.queue.front()?;
        (next.entry_type != EntryType::EntryNormal).then_some(next.index)
    }

    /// Takes the next entry, with the state, if it changes the membership and no job runs.
    pub fn next_change(&mut self) -> Option<(&mut State, Entry)> {
        let state = self.state.as_deref_mut()?;
        let entry = self.queue.pop_front_if(|entry| entry.entry_type != EntryType::EntryNormal)?;
        self.queued_bytes -= entry.data.len();
        Some((state, entry))
    }

    /// Removes normal entries from the front of the queue, up to the size limits of one job.
    fn next_requests(&mut self) -> Vec<Entry> {
        let mut bytes = 0;
        let fits = |entry: &&Entry| {
            let fits = bytes < JOB_BYTES_MAX as usize && entry.entry_type == EntryType::EntryNormal;
            bytes += if fits { entry.data.len() } else { 0 };
            fits
        };
        let count = self.queue.iter().take(JOB_ENTRIES_MAX).take_while(fits).count();
        self.queued_bytes -= bytes;
        self.queue.drain(..count).collect()
    }

    /// Puts the entries that a job did not apply back at the front of the queue.
    fn put_back(&mut self, entries: Vec<Entry>) {
        for entry in entries.into_iter().rev() {
            self.queued_bytes += entry.data.len();
            self.queue.push_front(entry);
        }
    }

    /// Empties the queue: a snapshot at this index has replaced the state, and contains those entries.
    pub fn restart(&mut self, index: u64) {
        self.queue.clear();
        (self.queued_bytes, self.queued_to, self.handed_out) = (0, index, index);
    }
}

impl<T: Caller> Node<T> {
    /// Gives the result of a finished job back to the node. The next turn processes the result.
    pub fn job_done(&mut self, done: Done) {
        self.applier.done = Some(done);
    }

    /// Reports that the running B+tree commit has hit damaged data. The changes of that commit and
    /// all later changes stay in memory and in the WAL.
    pub fn commit_met_damage(&mut self) {
        self.applier.has_failed_commit = true;
        self.view.set_stalled(true);
    }

    /// Queues the committed entries that raft hands out, except those that `queue_unsynced` has queued already.
    pub(crate) fn take_committed(&mut self, mut entries: Vec<Entry>) {
        let Some(last) = entries.last() else { return };
        self.applier.handed_out = last.index;
        let mut queued_to = self.applier.queued_to;
        mutant!(AppliedTwice, queued_to = 0);
        entries.drain(..entries.partition_point(|entry| entry.index <= queued_to));
        self.queue_for_apply(entries);
        self.report_applied();
    }

    /// Queues committed entries that raft has not handed out, because they are not durable here. Returns whether there
    /// were any.
    pub(crate) fn queue_unsynced(&mut self) -> bool {
        mutant!(AppliedTwice, return false);
        let indexes = self.applier.queued_to + 1..self.raft.committed() + 1;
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
        let Some(last) = entries.last() else { return };
        self.applier.queued_to = last.index;
        self.applier.queued_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.applier.queue.extend(entries);
        self.view.set_committed(self.raft.committed());
    }

    /// Hands out the next job, if there is work and no job runs.
    pub(crate) fn start_job(&mut self, out: &mut Output<T>) {
        if self.applier.state.is_none() {
            return;
        }
        let task = self.next_task();
        let committed = self.applier.committed.take();
        if task.is_some() || committed.is_some() {
            self.applier.tail = self.applier.tail();
            self.applier.has_compacted = matches!(task, Some(Task::Compact(_)));
            out.job = self.applier.state.take().map(|state| Job { state, committed, task });
        }
    }

    fn next_task(&mut self) -> Option<Task> {
        if self.installing.is_some() {
            return self.next_install().map(|incoming| Task::Install(Box::new(incoming)));
        }
        if self.applier.is_stalled() {
            return None;
        }
        let entries_go_first = self.applier.has_compacted && !self.applier.queue.is_empty();
        if self.compaction_due().is_some_and(|due| due <= self.clock.now_ms) && !entries_go_first {
            self.clock.compaction_due = self.clock.now_ms + self.config.compaction_pause_ms;
            return Some(Task::Compact(self.config.compaction_batch));
        }
        let entries = self.applier.next_requests();
        (!entries.is_empty()).then(|| Task::Apply(entries, self.pending.ids()))
    }

    /// When the next step of a compaction is due, if one can be made.
    pub(crate) fn compaction_due(&self) -> Option<u64> {
        let may_step = self.applier.is_compacting() && !self.stopped && self.installing.is_none();
        (may_step && !self.applier.is_stalled()).then_some(self.clock.compaction_due)
    }

    /// Takes the state back from the job that is done, and acts on its outcome.
    pub(crate) fn finish_job(&mut self, out: &mut Output<T>) {
        let Some(Done { state, committed, outcome }) = self.applier.done.take() else { return };
        let index = state.index();
        let term = state.term();
        self.applier.state = Some(state);
        self.view.set_stalled(self.applier.is_stalled() || self.applier.has_failed_commit);
        if let Some(index) = committed {
            self.tree.is_running = false;
            self.tree.index = index;
        }
        match outcome {
            None => {}
            Some(Outcome::Applied { results, bytes, old_request, rest }) => {
                let revisions = [self.view.position().revision, self.state.store().revision()];
                assert!(revisions.is_sorted(), "invariant I5: the revision falls: {revisions:?}");
                self.applier.put_back(rest);
                self.tree.bytes_since += bytes;
                self.tree.old_request = old_request.unwrap_or(self.tree.old_request);
                self.publish_applied(index, term);
                self.handle_outcomes(results, out);
            }
            Some(Outcome::Compacted { in_index, step }) => {
                out.notes.push(Note::CompactionStep(in_index));
                match step {
                    Ok(Step::Again | Step::Held | Step::Idle) => {}
                    Ok(Step::Yields) => self.clock.compaction_due = self.clock.now_ms,
                    Ok(Step::Waits) => self.tree.is_requested = true,
                    Ok(Step::Done(revision)) => self.compacted(revision, out),
                    Err(error) => out.notes.push(Note::CompactionHashLost(error.to_string())),
                }
            }
            Some(Outcome::Installed(replaced)) => self.installed(replaced.map(|old| *old), out),
        }
    }

    /// Publishes the new applied index and term to raft and to other threads.
    pub(crate) fn publish_applied(&mut self, index: u64, term: u64) {
        self.raft.log_mut().set_applied(index, term, &self.conf_state);
        self.view.set_committed(self.raft.committed());
        self.view.set_position(Position { index, term, revision: self.state.store().revision() });
        self.report_applied();
        self.lease_changes.applied(index);
        let has_begun_term = term == self.raft.term() && self.raft.is_leader();
        if has_begun_term && !self.state.lessor().is_primary() {
            let now_ms = self.clock.now_ms;
            self.state.lessor().promote(now_ms, self.fast_election.lease_extension_ms(now_ms));
        }
        // Any other member may apply an entry, and show it to a client, before this one does.
        let mut is_furthest = self.is_alone() && index >= self.shared_commit;
        mutant!(SoleVoterBesideLearner, is_furthest = self.is_sole_voter());
        self.view.set_sole_leader(has_begun_term && is_furthest);
    }

    fn report_applied(&mut self) {
        self.raft.advance_applied(self.view.applied().min(self.applier.handed_out));
    }
}
