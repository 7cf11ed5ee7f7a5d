//! Reads past events for watchers that start in the past or have fallen behind.
//!
//! A read either lists the range's changes with the index, or scans the changes of all keys in
//! revision order. The cost of a list does not depend on the writes to other keys, and a small range
//! is always listed. For a large range, a short scan first shows which of the two ways is cheaper.
//! A scan verifies every row that it passes, so a read without puts is listed whenever its budget allows.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::range::KeyRange;

use super::index::{Listed, RangeChanges, Usage, Version};
use super::read::ReadError;
use super::store::{Found, Store};
use super::tree::Tree;
use super::value::KeyValue;
use super::{Event, EventFilter, EventKind, Paging, Revision};

/// A scanned row counts as one more change for each this many bytes, because its checksum is verified.
const BYTES_PER_VISIT: usize = 1024;
/// This much of a list's [cost](RangeChanges::cost) takes about as long as scanning one change.
const LIST_COST_PER_VISIT: usize = 64;
/// A range counts as large if it has at least one in this many of all stored versions.
const DENSE_RANGE_SHARE: u64 = 4;
/// The first scan of a large range gets one in this many parts of [`Budget::visited`].
const SAMPLE_SHARE: usize = 32;
/// Looking up a listed row costs about as much as scanning this many changes.
const VISITS_PER_LOOKUP: usize = 3;

/// The limits of one read of history. A revision is never split: one that exceeds them is returned alone.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The maximum number of events.
    pub events: usize,
    /// The maximum size of the events' `KeyValue`s in bytes, including previous values.
    pub bytes: usize,
    /// The maximum number of changes examined, whether they match or not. The work in the index
    /// is limited to about the same time.
    pub visited: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self { events: 1000, bytes: 4 << 20, visited: 20_000 }
    }
}

/// A piece of history.
#[derive(Debug)]
pub struct History {
    /// The changes, in the order of revisions.
    pub events: Vec<Arc<Event>>,
    /// The revision to continue from: all matching changes below it were returned.
    pub next: i64,
    /// The cost of the read, in the unit of [`Budget::visited`].
    pub visited: usize,
}

/// Gathers whole revisions until the budget is spent.
struct Gather {
    events: Vec<Arc<Event>>,
    bytes: usize,
    visited: usize,
    /// The revision being gathered, and how many events there were before it.
    current: (i64, usize),
    filter: EventFilter,
    budget: Budget,
    paging: Paging,
}

impl Gather {
    fn new(filter: EventFilter, budget: Budget, paging: Paging, from: i64) -> Self {
        Self {
            events: Vec::new(),
            bytes: 0,
            visited: 0,
            current: (from, 0),
            filter,
            budget,
            paging,
        }
    }

    fn is_spent(&self) -> bool {
        self.events.len() >= self.budget.events
            || self.bytes >= self.budget.bytes
            || self.visited >= self.budget.visited
    }

    /// Estimates from the scanned changes how many visits a list of `changes` changes would save.
    fn visits_saved_by_list(&self, changes: usize) -> usize {
        let own: usize =
            self.events.iter().map(|event| 1 + event.kv().len() / BYTES_PER_VISIT).sum();
        match self.visited.saturating_sub(own).checked_div(self.events.len()) {
            Some(skipped) => skipped.saturating_sub(VISITS_PER_LOOKUP).saturating_mul(changes),
            None => usize::MAX,
        }
    }

    /// Counts a visit to a change with the main revision `main`. Returns false, without counting, if the change starts
    /// a new revision and the budget is spent.
    fn visit(&mut self, main: i64) -> bool {
        if main != self.current.0 {
            if self.is_spent() {
                return false;
            }
            self.current = (main, self.events.len());
        }
        self.visited += 1;
        true
    }

    fn push(&mut self, event: Arc<Event>) {
        self.bytes += event.kv().len() + event.previous_len as usize;
        self.events.push(event);
    }

    /// Drops the last revision if it exceeded the budget and is not the only one. Returns the revision to continue
    /// from.
    fn settle(&mut self, next: i64) -> i64 {
        let (main, before) = self.current;
        let over = self.events.len() > self.budget.events || self.bytes > self.budget.bytes;
        if over && before > 0 && before < self.events.len() {
            self.events.truncate(before);
            return main;
        }
        next
    }
}

impl Store {
    /// Changes to keys of a range that pass a filter, from one main revision to another, both included, within a
    /// budget. Revisions that are not published yet are not looked at. `Compacted` if `from` is below the compacted
    /// revision.
    ///
    /// A tombstone or version exactly at the compacted revision is still there.
    pub fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
        paging: Paging,
    ) -> Result<History, ReadError> {
        let from = from.max(1);
        let to = to.min(self.revision());
        let mut gather = Gather::new(filter, budget, paging, from);
        let outcome = if from > to { Ok(from) } else { self.gather(range, from, to, &mut gather) };
        // Check this after reading, so that a concurrent compaction is not mistaken for a history
        // without events.
        if from < self.compact_revision() {
            return Err(Error::Compacted.into());
        }
        let next = outcome.inspect_err(|error| self.report(error))?;
        let next = gather.settle(next);
        Ok(History { events: gather.events, next, visited: gather.visited })
    }

    /// Gathers a range's changes in the cheaper way. Returns the revision to continue from.
    fn gather(
        &self,
        range: &KeyRange,
        mut from: i64,
        to: i64,
        gather: &mut Gather,
    ) -> io::Result<i64> {
        let Gather { filter, budget, .. } = *gather;
        if filter.no_put && filter.no_delete {
            return Ok(to + 1);
        }
        let (usage, is_large) = self.measure(range, budget);
        if is_large && !filter.no_put {
            gather.budget.visited = budget.visited.div_ceil(SAMPLE_SHARE);
            from = self.scan_history(range, from, to, gather)?;
            gather.budget = budget;
            if from > to || gather.is_spent() {
                return Ok(from);
            }
        }
        let row_bytes = (usage.bytes / usage.versions.max(1)).max(1) as usize;
        // The extra change gives the revision to continue from.
        let changes = budget.events.min(budget.bytes / row_bytes).saturating_add(1);
        let visits = gather.visits_saved_by_list(changes).min(budget.visited);
        let cost_max = visits.saturating_mul(LIST_COST_PER_VISIT);
        let list = || self.index().changes_in(range, filter, from..=to, changes, cost_max);
        match (cost_max > 0).then(list).flatten() {
            Some(listed) => self.read_listed(listed, gather),
            None => self.scan_history(range, from, to, gather),
        }
    }

    /// Returns the space that a range uses, and whether the range is large.
    fn measure(&self, range: &KeyRange, budget: Budget) -> (Usage, bool) {
        let index = self.index();
        let usage = index.usage(range);
        let is_dense =
            || usage.versions * DENSE_RANGE_SHARE >= index.usage(&KeyRange::All).versions;
        let is_single = matches!(range, KeyRange::Single(_));
        (usage, !is_single && (usage.keys > budget.visited as u64 || is_dense()))
    }

    /// Reads the listed changes until the budget is spent. Returns the revision to continue from.
    fn read_listed(&self, listed: RangeChanges, gather: &mut Gather) -> io::Result<i64> {
        let mut next = listed.last + 1;
        for Listed { change, key, previous } in listed.changes {
            if !gather.visit(change.revision.main) {
                next = change.revision.main;
                break;
            }
            let event = match self.find(change.revision) {
                Found::Recent(event) => event,
                Found::Tree(_) if change.tombstone => {
                    event_of(change.revision, true, key, &[], || previous)
                }
                Found::Tree(mut tree) => {
                    tree.set_paging(gather.paging);
                    event_of(change.revision, false, key, tree.get(change.revision)?, || previous)
                }
            };
            gather.push(event);
        }
        gather.visited += listed.cost / LIST_COST_PER_VISIT;
        Ok(next)
    }

    /// Scans all changes in revision order, first in the tree and then in the tail.
    fn scan_history(
        &self,
        range: &KeyRange,
        from: i64,
        to: i64,
        gather: &mut Gather,
    ) -> io::Result<i64> {
        let mut next = from;
        let (boundary, tree) = {
            let recent = self.recent();
            let boundary = recent.first().unwrap_or(i64::MAX);
            (boundary, (from < boundary).then(|| Tree::new(self.backend.snapshot())))
        };
        if let Some(mut tree) = tree {
            tree.set_paging(gather.paging);
            match self.scan_tree(&tree, range, (from, to.min(boundary - 1)), gather)? {
                Some(stopped) => return Ok(stopped),
                None => next = boundary,
            }
        }
        if next > to {
            return Ok(to + 1);
        }
        let recent = self.recent();
        if recent.first().is_none_or(|first| first > next) {
            // The changes were committed and left the in-memory tail meanwhile. The next call finds
            // them in the B+tree.
            return Ok(next);
        }
        for event in recent.from(Revision::new(next, 0)) {
            let main = event.revision.main;
            if main > to {
                break;
            }
            if !gather.visit(main) {
                return Ok(main);
            }
            if gather.filter.passes(event.kind) && range.contains(&event.key) {
                gather.push(event.clone());
            }
        }
        Ok(to + 1)
    }

    /// Scans the tree. Returns where the budget ran out, if it did.
    fn scan_tree(
        &self,
        tree: &Tree,
        range: &KeyRange,
        (from, to): (i64, i64),
        gather: &mut Gather,
    ) -> io::Result<Option<i64>> {
        let mut stopped = None;
        let mut broken = None;
        let is_needed = |at: Revision, key: &[u8]| at.main <= to && range.contains(key);
        tree.scan_needed(
            Revision::new(from, 0),
            is_needed,
            &mut |revision, tombstone, _, value| {
                if revision.main > to {
                    return ControlFlow::Break(());
                }
                if !gather.visit(revision.main) {
                    stopped = Some(revision.main);
                    return ControlFlow::Break(());
                }
                gather.visited += value.len() / BYTES_PER_VISIT;
                let kv = match KeyValue::decode_row(revision, value) {
                    Ok(kv) => kv,
                    Err(error) => {
                        broken = Some(error);
                        return ControlFlow::Break(());
                    }
                };
                let passes = gather.filter.passes(EventKind::of(tombstone));
                // The row that a revision bump writes has no key, and is not an event.
                if passes && !kv.key.is_empty() && range.contains(kv.key) {
                    let key = Bytes::copy_from_slice(kv.key);
                    let previous = || self.index().get(kv.key, revision.main - 1);
                    gather.push(event_of(revision, tombstone, key, value, previous));
                }
                ControlFlow::Continue(())
            },
        )?;
        broken.map_or(Ok(stopped), Err)
    }
}

/// Builds an event from a stored row. `previous` returns the key's version before the transaction.
fn event_of(
    revision: Revision,
    tombstone: bool,
    key: Bytes,
    stored: &[u8],
    previous: impl FnOnce() -> Option<Version>,
) -> Arc<Event> {
    let event = if tombstone {
        let previous = previous();
        let modified = revision.main;
        let kv = KeyValue { key: &key, modified, ..KeyValue::default() };
        let mut out = bytes::BytesMut::with_capacity(kv.encoded_len());
        kv.encode(&mut out);
        Event::new(revision, EventKind::Delete, key, &out, None).replacing(previous)
    } else {
        // A key that is created has no previous version, even if it was deleted just before.
        let created = KeyValue::decode(stored).is_none_or(|kv| kv.created == revision.main);
        let previous = if created { None } else { previous() };
        Event::new(revision, EventKind::Put, key, stored, None).replacing(previous)
    };
    Arc::new(event)
}
