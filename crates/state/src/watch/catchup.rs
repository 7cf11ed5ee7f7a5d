//! Watchers that are behind: they read history as fast as their client reads, then return to the
//! queue of live events.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use etch_api::KeyRange;
use etch_mutant::mutant;

use super::deliver::{Events, batch, send};
use super::hub::Hub;
use super::message::OutMessage;
use super::queue::lock;
use super::stream::StreamState;
use super::{HistoryError, HistorySource};
use crate::mvcc::{EventFilter, History};
use crate::sync::Mutex;

/// The costs that a read of history is charged against a poll's byte budget, in addition to its events: `READ_COST`
/// once, and `VISIT_COST` for each change visited.
const READ_COST: usize = 512;
const VISIT_COST: usize = 48;
/// The number of history reads that are cached for other watchers.
const KEPT_SCANS: usize = 8;
/// A history read with more events than this is a single large revision, which no budget limits.
const LARGE_SCAN: usize = 8192;

/// A cached read of history.
struct Scan<H> {
    range: KeyRange,
    filter: EventFilter,
    from: i64,
    history: H,
}

impl<H> Scan<H> {
    /// Whether this read has the events that a read with these arguments would find, up to its own end.
    fn serves(&self, range: &KeyRange, filter: EventFilter, from: i64) -> bool {
        self.from <= from && self.filter == filter && self.range == *range
    }
}

/// A cache of recent history reads, for watchers of one range that fall behind together. It is bounded by count and by
/// the budget of a read, except for one large read, and is empty while no watcher is behind.
#[derive(Default)]
pub(super) struct Scans {
    kept: Mutex<VecDeque<Scan<Arc<History>>>>,
    /// Large reads, while any response uses them, so that slow clients share one copy. loom has no
    /// `Weak`, but no ordering matters here: a `History` never changes, and a failed upgrade only
    /// repeats the read.
    large: Mutex<Vec<Scan<Weak<History>>>>,
}

impl Scans {
    pub(super) fn clear(&self) {
        lock(&self.kept).clear();
    }

    /// A cached read of this range and filter that covers revision `from`.
    fn find(&self, range: &KeyRange, filter: EventFilter, from: i64) -> Option<Arc<History>> {
        let covers = |history: &Arc<History>| from < history.next;
        let kept = lock(&self.kept);
        let kept = kept.iter().filter(|scan| scan.serves(range, filter, from));
        kept.map(|scan| &scan.history).find(|history| covers(history)).cloned().or_else(|| {
            let large = lock(&self.large);
            let large = large.iter().filter(|scan| scan.serves(range, filter, from));
            large.filter_map(|scan| scan.history.upgrade()).find(covers)
        })
    }

    fn keep(&self, range: &KeyRange, filter: EventFilter, from: i64, history: &Arc<History>) {
        let mut kept = lock(&self.kept);
        if history.events.len() > LARGE_SCAN {
            kept.retain(|scan| scan.history.events.len() <= LARGE_SCAN);
            let mut large = lock(&self.large);
            large.retain(|scan| scan.history.strong_count() > 0);
            large.push(Scan {
                range: range.clone(),
                filter,
                from,
                history: Arc::downgrade(history),
            });
        }
        kept.truncate(KEPT_SCANS - 1);
        kept.push_front(Scan { range: range.clone(), filter, from, history: Arc::clone(history) });
    }
}

impl Hub {
    /// Records that a watcher has stopped reading history.
    pub(super) fn left_history(&self) {
        if self.counters().slow_watchers.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.scans().clear();
        }
    }
}

/// A watcher's state after a step through history.
enum Step {
    /// The watcher has more history to read.
    Behind,
    /// The watcher has caught up, and gets further events from the queue.
    Synced,
    /// The history that the watcher needs is compacted, up to this revision.
    Compacted(i64),
}

impl StreamState {
    /// Lets each watcher that is behind take a step, as far as the budget goes.
    pub(super) fn catch_up(
        &mut self,
        source: &dyn HistorySource,
        left: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<()> {
        for _ in 0..self.unsynced.len() {
            if *left == 0 {
                break;
            }
            let at = *self.unsynced.front().expect("as many are behind as were counted");
            let step = self.step(at, source, left, out)?;
            self.unsynced.pop_front();
            match step {
                Step::Behind => self.unsynced.push_back(at),
                Step::Synced => self.hub.left_history(),
                Step::Compacted(revision) => self.end(at, revision, out),
            }
        }
        Ok(())
    }

    fn step(
        &mut self,
        at: u32,
        source: &dyn HistorySource,
        left: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<Step> {
        let compacted = source.compact_revision();
        let next = &mut self.watcher_mut(at).next;
        mutant!(CompactedWatchSkips, *next = compacted.max(*next));
        if *next < compacted {
            return Ok(Step::Compacted(compacted));
        }
        let current = source.revision();
        if let Some(revision) = self.read(at, current, source, left, out)? {
            return Ok(Step::Compacted(revision));
        }
        if self.watcher(at).next <= current {
            return Ok(Step::Behind);
        }
        self.join(at, source, left, out)
    }

    /// Switches a watcher from history to live events. First reads the history up to the first
    /// revision that the queue delivers. If that exceeds the budget, the watcher stays behind.
    fn join(
        &mut self,
        at: u32,
        source: &dyn HistorySource,
        left: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<Step> {
        let range = self.watcher(at).range.clone();
        let subscription = self.subscribe(&range);
        let since = self.subscriptions[subscription as usize].since;
        let mut first = since.max(self.delivered + 1);
        mutant!(RaceJoinSkipsHistory, first = self.watcher(at).next);
        let step = self.read(at, first - 1, source, left, out).map(|compacted| match compacted {
            Some(revision) => Step::Compacted(revision),
            None if self.watcher(at).next < first => Step::Behind,
            None => Step::Synced,
        });
        match step {
            Ok(Step::Synced) => self.add_synced(at, subscription),
            _ => self.release(subscription, at),
        }
        step
    }

    /// Sends a watcher history up to revision `to`, or less if the budget runs out. Returns the compacted
    /// revision if the history is gone.
    fn read(
        &mut self,
        at: u32,
        to: i64,
        source: &dyn HistorySource,
        left: &mut usize,
        out: &mut Vec<OutMessage>,
    ) -> io::Result<Option<i64>> {
        let watcher = self.watcher(at);
        let from = watcher.next;
        if from > to {
            return Ok(None);
        }
        let history = match self.history(&watcher.range, watcher.shape.filter, from, to, source) {
            Ok(history) => history,
            Err(HistoryError::Compacted(revision)) => return Ok(Some(revision)),
            Err(HistoryError::Io(error)) => return Err(error),
        };
        let start = history.events.partition_point(|event| event.revision.main < from);
        let end = history.events.partition_point(|event| event.revision.main <= to);
        let events = Events::Past(&history, start..end);
        let shape = watcher.shape;
        let batch = batch(events, shape, 1, &mut self.eager_left, source)?;
        let watcher = &mut self.watchers[at as usize];
        watcher.next = history.next.min(to + 1);
        *left = left.saturating_sub(READ_COST + VISIT_COST * history.visited);
        if let Some(batch) = batch {
            *left = left.saturating_sub(batch.len);
            let sent = batch.count() as u64;
            self.hub.counters().events_total.fetch_add(sent, Ordering::Relaxed);
            // The header gets the last revision covered, not `to`, because some clients resume
            // after the header's revision.
            let covered = watcher.next - 1;
            send(watcher, batch, covered, &self.config, out);
        }
        Ok(None)
    }

    /// History from `from` to `to`, perhaps beyond, from the cache or the store.
    fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        source: &dyn HistorySource,
    ) -> Result<Arc<History>, HistoryError> {
        let scans = self.hub.scans();
        if let Some(found) = scans.find(range, filter, from) {
            return Ok(found);
        }
        let history = Arc::new(source.history(range, filter, from, to, self.config.history)?);
        scans.keep(range, filter, from, &history);
        Ok(history)
    }

    /// Ends a watcher whose history is compacted.
    fn end(&mut self, at: u32, compacted: i64, out: &mut Vec<OutMessage>) {
        let id = self.watcher(at).id;
        self.ids.remove(&id);
        self.ended.insert(id);
        self.remove(at);
        out.push(OutMessage {
            watch_id: id,
            canceled: true,
            compact_revision: compacted,
            ..OutMessage::default()
        });
    }
}
