//! Work on the replicated state that may take long: applying entries, a step of a compaction,
//! installing a snapshot. A job owns the state while it runs, so it can run on any thread while the
//! node goes on with raft.
//!
//! A job ends after a bounded amount of work (`etch_state::work`), so a burst of writes is answered
//! while it is being applied. A job with only a few requests for single keys with small values runs
//! within the node's turn, which saves two wake-ups.

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;

use etch_state::mvcc::Step;
use etch_state::{Applied, Incoming, Replaced, State, point_request_work};
use raft::eraftpb::Entry;

use crate::old_requests;
use crate::tuning::{
    JOB_WORK_MAX, QUICK_JOB_ENTRIES_MAX, QUICK_JOB_ENTRY_BYTES_MAX, QUICK_JOB_EVENTS_MAX,
    QUICK_JOB_WORK_MAX,
};

/// A unit of work, such as applying entries, together with the replicated state that the work
/// changes. The driver calls [`Job::run`], and gives the result to
/// [`Node::job_done`](crate::Node::job_done).
pub struct Job {
    pub(crate) state: Box<State>,
    /// The index and revision of a finished B+tree commit, whose in-memory changes the job frees
    /// first.
    pub(crate) committed: Option<(u64, i64)>,
    pub(crate) task: Option<Task>,
}

pub(crate) enum Task {
    /// The entries to apply, and the range of request ids that may have a caller on this member.
    Apply(Vec<Entry>, Range<u64>),
    /// A step of a compaction, with its number of keys.
    Compact(usize),
    Install(Box<Incoming>),
}

/// The result of `Job::run`: the replicated state, which goes back to the node, and the outcome of
/// the work.
pub struct Done {
    pub(crate) state: Box<State>,
    /// The applied index of the finished B+tree commit whose in-memory changes the job has freed.
    pub(crate) committed: Option<u64>,
    pub(crate) outcome: Option<Outcome>,
}

pub(crate) enum Outcome {
    Applied {
        results: Vec<Applied>,
        /// Bytes of the applied entries, and the index of the last one in etcd 3.5's format.
        bytes: usize,
        old_request: Option<u64>,
        /// The entries that are left for the next job.
        rest: Vec<Entry>,
    },
    Compacted {
        in_index: bool,
        step: io::Result<Step>,
    },
    Installed(io::Result<Box<Replaced>>),
}

impl Job {
    /// Whether the job takes about as long as waking a thread, regardless of the store's size. Only
    /// such a job may run on a thread that raft's messages or clients depend on.
    pub fn is_quick(&self) -> bool {
        let (None, Some(Task::Apply(entries, _))) = (self.committed, &self.task) else {
            return false;
        };
        let watchers = self.state.hub().counters().watchers.load(Ordering::Relaxed);
        let work = |entry: &Entry| {
            let data = Some(&entry.data).filter(|data| data.len() <= QUICK_JOB_ENTRY_BYTES_MAX)?;
            point_request_work(&self.state, data)
        };
        entries.len() <= QUICK_JOB_ENTRIES_MAX
            && watchers * entries.len() as i64 <= QUICK_JOB_EVENTS_MAX
            && entries
                .iter()
                .map(work)
                .sum::<Option<u64>>()
                .is_some_and(|sum| sum <= QUICK_JOB_WORK_MAX)
    }

    /// Runs the job on the current thread and returns the state with the outcome.
    pub fn run(self) -> Done {
        let Job { mut state, committed, task } = self;
        if let Some((_, revision)) = committed {
            state.committed(revision);
        }
        let outcome = task.map(|task| match task {
            Task::Apply(entries, awaited) => apply(&mut state, entries, &awaited),
            Task::Compact(keys) => {
                let in_index = state.compacts_index();
                Outcome::Compacted { in_index, step: state.compaction_step(keys) }
            }
            Task::Install(incoming) => Outcome::Installed(state.install(*incoming).map(Box::new)),
        });
        Done { state, committed: committed.map(|(index, _)| index), outcome }
    }
}

fn apply(state: &mut State, mut entries: Vec<Entry>, awaited: &Range<u64>) -> Outcome {
    let mut results = Vec::with_capacity(entries.len());
    let requests = entries.iter().map(|entry| (entry.index, entry.term, &entry.data));
    state.apply_awaited(requests, awaited, JOB_WORK_MAX, &mut results);
    let rest = entries.split_off(entries.partition_point(|entry| entry.index <= state.index()));
    let bytes = entries.iter().map(|entry| entry.data.len()).sum();
    Outcome::Applied { results, bytes, old_request: old_requests::last(entries.iter()), rest }
}
