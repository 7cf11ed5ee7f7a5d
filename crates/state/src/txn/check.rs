//! Validates a request without looking at the store. Not here: checks that depend on keys (leases, revisions,
//! missing keys).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use etch_api::Error;
use etch_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use crate::mvcc::{has_revision_filters, is_default_order};

/// Validates a range request: the key must not be empty, and the sort options must be known.
pub fn check_range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if SortOrder::try_from(request.sort_order).is_err()
        || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// Why a RangeStream is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamRefusal {
    /// The range request is invalid.
    Request(Error),
    /// The request has an option that streams do not support. The value is the message of the
    /// `Unimplemented` status.
    Unimplemented(&'static str),
}

/// Checks a RangeStream's request.
pub fn check_range_stream(request: &RangeRequest) -> Result<(), StreamRefusal> {
    check_range(request).map_err(StreamRefusal::Request)?;
    // As in etcd, a stream may have a sort target without a direction.
    if !is_default_order(request) && request.sort_order != SortOrder::None as i32 {
        let text = "RangeStream does not support custom sort orders";
        return Err(StreamRefusal::Unimplemented(text));
    }
    if has_revision_filters(request) {
        let text = "RangeStream does not support revision filters";
        return Err(StreamRefusal::Unimplemented(text));
    }
    Ok(())
}

/// Validates a put: the key must not be empty, and no value or lease may be given with `ignore_value` or
/// `ignore_lease`.
pub fn check_put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request: the key must not be empty.
pub fn check_delete(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction: each operation, their number, and that no key is written twice.
pub fn check_txn(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    check_ops(request, max_ops)?;
    // Look for duplicate writes only now, because the limit on the number of operations bounds the cost of this search.
    Writes::of(&request.success)?;
    Writes::of(&request.failure)?;
    Ok(())
}

fn check_ops(request: &TxnRequest, max_ops: usize) -> Result<(), Error> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let Some(left) = max_ops.checked_sub(ops) else { return Err(Error::TooManyOps) };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    request.success.iter().chain(&request.failure).try_for_each(|op| check_op(op, left))
}

fn check_op(op: &RequestOp, max_ops: usize) -> Result<(), Error> {
    match &op.request {
        Some(Request::RequestRange(request)) => check_range(request),
        Some(Request::RequestPut(request)) => check_put(request),
        Some(Request::RequestDeleteRange(request)) => check_delete(request),
        Some(Request::RequestTxn(request)) => check_ops(request, max_ops),
        None => Err(Error::KeyNotFound),
    }
}

/// The keys that a branch of a transaction writes.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// Disjoint deleted ranges, as a map from start to end.
    deletes: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl<'a> Writes<'a> {
    /// Collects a branch's writes. Fails if a put overlaps another write.
    ///
    /// As in etcd, a put in one nested transaction does not conflict with a delete of that key in a
    /// later nested transaction.
    fn of(ops: &'a [RequestOp]) -> Result<Self, Error> {
        let mut writes = Self::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(request)) = &op.request {
                writes.delete(&request.key, &request.range_end);
            }
        }
        for op in ops {
            if let Some(Request::RequestTxn(request)) = &op.request {
                writes.nested(request)?;
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(request)) = &op.request {
                writes.put(&request.key, None)?;
            }
        }
        Ok(writes)
    }

    /// Adds the writes of a nested transaction. Only one of its two branches will run, so a key may be put in both.
    fn nested(&mut self, request: &'a TxnRequest) -> Result<(), Error> {
        let yes = Self::of(&request.success)?;
        let no = Self::of(&request.failure)?;
        self.join(yes, no)
    }

    /// Adds the writes of the success branch (`yes`) and the failure branch (`no`) of a nested transaction. This is
    /// separate from `nested` to keep the recursive stack frames small.
    #[inline(never)]
    fn join(&mut self, yes: Self, no: Self) -> Result<(), Error> {
        for key in &yes.puts {
            self.put(key, None)?;
        }
        for key in &no.puts {
            self.put(key, Some(&yes.puts))?;
        }
        for (start, end) in yes.deletes.into_iter().chain(no.deletes) {
            self.insert(start, end);
        }
        Ok(())
    }

    fn put(&mut self, key: &'a [u8], except: Option<&BTreeSet<&[u8]>>) -> Result<(), Error> {
        let again = !self.puts.insert(key);
        let excused = except.is_some_and(|keys| keys.contains(key));
        if (again && !excused) || self.deletes_key(key) {
            return Err(Error::DuplicateKey);
        }
        Ok(())
    }

    fn delete(&mut self, key: &[u8], range_end: &[u8]) {
        if range_end.is_empty() {
            let mut end = key.to_vec();
            end.push(0);
            self.insert(key.to_vec(), end);
        } else {
            // etcd takes an end of one zero byte literally here, so an unbounded delete conflicts with no put.
            self.insert(key.to_vec(), range_end.to_vec());
        }
    }

    /// Adds a range, joining it with those that it touches.
    fn insert(&mut self, mut start: Vec<u8>, mut end: Vec<u8>) {
        if end <= start {
            return;
        }
        while let Some((s, e)) =
            self.deletes.range::<[u8], _>((Unbounded, Included(&end[..]))).next_back()
            && *e >= start
        {
            let s = s.clone();
            let e = self.deletes.remove(&s).expect("it was just found");
            start = start.min(s);
            end = end.max(e);
        }
        self.deletes.insert(start, end);
    }

    fn deletes_key(&self, key: &[u8]) -> bool {
        let below = self.deletes.range::<[u8], _>((Unbounded, Included(key))).next_back();
        below.is_some_and(|(_, end)| key < &end[..])
    }
}

/// Whether a transaction has only ranges, and so needs no log entry.
pub fn is_read_only(request: &TxnRequest) -> bool {
    ops(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Whether a read-only transaction may be answered from this member's own state, however old.
///
/// Only a range can ask for that. So a transaction that only compares is linearizable, unlike in etcd.
pub fn is_serializable(request: &TxnRequest) -> bool {
    let is_local = |op: &RequestOp| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable);
    ops(request).next().is_some() && ops(request).all(is_local)
}

/// Replaces each negative revision of a transaction's ranges with 0, and returns whether there was one.
///
/// Both mean the newest revision. But etcd refuses a negative revision in a transaction as compacted, and
/// so must every member that finds one in the log.
pub fn clear_negative_revisions(request: &mut TxnRequest) -> bool {
    let mut has_changed = false;
    for op in request.success.iter_mut().chain(&mut request.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) if range.revision < 0 => {
                (range.revision, has_changed) = (0, true);
            }
            Some(Request::RequestTxn(nested)) => has_changed |= clear_negative_revisions(nested),
            _ => {}
        }
    }
    has_changed
}

fn ops(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}
