//! Read-only visits of many keys: walks, counts, and what a compaction would keep. Each has a
//! budget of keys and can be continued.

use std::ops::ControlFlow;

use etch_api::range::KeyRange;

use super::Index;
use super::range::{End, Span};
use super::record::Record;
use super::tree::Leaf;
use super::types::{Counted, Version, Walked};
use crate::mvcc::Revision;

/// Scanning this number of entries of the log of key creations and deletions costs about as much as walking one key.
const LOG_ENTRIES_PER_KEY: u64 = 4;
/// To count keys at an older revision, scanning up to this many entries of the log of key creations and deletions is
/// always preferred to walking the key range.
const FEW_LOG_ENTRIES: u64 = 256;

impl Index {
    /// Visits the keys of a range that are alive at a main revision, in ascending order, after the key
    /// `after` if there is one. Looks at no more than `budget` keys, those not alive counted too.
    pub fn walk(
        &self,
        range: &KeyRange,
        after: Option<&[u8]>,
        at: i64,
        budget: usize,
        mut visit: impl FnMut(&[u8], &Version) -> ControlFlow<()>,
    ) -> Walked {
        let mut key = Vec::new();
        self.pass(&Span::of(range), after, budget, |leaf, i, record| {
            let Some(version) = record.at(at, &self.overflow) else {
                return ControlFlow::Continue(());
            };
            let prefix = leaf.keys.prefix();
            key.clear();
            key.extend_from_slice(prefix);
            key.extend_from_slice(leaf.keys.rest(i));
            visit(&key, &version)
        })
    }

    /// The number of live keys of a range at a main revision. The inner nodes have it for the latest revision, and the
    /// log corrects it for a recent one. Otherwise, or if it is cheaper, the range is walked.
    pub fn count(&self, range: &KeyRange, at: i64) -> u64 {
        self.count_quick(range, at)
            .unwrap_or_else(|| self.count_step(range, None, at, usize::MAX).keys)
    }

    /// One step of the walk that counts a range, from the key `from` if there is one. The step can exceed `budget` by
    /// the keys below one of the lowest inner nodes.
    pub fn count_step(
        &self,
        range: &KeyRange,
        from: Option<&[u8]>,
        at: i64,
        budget: usize,
    ) -> Counted {
        let mut span = Span::of(range);
        span.start = from.unwrap_or(span.start);
        let complete = |keys| Counted { keys, cost: 1, next: None };
        let end = match span.end {
            End::Single => return complete(self.get(span.start, at).is_some().into()),
            // The latest revision can still get changes, so the tree must not keep subtotals for that revision.
            _ if at >= self.last => return complete(self.live_in(&span)),
            End::Before(end) => Some(end),
            End::Never => None,
        };
        self.tree.count_at((span.start, end), at, budget, &self.overflow)
    }

    /// Like [`count`](Self::count), but returns `None` if the range should be walked. The
    /// caller may then use [`count_step`](Self::count_step).
    pub fn count_quick(&self, range: &KeyRange, at: i64) -> Option<u64> {
        let span = Span::of(range);
        if matches!(span.end, End::Single) {
            return Some(self.get(span.start, at).is_some().into());
        }
        let now = self.live_in(&span);
        if at >= self.last {
            return Some(now);
        }
        // The log has the keys of all ranges, so it can be much longer than this range.
        if self.log.entries_after(at)? as u64 > FEW_LOG_ENTRIES.max(now * LOG_ENTRIES_PER_KEY) {
            return None;
        }
        Some(less(now, self.log.net_created_after(at, &span)?))
    }

    /// Calls `name` with each put, at or before revision `at`, that etcd's hashes count as kept by a compaction at
    /// `at`. Tombstones are not listed. A put is also not listed if the transaction at `at` deleted and rewrote its
    /// key.
    pub fn keep(
        &self,
        at: i64,
        after: Option<&[u8]>,
        budget: usize,
        mut name: impl FnMut(Revision),
    ) -> Walked {
        self.pass(&Span { start: b"", end: End::Never }, after, budget, |_, _, record| {
            if let Some(revision) = record.kept(at, &self.overflow) {
                name(revision);
            }
            ControlFlow::Continue(())
        })
    }

    /// Visits the keys that are alive at a main revision: each with the revision that wrote it, and with its hash
    /// unless it has changed since.
    pub fn hashes(
        &self,
        at: i64,
        after: Option<&[u8]>,
        budget: usize,
        mut visit: impl FnMut(&[u8], Revision, Option<u32>),
    ) -> Walked {
        self.pass(&Span { start: b"", end: End::Never }, after, budget, |leaf, i, record| {
            if let Some(version) = record.at(at, &self.overflow) {
                let hash = (record.alive(&self.overflow) == Some(version)).then_some(record.hash);
                visit(&leaf.keys.key(i), version.modified, hash);
            }
            ControlFlow::Continue(())
        })
    }

    /// Visits each live key whose latest version names a lease, with the lease's ID. The visit has no budget, so it is
    /// meant for an index that is not shared yet.
    pub fn for_each_leased(&self, mut visit: impl FnMut(&[u8], i64)) {
        self.pass(&Span { start: b"", end: End::Never }, None, usize::MAX, |leaf, i, record| {
            if let Some(version) = record.alive(&self.overflow).filter(|v| v.lease != 0) {
                visit(&leaf.keys.key(i), version.lease);
            }
            ControlFlow::Continue(())
        });
    }

    /// How many keys of a span are alive now.
    fn live_in(&self, span: &Span<'_>) -> u64 {
        let below = |key: &[u8]| if key.is_empty() { 0 } else { self.tree.live_below(key) };
        let end = match span.end {
            End::Before(end) => below(end),
            End::Never | End::Single => self.live(),
        };
        end.saturating_sub(below(span.start))
    }

    /// Visits the records of a span in key order.
    pub(super) fn pass(
        &self,
        span: &Span<'_>,
        after: Option<&[u8]>,
        budget: usize,
        mut show: impl FnMut(&Leaf, usize, &Record) -> ControlFlow<()>,
    ) -> Walked {
        let after = after.filter(|after| *after >= span.start);
        let from = after.unwrap_or(span.start);
        let mut leaf = self.tree.leaf(self.tree.find(from));
        let mut first = match leaf.keys.search(from) {
            Ok(i) => i + usize::from(after.is_some()),
            Err(i) => i,
        };
        let mut budget = budget.max(1);
        loop {
            let len = leaf.keys.len();
            let end = match span.end {
                End::Never => len,
                End::Before(end) => match leaf.keys.search(end) {
                    Ok(i) | Err(i) => i,
                },
                End::Single => match leaf.keys.search(span.start) {
                    Ok(i) => i + 1,
                    Err(i) => i,
                },
            };
            for i in first..end {
                if show(leaf, i, &leaf.records[i]).is_break() {
                    return Walked::Stopped;
                }
                budget -= 1;
                if budget == 0 {
                    return Walked::More(leaf.keys.key(i));
                }
            }
            if end < len || leaf.next == super::arena::NONE {
                return Walked::End;
            }
            first = 0;
            leaf = self.tree.leaf(leaf.next);
        }
    }
}

fn less(now: u64, is_created: i64) -> u64 {
    now.checked_add_signed(-is_created)
        .expect("births since then are among the keys of now or died")
}
