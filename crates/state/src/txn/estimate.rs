//! An upper bound of the memory that a request needs, from the index alone. The work is bounded: a few lookups for each
//! operation, and at most [`STEPS`] steps of a search for the whole request. Not here: permissions, which the caller
//! checks first, and what is done with the result (the server's memory limit, and its limits for clients).

use std::ops::Add;

use etch_api::KeyRange;
use etch_api::pb::etcdserverpb::range_request::SortTarget;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

use crate::mvcc::{
    Paging, Pinned, Query, Selection, Store, has_revision_filters, is_default_order,
};

/// Memory of one change until it is in the B+tree, without its key and value: its event, its place in the batch and in
/// the commit, and the key's history. Large deletes were measured at 490 bytes a key, and at 600 with watchers.
pub const CHANGE_BYTES: usize = 600;

/// `STEP` is the number of keys that one step of an index search visits. `STEPS` is the maximum number of steps for
/// estimating one request's memory, which take about a millisecond in all.
const STEP: usize = 100;
const STEPS: usize = 400;

/// The bytes of memory that a range request needs for each key that it finds: `LISTED` if the keys are returned in
/// index order, and `RANKED` if they must be sorted.
const LISTED: u64 = 32;
const RANKED: u64 = 160;
/// The tag and length of a `KeyValue` in a response, at most.
const FIELD: u64 = 5;
/// The maximum size of a `KeyValue` in a response besides its key and value: tags, lengths and
/// numeric fields.
const NUMBERS: u64 = 40;

/// Upper bounds on the keys and memory that a request needs, if the store does not change before it
/// runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The number of keys that the request finds or deletes.
    pub keys: u64,
    /// The size of the response in bytes.
    pub response: u64,
    /// Bytes of the values that the request reads in order to sort them.
    pub sorted: u64,
    /// The bytes of memory for the lists of matching keys, and for the data that is read for them.
    pub lists: u64,
    /// The number of keys that the request deletes.
    pub deleted: u64,
    /// Bytes that the request copies from the store into changes: the deleted keys, and the values
    /// of puts with `ignore_value`.
    pub copied: u64,
}

impl Estimate {
    /// Estimates a range request. A rough estimate comes from the index's usage sums. Unless
    /// `is_enough` accepts it, the keys are searched for a tighter bound.
    pub fn of_range(
        store: &Store,
        request: &RangeRequest,
        is_enough: impl Fn(&Self) -> bool,
    ) -> Self {
        Estimator::run(store, is_enough, |estimator| estimator.range(request))
    }

    /// Estimates a delete request, like [`of_range`](Self::of_range).
    pub fn of_delete(
        store: &Store,
        request: &DeleteRangeRequest,
        is_enough: impl Fn(&Self) -> bool,
    ) -> Self {
        Estimator::run(store, is_enough, |estimator| estimator.delete(request))
    }

    /// Estimates a transaction, like [`of_range`](Self::of_range). The bound holds for any choice
    /// of branches.
    pub fn of_txn(store: &Store, request: &TxnRequest, is_enough: impl Fn(&Self) -> bool) -> Self {
        let puts = Puts::of(request);
        Estimator::run(store, is_enough, |estimator| estimator.txn(request, &puts))
    }

    /// Memory for the request's changes, until they are in the B+tree.
    pub fn changes(&self) -> u64 {
        self.deleted * CHANGE_BYTES as u64 + self.copied
    }

    fn combine(self, other: Self, f: fn(u64, u64) -> u64) -> Self {
        Self {
            keys: f(self.keys, other.keys),
            response: f(self.response, other.response),
            sorted: f(self.sorted, other.sorted),
            lists: f(self.lists, other.lists),
            deleted: f(self.deleted, other.deleted),
            copied: f(self.copied, other.copied),
        }
    }
}

impl Add for Estimate {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

struct Estimator<'s> {
    view: Pinned<'s>,
    /// The number of index search steps that the estimate of this request may still use.
    steps: usize,
}

impl<'s> Estimator<'s> {
    fn run(
        store: &'s Store,
        is_enough: impl Fn(&Estimate) -> bool,
        estimate: impl Fn(&mut Self) -> Estimate,
    ) -> Estimate {
        let within = |steps| estimate(&mut Self { view: store.view(Paging::Wait.into()), steps });
        let rough = within(0);
        if is_enough(&rough) { rough } else { within(STEPS) }
    }

    fn txn(&mut self, request: &TxnRequest, puts: &Puts<'_>) -> Estimate {
        let mut branch = |ops: &[RequestOp]| {
            ops.iter().fold(Estimate::default(), |sum, op| sum + self.op(op, puts))
        };
        branch(&request.success).combine(branch(&request.failure), u64::max)
    }

    fn op(&mut self, op: &RequestOp, puts: &Puts<'_>) -> Estimate {
        match &op.request {
            Some(Request::RequestRange(range)) if range.count_only => Estimate::default(),
            Some(Request::RequestRange(range)) => {
                let own = puts.within(&KeyRange::new(range.key.clone(), range.range_end.clone()));
                self.range(range) + Estimate { response: own, ..Estimate::default() }
            }
            Some(Request::RequestPut(put)) if put.prev_kv || put.ignore_value => {
                let old = self.view.store.usage(&KeyRange::Single(put.key.clone())).live_bytes;
                Estimate {
                    keys: 1,
                    response: if put.prev_kv { old + FIELD } else { 0 },
                    copied: if put.ignore_value { old } else { 0 },
                    ..Estimate::default()
                }
            }
            Some(Request::RequestDeleteRange(delete)) => self.delete(delete),
            Some(Request::RequestTxn(txn)) => self.txn(txn, puts),
            Some(Request::RequestPut(_)) | None => Estimate::default(),
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> Estimate {
        let key = request.key.clone();
        let range_end = request.range_end.clone();
        let all = RangeRequest { key, range_end, ..RangeRequest::default() };
        let answer = if request.prev_kv { self.range(&all) } else { Estimate::default() };
        let Estimate { keys, response, .. } = self.range(&RangeRequest { keys_only: true, ..all });
        Estimate { keys, deleted: keys, copied: response, ..answer }
    }

    fn range(&mut self, request: &RangeRequest) -> Estimate {
        let store = self.view.store;
        let is_past = request.revision > 0 && request.revision < self.view.revision;
        if request.count_only || is_past && request.revision < store.compact_revision() {
            return Estimate::default();
        }
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let usage = store.usage(&range);
        let longest = store.longest();
        let (all, bytes) = match (is_past, &range) {
            (false, _) => (usage.keys, usage.live_bytes),
            (true, KeyRange::Single(_)) => (usage.versions.min(1), usage.bytes),
            // At a past revision, there may have been more keys and larger values.
            (true, _) => (usage.versions, usage.bytes),
        };
        let limit = u64::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let answered = limit.map_or(all, |limit| limit.min(all));
        let mut keys = if stops_at_limit(request) { answered } else { all };
        let each = if request.keys_only { longest.key + NUMBERS } else { longest.version + FIELD };
        let mut response = answered.saturating_mul(each).min(bytes + answered * FIELD);
        let by_value = request.sort_target == SortTarget::Value as i32;
        let sorted = if by_value { keys.saturating_mul(longest.version).min(bytes) } else { 0 };
        let is_exact = !is_past && !request.keys_only && !has_revision_filters(request);
        // Do not search if the request sorts by value, because that would read the values.
        if !(by_value || all == 0 || is_exact && answered == all)
            && (is_past || keys as usize <= self.steps * STEP)
            && let Some(found) = self.search(request, &range, is_past)
        {
            (keys, response) = (keys.min(found.count), found.kvs_len as u64);
        }
        let is_ranked = !is_default_order(request);
        let mut lists = keys * if is_ranked { RANKED } else { LISTED };
        if request.keys_only {
            // Keys-only results are encoded as they are found. With a custom sort order, that
            // includes the keys beyond the limit.
            lists += if is_ranked { keys.saturating_mul(each).min(bytes) } else { response };
        }
        Estimate { keys, response, sorted, lists, ..Estimate::default() }
    }

    /// Searches the index for the keys that a range request selects. Returns `None` if the remaining steps are not
    /// enough, or if the search fails.
    fn search(
        &mut self,
        request: &RangeRequest,
        range: &KeyRange,
        is_past: bool,
    ) -> Option<Selection> {
        let at = if is_past { request.revision } else { self.view.revision };
        let query = Query { counts_all: false, step: STEP, ..Query::new(request, range, at) };
        self.steps = self.steps.checked_sub(1)?;
        let mut selection = Selection::new(&self.view, query);
        while selection.step(&self.view, query).ok()? {
            self.steps = self.steps.checked_sub(1)?;
        }
        Some(selection)
    }
}

/// The puts of a transaction, which each of its ranges may return: the sorted keys, each with the
/// cumulative size of the puts so far.
struct Puts<'r>(Vec<(&'r [u8], u64)>);

impl<'r> Puts<'r> {
    fn of(request: &'r TxnRequest) -> Self {
        let mut puts = Self(Vec::new());
        puts.collect(request);
        puts.0.sort_unstable();
        let mut sum = 0;
        for (_, bytes) in &mut puts.0 {
            sum += *bytes;
            *bytes = sum;
        }
        puts
    }

    fn collect(&mut self, request: &'r TxnRequest) {
        for op in request.success.iter().chain(&request.failure) {
            match &op.request {
                Some(Request::RequestPut(put)) => {
                    self.0.push((&put.key[..], (put.key.len() + put.value.len()) as u64 + NUMBERS));
                }
                Some(Request::RequestTxn(txn)) => self.collect(txn),
                _ => {}
            }
        }
    }

    fn within(&self, range: &KeyRange) -> u64 {
        let start = self.0.partition_point(|(key, _)| *key < range.start());
        let end = start + self.0[start..].partition_point(|(key, _)| range.contains(key));
        let before = |at: usize| at.checked_sub(1).map_or(0, |last| self.0[last].1);
        before(end) - before(start)
    }
}

/// Whether a range visits no more keys than its limit. With a custom order or a filter it visits all.
pub fn stops_at_limit(request: &RangeRequest) -> bool {
    request.limit > 0 && is_default_order(request) && !has_revision_filters(request)
}

/// Whether a transaction may read several keys: to answer with them, to delete them, or to keep their values.
pub fn reads_several(request: &TxnRequest) -> bool {
    reads(request) > 1
}

/// How many keys a transaction may read; a range counts as two.
fn reads(request: &TxnRequest) -> usize {
    let ops = request.success.iter().chain(&request.failure);
    ops.map(|op| match &op.request {
        Some(Request::RequestRange(range)) if range.range_end.is_empty() => 1,
        Some(Request::RequestDeleteRange(delete)) if delete.range_end.is_empty() => {
            delete.prev_kv.into()
        }
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) => 2,
        Some(Request::RequestPut(put)) => (put.prev_kv || put.ignore_value).into(),
        Some(Request::RequestTxn(txn)) => reads(txn),
        None => 0,
    })
    .sum()
}

#[cfg(test)]
mod tests;
