//! Progress notifications, which tell a client that it has all events up to a revision.
//!
//! A notification becomes *due* for one of four reasons:
//!
//! - The client requests progress for the whole stream.
//! - A watcher with `progress_notify` has had no event for an interval.
//! - A compaction passes the revision at which the client of such a watcher would resume.
//! - The stream is about to be closed, and a watcher's client would resume at a compacted revision.
//!
//! A due notification is sent only after all events up to its revision. That revision is the
//! *horizon*, which a poll learns when it has emptied the stream's queue.

use std::collections::BTreeSet;
use std::mem;

use etch_mutant::mutant;

use super::stream::{NO_WATCHER, StreamState, Watcher};
use super::{HistorySource, OutMessage};

/// The progress notifications that a stream owes its client.
#[derive(Default)]
pub(super) struct Progress {
    /// The number of the client's progress requests that were not answered yet.
    requests: u32,
    /// The store's revision at the first poll after the newest progress request. The client may
    /// have read at that revision, so the answer waits until the hub has reached it.
    requested_at: Option<i64>,
    /// The ids of the watchers whose notification is due.
    due: BTreeSet<i64>,
    /// The number of watchers that want periodic notifications.
    periodic_watchers: usize,
    /// The end of the current interval.
    next_tick_ms: u64,
    /// The compacted revision at the last call of [`StreamState::notify_passed_watchers`].
    compacted: i64,
    /// The compacted revision at the last call of [`StreamState::notify_quiet_watchers`].
    quiet_notified_at: Option<i64>,
}

impl Progress {
    pub(super) fn new(next_tick_ms: u64) -> Self {
        Self { next_tick_ms, ..Self::default() }
    }

    pub(super) fn watcher_added(&mut self, periodic: Periodic) {
        self.periodic_watchers += usize::from(periodic.is_on());
    }

    pub(super) fn watcher_removed(&mut self, periodic: Periodic) {
        self.periodic_watchers -= usize::from(periodic.is_on());
    }

    /// Records the store's revision for a new progress request. Must run before the poll takes the queue.
    pub(super) fn begin_poll(&mut self, source: &dyn HistorySource) {
        if self.requests > 0 {
            self.requested_at.get_or_insert_with(|| source.revision());
        }
    }

    fn is_pending(&self) -> bool {
        self.requests > 0 || !self.due.is_empty()
    }
}

/// The state of a watcher's periodic notifications.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Periodic {
    /// The watcher has not asked for them.
    Off,
    /// The watcher has had no event in this interval, so a notification is due at the next tick.
    Quiet,
    /// The watcher has had an event in this interval.
    Busy,
}

impl Periodic {
    fn is_on(self) -> bool {
        self != Self::Off
    }

    /// Records that the watcher has got an event.
    pub(super) fn note_event(&mut self) {
        if self.is_on() {
            *self = Self::Busy;
        }
    }
}

/// A watcher's readiness for a progress notification, most ready first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    /// All events up to the revision were sent to the watcher.
    Ready,
    /// The watcher has read history beyond the hub's revision, which the hub is about to reach.
    Shortly,
    /// The watcher is still catching up from history.
    Behind,
    /// The watcher's start revision is in the future.
    Future,
}

impl StreamState {
    /// A client's request for progress. It is answered once all watchers are synced; not at all if there
    /// are none, or if one still waits for its first revision to come.
    pub fn request_progress(&mut self) {
        self.progress.requests = self.progress.requests.saturating_add(1);
        self.progress.requested_at = None;
    }

    /// Returns the time at which [`tick`](Self::tick) should be called next, or `None` if no watcher wants periodic
    /// progress notifications.
    pub fn next_tick(&self) -> Option<u64> {
        (self.progress.periodic_watchers > 0).then_some(self.progress.next_tick_ms)
    }

    /// Advances the time, which makes periodic progress notifications due.
    pub fn tick(&mut self, now_ms: u64) {
        if now_ms < self.progress.next_tick_ms {
            return;
        }
        self.progress.next_tick_ms = now_ms + self.config.progress_interval_ms;
        for (&id, &at) in &self.ids {
            let watcher = &mut self.watchers[at as usize];
            match watcher.periodic {
                Periodic::Off => {}
                Periodic::Quiet => _ = self.progress.due.insert(id),
                Periodic::Busy => watcher.periodic = Periodic::Quiet,
            }
        }
    }

    /// Makes a progress notification due for each watcher that has asked for notifications, and whose client would
    /// resume below the revision `compacted`. A further call has an effect only after another compaction.
    pub fn notify_passed_watchers(&mut self, compacted: i64) {
        let is_new = mem::replace(&mut self.progress.compacted, compacted) != compacted;
        if is_new && self.progress.periodic_watchers > 0 {
            // Some clients resume at the revision of a notification, not after it.
            self.make_due(|watcher| {
                watcher.periodic.is_on() && watcher.resumes_at.max(watcher.notified) < compacted
            });
        }
    }

    /// Before the stream is closed: makes a progress notification due for each watcher whose client would resume at a
    /// compacted revision, although it has missed nothing. Watchers that have not asked for progress notifications
    /// are included only if `includes_all` is true. A further call has an effect only after another compaction.
    pub fn notify_quiet_watchers(&mut self, compacted: i64, includes_all: bool) {
        if self.progress.quiet_notified_at.replace(compacted) != Some(compacted) {
            self.make_due(|watcher| {
                watcher.resumes_at < compacted && (includes_all || watcher.periodic.is_on())
            });
        }
    }

    fn make_due(&mut self, is_due: impl Fn(&Watcher) -> bool) {
        let due = self.ids.iter().filter(|(_, at)| is_due(self.watcher(**at)));
        let due: Vec<i64> = due.map(|(id, _)| *id).collect();
        self.progress.due.extend(due);
    }

    /// Sends the progress notifications that are ready, and returns whether others must wait.
    /// `horizon` is `None` while the queue has events.
    pub(super) fn send_progress(
        &mut self,
        horizon: Option<i64>,
        out: &mut Vec<OutMessage>,
    ) -> bool {
        if let Some(revision) = horizon.filter(|_| self.progress.is_pending()) {
            self.notify_due_watchers(revision, out);
            self.answer_requests(revision, out);
        }
        self.progress.is_pending()
    }

    fn notify_due_watchers(&mut self, revision: i64, out: &mut Vec<OutMessage>) {
        for id in mem::take(&mut self.progress.due) {
            let Some(&at) = self.ids.get(&id) else { continue };
            match self.readiness(at, revision) {
                Readiness::Ready if revision >= self.progress.compacted => {
                    self.watcher_mut(at).notified = revision;
                    out.push(notification(id, revision));
                }
                // A compaction is published just before the hub reaches its revision.
                Readiness::Ready | Readiness::Shortly => _ = self.progress.due.insert(id),
                Readiness::Behind | Readiness::Future => {}
            }
        }
    }

    /// Answers the client's progress requests if all watchers are ready. Requests that must wait for a watcher get one
    /// answer together.
    fn answer_requests(&mut self, revision: i64, out: &mut Vec<OutMessage>) {
        let Progress { requests, requested_at, .. } = self.progress;
        if requests == 0 || requested_at.is_some_and(|requested_at| revision < requested_at) {
            return;
        }
        self.progress.requests = match self.worst_readiness(revision) {
            Readiness::Ready => {
                out.extend((0..requests).map(|_| notification(NO_WATCHER, revision)));
                0
            }
            Readiness::Shortly | Readiness::Behind => 1,
            Readiness::Future => 0,
        };
    }

    fn worst_readiness(&self, revision: i64) -> Readiness {
        // Each poll comes here until all watchers have caught up, and must not visit them all.
        if self.is_behind() {
            mutant!(ProgressBeforeEvents, return Readiness::Ready);
            return Readiness::Behind;
        }
        let all = self.ids.values().map(|&at| self.readiness(at, revision));
        all.max().unwrap_or(Readiness::Future)
    }

    /// Whether a watcher is ready for a progress notification at this revision.
    fn readiness(&self, at: u32, revision: i64) -> Readiness {
        #[cfg(test)]
        crate::work::note_visits(1);
        let watcher = self.watcher(at);
        mutant!(ProgressBeforeEvents, return Readiness::Ready);
        if watcher.synced.is_none() {
            Readiness::Behind
        } else if watcher.start > revision {
            Readiness::Future
        } else if watcher.next > revision + 1 {
            Readiness::Shortly
        } else {
            Readiness::Ready
        }
    }
}

fn notification(watch_id: i64, revision: i64) -> OutMessage {
    OutMessage { revision, watch_id, ..OutMessage::default() }
}
