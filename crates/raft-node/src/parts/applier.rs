//! The replicated state and the committed entries that wait to be applied to it.

use std::collections::VecDeque;

use etch_state::State;
use raft::eraftpb::{Entry, EntryType};

use crate::job::{Done, Job, Outcome, Task};
use crate::tuning::{JOB_BYTES_MAX, JOB_ENTRIES_MAX};

/// The number and total size of changes that are in memory and not yet in the B+tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    pub changes: usize,
    pub bytes: usize,
}

/// The result of a job whose state is back in the [`Applier`].
pub(crate) struct FinishedJob {
    /// The applied index and term after the job.
    pub index: u64,
    pub term: u64,
    /// The index of the B+tree commit whose changes the job has freed.
    pub committed: Option<u64>,
    pub outcome: Option<Outcome>,
}

/// Owns the replicated state and the queue of committed entries that wait to be applied.
pub(crate) struct Applier {
    /// The replicated state. `None` while a running job owns the state.
    state: Option<Box<State>>,
    /// The job that has finished since the last turn. It owns the state, so `state` is `None`.
    done: Option<Done>,
    /// Committed entries that have not been given to a job yet. Their indexes are consecutive, and
    /// end at `queued_to`.
    queue: VecDeque<Entry>,
    queued_bytes: usize,
    queued_to: u64,
    handed_out: u64,
    /// The index and revision of a finished B+tree commit. The next job takes this value and frees
    /// the committed changes from memory.
    committed: Option<(u64, i64)>,
    /// The size of the applied changes that were waiting for a B+tree commit when the running job
    /// began.
    tail: Backlog,
    /// Whether the last job was a compaction step. If so, queued entries are applied before the
    /// next step.
    has_compacted: bool,
    compaction_due_ms: u64,
    has_failed_commit: bool,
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
            compaction_due_ms: 0,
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

    /// Whether a compaction has steps left to run. Always false while a job owns the state.
    pub fn is_compacting(&self) -> bool {
        self.state().is_some_and(State::is_compacting)
    }

    /// Whether applying has stopped because the next entry depends on damaged data. Always false
    /// while a job owns the state.
    pub fn is_stalled(&self) -> bool {
        self.state().is_some_and(|state| state.stall().is_some())
    }

    /// Returns the number and size of the applied changes that are not yet committed to the B+tree.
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

    /// Adds the next committed entries to the queue.
    pub fn enqueue(&mut self, entries: Vec<Entry>) {
        debug_assert!(
            entries.iter().zip(self.queued_to + 1..).all(|(entry, index)| entry.index == index),
            "invariant I3: the entries do not follow entry {}",
            self.queued_to
        );
        self.queued_to = entries.last().map_or(self.queued_to, |last| last.index);
        self.queued_bytes += entries.iter().map(|entry| entry.data.len()).sum::<usize>();
        self.queue.extend(entries);
    }

    /// The index of the last entry that has entered the queue.
    pub fn queued_to(&self) -> u64 {
        self.queued_to
    }

    /// The index of the last committed entry that raft has returned in a `Ready`. Raft does not
    /// accept an applied index above this index.
    pub fn handed_out(&self) -> u64 {
        self.handed_out
    }

    pub fn set_handed_out(&mut self, index: u64) {
        self.handed_out = index;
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
    pub fn next_requests(&mut self) -> Vec<Entry> {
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
    pub fn put_back(&mut self, entries: Vec<Entry>) {
        for entry in entries.into_iter().rev() {
            debug_assert_eq!(entry.index + self.queue.len() as u64, self.queued_to);
            self.queued_bytes += entry.data.len();
            self.queue.push_front(entry);
        }
    }

    /// Empties the queue: a snapshot at this index has replaced the state, and contains those entries.
    pub fn restart(&mut self, index: u64) {
        debug_assert!(self.queued_to <= index, "invariant I3: a snapshot drops later entries");
        self.queue.clear();
        self.queued_bytes = 0;
        self.queued_to = index;
        self.handed_out = index;
    }

    /// Lends the state to a job that frees the changes of a finished commit and then does `task`.
    /// Returns `None` if there is nothing to do. No other job may be running.
    pub fn start_job(&mut self, task: Option<Task>) -> Option<Job> {
        debug_assert!(self.state.is_some(), "the task would be lost: a job is running");
        let committed = self.committed.take();
        if task.is_none() && committed.is_none() {
            return None;
        }
        self.tail = self.tail();
        self.has_compacted = matches!(task, Some(Task::Compact(_)));
        self.state.take().map(|state| Job { state, committed, task })
    }

    /// Keeps the result of the running job for [`Self::finish_job`].
    pub fn job_done(&mut self, done: Done) {
        debug_assert!(self.state.is_none() && self.done.is_none(), "there are two states");
        self.done = Some(done);
    }

    /// Takes the state back from the job that is done, if there is such a job.
    #[inline]
    pub fn finish_job(&mut self) -> Option<FinishedJob> {
        let Done { state, committed, outcome } = self.done.take()?;
        let finished = FinishedJob { index: state.index(), term: state.term(), committed, outcome };
        self.state = Some(state);
        Some(finished)
    }

    /// Records that a B+tree commit has stored this index and revision.
    pub fn commit_finished(&mut self, index: u64, revision: i64) {
        self.committed = Some((index, revision));
    }

    pub fn commit_failed(&mut self) {
        self.has_failed_commit = true;
    }

    /// Whether the running B+tree commit has hit damaged data and will never complete.
    pub fn has_failed_commit(&self) -> bool {
        self.has_failed_commit
    }

    /// Sets the earliest time for the next step of a compaction.
    pub fn schedule_compaction(&mut self, due_ms: u64) {
        self.compaction_due_ms = due_ms;
    }

    pub fn compaction_due_ms(&self) -> u64 {
        self.compaction_due_ms
    }

    /// Whether queued entries must be applied before the next step of a compaction.
    pub fn entries_go_first(&self) -> bool {
        self.has_compacted && !self.queue.is_empty()
    }
}
