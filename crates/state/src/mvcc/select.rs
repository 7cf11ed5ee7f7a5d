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
use super::read::{VALUE_COST_FACTOR, View};
use super::reply::{field_head, field_len};
use super::store::WALK;
use super::tree::corrupt;
use super::value::KeyValue;

/// A selected version: the revision under which it is stored, and its encoded length in the response.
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
}

impl<'a> Query<'a> {
    /// The query for a request's whole response.
    pub fn new(request: &'a RangeRequest, range: &'a KeyRange, at: i64) -> Self {
        Self { request, range, at, counts_all: true, step: WALK }
    }

    /// How many keys the answer may have.
    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// The number of keys to read from the index: the limit plus one, to detect more, or all if the
    /// request sorts or filters.
    fn index_limit(&self) -> usize {
        if self.sorts() || has_revision_filters(self.request) {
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
        !is_default_order(self.request)
    }
}

/// The `KeyValue` of a keys-only response. `None` if the version's lease is unknown, because its row is damaged.
///
/// Call this with the index locked, because an installed snapshot replaces the list of damaged rows with the index.
fn without_value<'k>(view: &impl View, key: &'k [u8], version: &Version) -> Option<KeyValue<'k>> {
    let Version { modified, created, version, lease, .. } = *version;
    view.store().unknown.check(modified).ok()?;
    Some(KeyValue { key, created, modified: modified.main, version, value: b"", lease })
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

/// Whether a range request asks for ascending order by key. A sort target without a direction means ascending order.
pub fn is_default_order(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Key as i32 && request.sort_order != SortOrder::Descend as i32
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
    /// For a keys-only response: the offset of the encoded `KeyValue` in [`Run::kvs`], unless the lease is unknown.
    offset: Option<usize>,
}

/// The sorted versions of one step that are not merged yet.
#[derive(Debug)]
struct Run {
    versions: std::vec::IntoIter<Ranked>,
    /// The encoded `KeyValue`s, for a keys-only response.
    kvs: Vec<u8>,
}

impl Run {
    /// Sorts `versions`, whose offsets refer to `all_kvs`, and keeps the first `limit`. The others cannot be in the
    /// response, and are freed now instead of all at once in the last step.
    fn new(mut versions: Vec<Ranked>, all_kvs: &[u8], limit: usize) -> Self {
        versions.sort_by(|a, b| a.rank.cmp(&b.rank));
        versions.truncate(limit);
        versions.shrink_to_fit();
        let mut kvs = Vec::new();
        for Ranked { item, offset, .. } in &mut versions {
            if let Some(offset) = offset {
                let from = std::mem::replace(offset, kvs.len());
                kvs.extend_from_slice(&all_kvs[from..][..item.size as usize]);
            }
        }
        kvs.shrink_to_fit();
        Self { versions: versions.into_iter(), kvs }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The keys of the range are being collected from the index.
    Find,
    /// A second pass counts the keys beyond the limit.
    Count,
    /// The sorted lists of versions that the earlier steps produced are being merged into the response order.
    Merge,
    /// All versions are selected.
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
    runs: Vec<Run>,
    heads: BinaryHeap<Reverse<(Rank, usize)>>,
    /// The versions, unless the response is keys-only.
    pub items: VecDeque<Vec<Item>>,
    /// The `kvs` fields of a keys-only response, which are encoded from the index.
    pub keys: VecDeque<Bytes>,
    /// A version in a keys-only response whose lease is unknown. The selection then fails.
    damaged: Option<Revision>,
    /// How many `kvs` there are, and how many bytes their fields take.
    pub kvs: usize,
    pub kvs_len: usize,
    pub more: bool,
    /// How many keys match, whatever the limit.
    pub count: u64,
    /// The last version of the answer.
    pub last: Option<Item>,
}

/// The result of visiting keys in one step. `count` and `passed` are the new values for the [`Selection`].
struct Walk {
    end: Walked,
    count: u64,
    passed: usize,
}

/// The part of the response that one step adds.
#[derive(Default)]
struct Block {
    items: Vec<Item>,
    /// The `kvs` fields of a keys-only response.
    keys: BytesMut,
    kvs: usize,
    len: usize,
    last: Option<Item>,
    damaged: Option<Revision>,
}

impl Block {
    fn new(query: Query<'_>, room: usize) -> Self {
        let room = if query.request.keys_only { 0 } else { room };
        Self { items: Vec::with_capacity(room), ..Self::default() }
    }

    /// Adds a version whose row is read when the response is encoded.
    fn add_row(&mut self, item: Item) {
        self.items.push(item);
        self.count(item);
    }

    /// Adds a version of a keys-only response. The caller must append its `KeyValue` to the returned buffer.
    fn add_key(&mut self, item: Item) -> &mut BytesMut {
        self.count(item);
        field_head(item.size as usize, &mut self.keys);
        &mut self.keys
    }

    fn count(&mut self, item: Item) {
        self.kvs += 1;
        self.len += field_len(item.size);
        self.last = Some(item);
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
            keys: VecDeque::new(),
            damaged: None,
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
        match self.damaged {
            Some(revision) => Err(corrupt(revision, "is damaged")),
            None => Ok(self.phase != Phase::Selected),
        }
    }

    /// Returns the number of keys for which to preallocate memory in a step that visits up to `step` keys.
    fn room(&self, step: usize) -> usize {
        self.room.saturating_sub(self.count as usize).min(step)
    }

    /// Visits up to `budget` further keys. Calls `found` with each version that passes the filters, and with the number
    /// of versions that have passed before it. The selection does not change, so that a failed step can be repeated.
    fn walk(
        &self,
        view: &impl View,
        query: Query<'_>,
        budget: usize,
        mut found: impl FnMut(usize, &[u8], &Version),
    ) -> io::Result<Walk> {
        let Query { request, range, at, .. } = query;
        let index_limit = query.index_limit() as u64;
        let mut count = self.count;
        let mut passed = self.passed;
        let mut unknown = None;
        let end = view.visit(range, at, self.after.as_deref(), budget, &mut |key, version| {
            if version.version <= 0 {
                unknown = Some(version.modified);
            }
            count += 1;
            if passes(request, version) {
                found(passed, key, version);
                passed += 1;
            }
            if count < index_limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        unknown.map_or(Ok(()), |at| view.store().unknown.check(at))?;
        Ok(Walk { end, count, passed })
    }

    /// Collects keys in index order.
    fn find(&mut self, view: &impl View, query: Query<'_>) -> io::Result<Phase> {
        let limit = query.limit();
        let keys_only = query.request.keys_only;
        let mut block = Block::new(query, self.room(query.step));
        let walk = self.walk(view, query, query.step, |position, key, version| {
            if position >= limit {
                // A key beyond the limit is visited only to set `more`.
            } else if !keys_only {
                block.add_row(version.into());
            } else if let Some(kv) = without_value(view, key, version) {
                let item = Item { revision: version.modified, size: kv.encoded_len() as u32 };
                kv.encode(block.add_key(item));
            } else {
                block.damaged = Some(version.modified);
            }
        })?;
        self.add(block);
        Ok(self.finish_walk(view, query, walk))
    }

    /// Collects keys for a custom order.
    fn find_ranked(&mut self, view: &impl View, query: Query<'_>) -> io::Result<Phase> {
        let target = query.target();
        let descending = query.is_descending();
        let by_value = target == SortTarget::Value;
        let step = if by_value { query.step.div_ceil(VALUE_COST_FACTOR) } else { query.step };
        let mut versions = Vec::with_capacity(self.room(step));
        let mut kvs = BytesMut::new();
        let walk = self.walk(view, query, step, |position, key, version| {
            let number = match target {
                SortTarget::Version => version.version,
                SortTarget::Create => version.created,
                SortTarget::Mod => version.modified.main,
                SortTarget::Key | SortTarget::Value => position as i64,
            };
            let rank = Rank::Number(if descending { !number } else { number });
            let mut ranked = Ranked { rank, item: version.into(), offset: None };
            if query.request.keys_only
                && let Some(kv) = without_value(view, key, version)
            {
                let offset = kvs.len();
                kv.encode(&mut kvs);
                (ranked.offset, ranked.item.size) = (Some(offset), (kvs.len() - offset) as u32);
            }
            versions.push(ranked);
        })?;
        if by_value {
            for Ranked { rank, item, .. } in &mut versions {
                let row = view.value(item.revision)?;
                let value = row.slice_ref(KeyValue::decode_row(item.revision, &row)?.value);
                *rank =
                    if descending { Rank::Descending(Reverse(value)) } else { Rank::Value(value) };
            }
        }
        let run = Run::new(versions, &kvs, query.limit());
        if let Some(first) = run.versions.as_slice().first() {
            self.heads.push(Reverse((first.rank.clone(), self.runs.len())));
            self.runs.push(run);
        }
        Ok(self.finish_walk(view, query, walk))
    }

    /// Records the progress of a walk, and returns the next phase.
    fn finish_walk(&mut self, view: &impl View, query: Query<'_>, walk: Walk) -> Phase {
        (self.count, self.passed) = (walk.count, walk.passed);
        if let Walked::More(key) = walk.end {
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
        let mut block = Block::new(query, most);
        while block.kvs < most
            && let Some(mut head) = self.heads.peek_mut()
        {
            let Run { versions, kvs } = &mut self.runs[head.0.1];
            let Ranked { item, offset, .. } = versions.next().expect("a run has its head");
            match versions.as_slice().first() {
                Some(next) => head.0.0 = next.rank.clone(),
                None => drop(PeekMut::pop(head)),
            }
            match offset {
                Some(at) => block.add_key(item).extend_from_slice(&kvs[at..][..item.size as usize]),
                None if query.request.keys_only => block.damaged = Some(item.revision),
                None => block.add_row(item),
            }
        }
        self.add(block);
        if most == left { Phase::Selected } else { Phase::Merge }
    }

    fn add(&mut self, block: Block) {
        self.kvs += block.kvs;
        self.kvs_len += block.len;
        self.last = block.last.or(self.last);
        self.damaged = self.damaged.or(block.damaged);
        if !block.items.is_empty() {
            self.items.push_back(block.items);
        }
        if !block.keys.is_empty() {
            self.keys.push_back(block.keys.freeze());
        }
    }

    /// Appends the `kvs` fields.
    pub fn encode_kvs(&self, view: &impl View, out: &mut BytesMut) -> io::Result<()> {
        for (i, items) in self.items.iter().enumerate() {
            if i > 0 {
                view.proceed()?;
            }
            view.encode(items, out)?;
        }
        self.keys.iter().for_each(|keys| out.extend_from_slice(keys));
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
