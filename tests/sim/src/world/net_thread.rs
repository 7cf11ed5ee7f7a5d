//! A member's network thread, as far as watch streams and lease requests share it.
//!
//! Like the server's runtime, the thread runs its tasks one at a time, in the order in which they
//! were woken. The *work* of a task is the number of rows of history that the task reads, plus the
//! number of events that it sends. The thread records how much work lease requests wait for.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use etch_api::KeyRange;
use etch_state::mvcc::{self, Budget, History, Store};
use etch_state::watch::{CatchUpQueue, HistoryError, HistorySource};

use super::{Event, World};

/// The virtual time that one unit of work takes, in nanoseconds.
const WORK_NS: u64 = 350;
/// The work of one round of catching up. This is the server's slice of 1 ms.
const SLICE: u64 = 3000;

/// A task of the network thread.
pub enum Task {
    /// Polls a watch stream.
    Stream(usize),
    /// Wakes watch streams that have live events.
    WakeStreams,
    /// Wakes watch streams that wait to read history.
    CatchUpRound,
    /// Runs the next step of a lease request.
    Lease { operation: usize, is_confirmed: bool },
}

/// The run queue of a network thread.
#[derive(Default)]
pub struct NetThread {
    /// Each task, with the value that `work` had when the task was queued.
    tasks: VecDeque<(Task, u64)>,
    is_running: bool,
    is_round_queued: bool,
    /// The work of all tasks so far.
    work: u64,
    /// The most work that one step of a lease request has waited for.
    pub longest_lease_wait: u64,
    pub catch_ups: CatchUpQueue,
}

impl World {
    fn net_thread(&mut self, member: usize) -> Option<&mut NetThread> {
        self.members[member].process.as_mut().map(|process| &mut process.net_thread)
    }

    /// Adds a task to the end of the run queue. An idle thread runs the task at once.
    pub(super) fn queue_task(&mut self, member: usize, task: Task) {
        let Some(thread) = self.net_thread(member) else { return };
        thread.tasks.push_back((task, thread.work));
        if !std::mem::replace(&mut thread.is_running, true) {
            self.run_tasks(member);
        }
    }

    /// Runs tasks until the queue is empty or a task takes time.
    pub(super) fn run_tasks(&mut self, member: usize) {
        while let Some(thread) = self.net_thread(member) {
            if thread.catch_ups.needs_round() && !thread.is_round_queued {
                thread.is_round_queued = true;
                thread.tasks.push_back((Task::CatchUpRound, thread.work));
            }
            let Some((task, work_before)) = thread.tasks.pop_front() else {
                thread.is_running = false;
                return;
            };
            match task {
                Task::Stream(stream) => {
                    let work = self.poll(stream);
                    if work > 0 {
                        return self.keep_busy(member, work);
                    }
                }
                Task::WakeStreams => self.wake_ready_streams(member),
                Task::CatchUpRound => {
                    thread.is_round_queued = false;
                    for stream in thread.catch_ups.begin_round(SLICE) {
                        self.wake_stream(stream as usize);
                    }
                }
                Task::Lease { operation, is_confirmed } => {
                    let wait = thread.work - work_before;
                    thread.longest_lease_wait = thread.longest_lease_wait.max(wait);
                    self.lease_step(member, operation, is_confirmed);
                }
            }
        }
    }

    fn keep_busy(&mut self, member: usize, work: u64) {
        let Some(thread) = self.net_thread(member) else { return };
        thread.work += work;
        let epoch = self.members[member].epoch;
        self.after(work * WORK_NS, Event::NetThread { member, epoch });
    }

    fn wake_ready_streams(&mut self, member: usize) {
        let Some(process) = self.running(member) else { return };
        let mut ready = Vec::new();
        let has_more = process.doorbell.take_ready(&mut ready);
        for stream in ready {
            self.wake_stream(stream as usize);
        }
        if has_more {
            self.queue_task(member, Task::WakeStreams);
        }
    }
}

/// A store that counts the rows of history that watchers read.
pub struct CountedHistory<'s> {
    store: &'s Store,
    rows: Cell<u64>,
}

impl<'s> CountedHistory<'s> {
    pub fn new(store: &'s Store) -> Self {
        Self { store, rows: Cell::new(0) }
    }

    /// Returns the number of rows read. Each read counts at least one row.
    pub fn rows(&self) -> u64 {
        self.rows.get()
    }
}

impl HistorySource for CountedHistory<'_> {
    fn revision(&self) -> i64 {
        self.store.revision()
    }

    fn compact_revision(&self) -> i64 {
        self.store.compact_revision()
    }

    fn history(
        &self,
        range: &KeyRange,
        filter: mvcc::EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
    ) -> Result<History, HistoryError> {
        let history = HistorySource::history(self.store, range, filter, from, to, budget)?;
        self.rows.update(|rows| rows + history.visited.max(1) as u64);
        Ok(history)
    }

    fn previous_kv(&self, event: &mvcc::Event) -> io::Result<Option<Bytes>> {
        HistorySource::previous_kv(self.store, event)
    }
}
