//! Which versions a range request selects, and in which order: filters, order, limit and count as
//! in etcd 3.7. It is found out in steps, each of a bounded number of keys. Readers and the
//! writer's own transactions use the same code.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::io;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use etch_api::pb::etcdserverpb::RangeRequest;
use etch_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etch_api::range::KeyRange;

use super::Revision;
use super::index::{Version, Walked};
use super::keys_only::{KeyBlock, KeyList};
use super::read::{VALUE_COST_FACTOR, View};
use super::reply::field_len;
use super::store::WALK;
use super::value::KeyValue;

/// A selected version: the revision under which it is stored, and its encoded length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Item {
    pub revision: Revision,
    pub size: u32,
}

impl From<&Version> for Item {
    fn from(version: &Version) -> Self {
        Self { revision: version.modified, size: version.size }
    }
}

/// The parameters of a selection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Query<'a> {
    pub request: &'a RangeRequest,
    /// The keys that the request names.
    pub range: &'a KeyRange,
    /// The revision that is read.
    pub at: i64,
    /// Whether `count` includes the keys beyond the limit.
    pub counts_all: bool,
    /// The maximum number of keys visited per step.
    pub step: usize,
    /// Whether only an upper bound of the response's length is wanted, for which no lease is read.
    pub is_estimate: bool,
}

impl<'a> Query<'a> {
    /// The query for a request's whole response.
    pub fn new(request: &'a RangeRequest, range: &'a KeyRange, at: i64) -> Self {
        Self { request, range, at, counts_all: true, step: WALK, is_estimate: false }
    }

    /// How many keys the answer may have.
    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// The number of keys to read from the index: the limit plus one, to detect more, or all with a sort order or
    /// filters. As in etcd, a sort target without a direction applies the limit first and sorts afterwards.
    fn index_limit(&self) -> usize {
        if !is_default_order(self.request) || has_revision_filters(self.request) {
            return usize::MAX;
        }
        self.limit().saturating_add(1)
    }

    fn target(&self) -> SortTarget {
        SortTarget::try_from(self.request.sort_target).unwrap_or(SortTarget::Key)
    }

    fn is_descending(&self) -> bool {
        self.request.sort_order == SortOrder::Descend as i32
    }

    /// Whether the answer has another order than the index.
    fn sorts(&self) -> bool {
        self.target() != SortTarget::Key || self.is_descending()
    }

    /// The `KeyValue` of a keys-only response, from the index alone. `None` if the version's lease must be read.
    fn only_key<'k>(&self, version: &Version, key: &'k [u8]) -> Option<KeyValue<'k>> {
        let lease = match (version.has_lease, self.is_estimate) {
            (false, _) => 0,
            // No ID has a longer encoding.
            (true, true) => -1,
            (true, false) => return None,
        };
        Some(KeyValue {
            key,
            created: version.created,
            modified: version.modified.main,
            version: version.version,
            value: b"",
            lease,
        })
    }
}

/// Whether a request's filters let a version through.
pub(super) fn passes(request: &RangeRequest, version: &Version) -> bool {
    let modified = version.modified.main;
    let created = version.created;
    (request.max_mod_revision == 0 || modified <= request.max_mod_revision)
        && (request.min_mod_revision == 0 || modified >= request.min_mod_revision)
        && (request.max_create_revision == 0 || created <= request.max_create_revision)
        && (request.min_create_revision == 0 || created >= request.min_create_revision)
}

/// Whether a range request has no sort order, or asks for ascending order by key.
pub fn is_default_order(request: &RangeRequest) -> bool {
    request.sort_order == SortOrder::None as i32
        || (request.sort_target == SortTarget::Key as i32
            && request.sort_order == SortOrder::Ascend as i32)
}

/// True if the request filters by revisions.
pub fn has_revision_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

/// A version's sort key. Ties are ordered by key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Number(i64),
    Value(Bytes),
    Descending(Reverse<Bytes>),
}

/// A version with its sort key.
#[derive(Debug)]
struct Ranked {
    rank: Rank,
    item: Item,
    /// The encoded `KeyValue`, for a keys-only response. `None` if the version's lease must be read.
    kv: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The keys of the range are being collected from the index.
    Find,
    /// A second pass counts the keys beyond the limit.
    Count,
    /// The sorted lists of versions that the earlier steps produced are being merged into the response order.
    Merge,
    /// All versions are selected. A keys-only response may still have to read leases.
    Selected,
}

/// The versions selected so far. Each step adds a block, so a long list is never reallocated, and is freed as it is
/// sent.
#[derive(Debug)]
pub(crate) struct Selection {
    phase: Phase,
    /// The store's revision when the selection began.
    pub revision: i64,
    /// The last key that was visited, where there is more to visit.
    after: Option<Vec<u8>>,
    /// The key at which the next step of the count starts.
    count_from: Option<Vec<u8>>,
    /// The expected number of keys in the range, used only to preallocate memory. 0 if unknown.
    room: usize,
    /// The number of visited keys that have passed the request's revision filters.
    passed: usize,
    /// For a custom order: the sorted run of each step, and the rank of each run's head.
    runs: Vec<std::vec::IntoIter<Ranked>>,
    heads: BinaryHeap<Reverse<(Rank, usize)>>,
    /// The versions, unless the response is keys-only.
    pub items: VecDeque<Vec<Item>>,
    /// The `kvs` fields of a keys-only response.
    pub keys: KeyList,
    /// How many `kvs` there are, and how many bytes their fields take.
    pub kvs: usize,
    pub kvs_len: usize,
    pub more: bool,
    /// How many keys match, whatever the limit.
    pub count: u64,
    /// The last version of the answer.
    pub last: Option<Item>,
}

/// The part of the response that one step adds.
struct Block {
    items: Vec<Item>,
    keys: KeyBlock,
    kvs: usize,
    len: usize,
}

impl Block {
    fn with_capacity(room: usize) -> Self {
        Self { items: Vec::with_capacity(room), keys: KeyBlock::default(), kvs: 0, len: 0 }
    }

    fn add(&mut self, item: Item) {
        self.items.push(item);
        self.len += field_len(item.size);
    }
}

impl Selection {
    /// An empty selection.
    pub fn new(view: &impl View, query: Query<'_>) -> Self {
        let Query { request, range, at, .. } = query;
        let limit = query.index_limit();
        let mut selection = Self {
            phase: Phase::Find,
            revision: view.revision(),
            after: None,
            count_from: None,
            room: 0,
            passed: 0,
            runs: Vec::new(),
            heads: BinaryHeap::new(),
            items: VecDeque::new(),
            keys: KeyList::default(),
            kvs: 0,
            kvs_len: 0,
            more: false,
            count: 0,
            last: None,
        };
        if request.count_only {
            selection.phase = selection.begin_count(view, query);
        } else if limit < usize::MAX {
            selection.room = limit;
        } else if at == view.revision() && !has_revision_filters(request) {
            // Preallocate if the count is cheap and no filter applies.
            selection.room = view.count(range, at).map_or(0, |count| count as usize);
        }
        selection
    }

    /// Takes the next step; returns whether there is another one. A step that has failed can be repeated.
    pub fn step(&mut self, view: &impl View, query: Query<'_>) -> io::Result<bool> {
        self.phase = match self.phase {
            Phase::Find if query.sorts() => self.find_ranked(view, query)?,
            Phase::Find => self.find(view, query)?,
            Phase::Count => self.count(view, query),
            Phase::Merge => self.merge(query),
            Phase::Selected => Phase::Selected,
        };
        Ok(self.phase != Phase::Selected
            || self.keys.fill_gaps(view, query.step, &mut self.kvs_len)?)
    }

    /// Returns the number of keys for which to preallocate memory in a step that visits up to `step` keys.
    fn room(&self, step: usize) -> usize {
        self.room.saturating_sub(self.count as usize).min(step)
    }

    /// Collects keys in index order.
    fn find(&mut self, view: &impl View, query: Query<'_>) -> io::Result<Phase> {
        let Query { range, at, .. } = query;
        let limit = query.limit();
        let index_limit = query.index_limit() as u64;
        let keys_only = query.request.keys_only;
        let mut block = Block::with_capacity(if keys_only { 0 } else { self.room(query.step) });
        let mut count = self.count;
        let mut passed = self.passed;
        let last = &mut self.last;
        let mut unknown = None;
        let walked =
            view.visit(range, at, self.after.as_deref(), query.step, &mut |key, version| {
                if version.version <= 0 {
                    unknown = Some(version.modified);
                }
                count += 1;
                if passes(query.request, version) {
                    passed += 1;
                    // A key beyond the limit is visited only to set `more`.
                    if passed <= limit {
                        *last = Some(version.into());
                        block.kvs += 1;
                        if !keys_only {
                            block.add(version.into());
                        } else if let Some(kv) = query.only_key(version, key) {
                            block.keys.add(&kv);
                        } else {
                            block.keys.add_gap(version.modified);
                        }
                    }
                }
                if count < index_limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        unknown.map_or(Ok(()), |at| view.store().unknown.check(at))?;
        (self.count, self.passed) = (count, passed);
        self.add(block);
        Ok(self.phase_after_walk(view, query, walked))
    }

    /// Collects keys for a custom order.
    fn find_ranked(&mut self, view: &impl View, query: Query<'_>) -> io::Result<Phase> {
        let Query { range, at, .. } = query;
        let target = query.target();
        let descending = query.is_descending();
        let by_value = target == SortTarget::Value;
        let step = if by_value { query.step.div_ceil(VALUE_COST_FACTOR) } else { query.step };
        let mut run = Vec::with_capacity(self.room(step));
        let mut count = self.count;
        let index_limit = query.index_limit() as u64;
        let mut unknown = None;
        let walked = view.visit(range, at, self.after.as_deref(), step, &mut |key, version| {
            if version.version <= 0 {
                unknown = Some(version.modified);
            }
            count += 1;
            if passes(query.request, version) {
                let number = match target {
                    SortTarget::Version => version.version,
                    SortTarget::Create => version.created,
                    SortTarget::Mod => version.modified.main,
                    SortTarget::Key | SortTarget::Value => count as i64,
                };
                let kv = match query.request.keys_only && !by_value {
                    true => query.only_key(version, key).as_ref().map(encoded),
                    false => None,
                };
                let rank = Rank::Number(if descending { !number } else { number });
                run.push(Ranked { rank, item: version.into(), kv });
            }
            if count < index_limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        unknown.map_or(Ok(()), |at| view.store().unknown.check(at))?;
        if by_value {
            for ranked in &mut run {
                ranked.rank_by_value(view.value(ranked.item.revision)?, query)?;
            }
        }
        (self.count, self.passed) = (count, self.passed + run.len());
        run.sort_by(|a, b| a.rank.cmp(&b.rank));
        // Versions beyond the limit cannot be in the response. Free them now, not all at once in
        // the last step.
        run.truncate(query.limit());
        if let Some(first) = run.first() {
            self.heads.push(Reverse((first.rank.clone(), self.runs.len())));
            self.runs.push(run.into_iter());
        }
        Ok(self.phase_after_walk(view, query, walked))
    }

    /// The next phase after a step that has collected keys.
    fn phase_after_walk(&mut self, view: &impl View, query: Query<'_>, walked: Walked) -> Phase {
        if let Walked::More(key) = walked {
            self.after = Some(key);
            return Phase::Find;
        }
        self.more = self.passed > query.limit();
        if self.count == query.index_limit() as u64 && query.counts_all {
            return self.begin_count(view, query);
        }
        self.counted(query)
    }

    fn begin_count(&mut self, view: &impl View, query: Query<'_>) -> Phase {
        let count = view.count(query.range, query.at);
        self.count = count.unwrap_or(0);
        if count.is_some() { self.counted(query) } else { Phase::Count }
    }

    fn count(&mut self, view: &impl View, query: Query<'_>) -> Phase {
        let Query { range, at, .. } = query;
        let counted = view.count_step(range, at, self.count_from.as_deref(), query.step);
        self.count += counted.keys;
        self.count_from = counted.next;
        if self.count_from.is_some() { Phase::Count } else { self.counted(query) }
    }

    /// The next phase after collecting and counting. A single run is merged at once.
    fn counted(&mut self, query: Query<'_>) -> Phase {
        match self.runs.len() {
            0 => Phase::Selected,
            1 => self.merge(query),
            _ => Phase::Merge,
        }
    }

    /// Merges the next versions from the sorted runs into the response, at most `query.step` of them. Returns the next
    /// phase.
    fn merge(&mut self, query: Query<'_>) -> Phase {
        let left = query.limit().min(self.passed) - self.kvs;
        let most = left.min(query.step);
        let mut block = Block::with_capacity(if query.request.keys_only { 0 } else { most });
        while block.kvs < most
            && let Some(mut head) = self.heads.peek_mut()
        {
            let run = &mut self.runs[head.0.1];
            let ranked = run.next().expect("a run with a head has a version");
            match run.as_slice().first() {
                Some(next) => head.0.0 = next.rank.clone(),
                None => drop(PeekMut::pop(head)),
            }
            self.last = Some(ranked.item);
            block.kvs += 1;
            match ranked.kv {
                Some(kv) => block.keys.add_encoded(&kv),
                None if query.request.keys_only => block.keys.add_gap(ranked.item.revision),
                None => block.add(ranked.item),
            }
        }
        self.add(block);
        if most == left { Phase::Selected } else { Phase::Merge }
    }

    fn add(&mut self, block: Block) {
        self.kvs += block.kvs;
        self.kvs_len += block.len + block.keys.len();
        if !block.items.is_empty() {
            self.items.push_back(block.items);
        }
        self.keys.push(block.keys);
    }

    /// Appends the `kvs` fields.
    pub fn encode_kvs(&self, view: &impl View, out: &mut BytesMut) -> io::Result<()> {
        for (i, items) in self.items.iter().enumerate() {
            if i > 0 {
                view.proceed()?;
            }
            view.encode(items, out)?;
        }
        self.keys.blocks.iter().for_each(|keys| out.extend_from_slice(keys));
        Ok(())
    }
}

/// Selects the versions of a query, in one go.
pub(crate) fn select(view: &impl View, query: Query<'_>) -> io::Result<Selection> {
    let mut selection = Selection::new(view, query);
    while selection.step(view, query)? {
        view.proceed()?;
    }
    Ok(selection)
}

impl Ranked {
    fn rank_by_value(&mut self, stored: Bytes, query: Query<'_>) -> io::Result<()> {
        let kv = KeyValue::decode_row(self.item.revision, &stored)?;
        let value = stored.slice_ref(kv.value);
        if query.request.keys_only {
            self.kv = Some(encoded(&KeyValue { value: b"", ..kv }));
        }
        self.rank = match query.is_descending() {
            true => Rank::Descending(Reverse(value)),
            false => Rank::Value(value),
        };
        Ok(())
    }
}

fn encoded(kv: &KeyValue<'_>) -> Bytes {
    let mut out = BytesMut::with_capacity(kv.encoded_len());
    kv.encode(&mut out);
    out.freeze()
}
