//! Requests on keys: put, delete, range and transaction as in etcd 3.7, with their checks and encoded
//! responses. Not here: storing keys (`mvcc`), permissions, the quota.
//!
//! A request is refused before it writes anything; once it writes it cannot fail. It depends on the store
//! alone, so that every member gives the same response.
//!
//! If a request's effect depends on a damaged version, apply stalls before the first write. If only
//! the response depends on it, the request is applied completely, and the caller gets a timeout
//! error, which means that the outcome is unknown.

mod check;
mod compare;
mod estimate;
mod execute;
mod inputs;
mod response;
#[cfg(test)]
mod tests;

use std::io;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use etch_api::range::KeyRange;
use etch_mutant::mutant;

use crate::mvcc::{
    IsCanceled, KeyValue, LeaseHook, Paging, Query, ReadError, Reading, Store, View, WriteBatch,
    resolve, select,
};

pub use check::{
    StreamRefusal, check_delete, check_put, check_range, check_range_stream, check_txn,
    clear_negative_revisions, is_read_only, is_serializable,
};
pub(crate) use compare::reads_value;
pub use estimate::{CHANGE_BYTES, Estimate, reads_several, stops_at_limit};
pub use inputs::Inputs;
use response::Response;

/// The stack size of threads that handle requests. It must suffice for the most deeply nested transaction that etcd may
/// have written to the log.
///
/// Go allows 10,000 nested messages, so up to 5,000 nested transactions if `--max-txn-ops` permits. Decoding does not
/// recurse (`etch_api::decode`), but checking, running and dropping do, and need 4 MiB. etcd 3.5 and 3.6 have only the
/// limit of that flag, so the rest is for their entries. Unused stack costs no memory.
pub const STACK: usize = 32 << 20;

/// A response without its header, which the server prepends: protobuf fields can be concatenated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The store's revision after the request.
    pub revision: i64,
    /// The encoded response without field 1.
    pub body: Bytes,
    /// Whether the request has changed keys, so that `revision` is the revision of its own changes.
    pub has_changed_keys: bool,
}

impl Reply {
    /// Creates a reply. If the request is a log entry, applying it sets `has_changed_keys`.
    pub fn new(revision: i64, body: Bytes) -> Self {
        Self { revision, body, has_changed_keys: false }
    }
}

/// Applies a put.
pub fn put(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &PutRequest,
) -> Result<Reply, Error> {
    batch.txn_begin();
    check_put_state(batch, leases, request)?;
    let response = write(batch, leases, request);
    finish(batch, response)
}

/// Applies a delete.
pub fn delete_range(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &DeleteRangeRequest,
) -> Result<Reply, Error> {
    batch.txn_begin();
    let response = delete(batch, leases, request);
    finish(batch, response)
}

/// Ends the open transaction, and encodes its response. If the response cannot be read, the request is applied all the
/// same, and the error tells clients that it may have had effect.
fn finish(batch: &mut WriteBatch<'_>, response: io::Result<Response>) -> Result<Reply, Error> {
    let revision = batch.txn_end();
    let body = response.and_then(|response| response.encode(batch)).map_err(|_| Error::Timeout)?;
    Ok(Reply::new(revision, body))
}

/// Applies a range that came through the log.
pub fn range(batch: &mut WriteBatch<'_>, request: &RangeRequest) -> Result<Reply, Error> {
    batch.txn_begin();
    batch.count_ranges(1);
    resolve(batch, request.revision)?;
    let response = read_range(batch, request);
    finish(batch, response)
}

/// Applies a transaction.
pub fn txn(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &TxnRequest,
) -> Result<Reply, Error> {
    execute::apply(batch, leases, request)
}

impl Store {
    /// Runs a read-only transaction at one revision, concurrently with the writer.
    pub fn read_txn(&self, request: &TxnRequest, paging: Paging) -> Result<Reply, ReadError> {
        execute::read(self, request, paging.into())
    }

    /// Runs a read-only transaction on a thread that may block. Fails once `is_canceled` returns
    /// true.
    pub fn read_txn_until(
        &self,
        request: &TxnRequest,
        is_canceled: IsCanceled<'_>,
    ) -> Result<Reply, ReadError> {
        execute::read(self, request, Reading::Blocking(is_canceled))
    }
}

/// Whether a put needs the version that it replaces.
pub(crate) fn needs_previous(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease || request.prev_kv
}

/// Checks that a put's lease exists, and that its key exists if `ignore_value` or `ignore_lease` is set. As in etcd,
/// the lookup of the previous version counts as a range in the metrics.
fn check_put_state(
    batch: &mut WriteBatch<'_>,
    leases: &dyn LeaseHook,
    request: &PutRequest,
) -> Result<(), Error> {
    let mut lacks_lease = request.lease != 0 && !leases.exists(request.lease);
    mutant!(PutOnEndedLease, lacks_lease = false);
    if lacks_lease {
        return Err(Error::LeaseNotFound);
    }
    if needs_previous(request) {
        batch.count_ranges(1);
    }
    let keeps = request.ignore_value || request.ignore_lease;
    if keeps {
        let at = batch.get(&request.key, i64::MAX).ok_or(Error::KeyNotFound)?.modified;
        let value = batch.value(at).map_err(|error| batch.stall(error))?;
        batch.kept.insert(at, value);
    }
    if batch.must_be_exact
        && let Some(version) = batch.get(&request.key, i64::MAX)
    {
        batch.store().unknown.check_numbers(&version).map_err(|error| batch.stall(error))?;
    }
    Ok(())
}

/// The version that a put replaces, if the request needs it.
fn previous(batch: &WriteBatch<'_>, request: &PutRequest) -> Option<io::Result<Bytes>> {
    if !needs_previous(request) {
        return None;
    }
    let version = batch.get(&request.key, i64::MAX)?;
    Some(batch.value(version.modified))
}

/// Writes a put, also if its response cannot be read.
fn write(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &PutRequest,
) -> io::Result<Response> {
    let previous = previous(batch, request).transpose();
    // With `ignore_value` or `ignore_lease`, the check has already read the previous version.
    let old = match &previous {
        Ok(Some(kv)) => KeyValue::decode(kv).expect("a stored KeyValue can be read"),
        _ => KeyValue::default(),
    };
    let value = if request.ignore_value { old.value } else { &request.value[..] };
    let lease = if request.ignore_lease { old.lease } else { request.lease };
    mutant!(Canary, return Ok(Response::Put(previous?.filter(|_| request.prev_kv))));
    batch.put(leases, &request.key, value, lease);
    Ok(Response::Put(previous?.filter(|_| request.prev_kv)))
}

/// Deletes a range, also if its response cannot be read.
fn delete(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &DeleteRangeRequest,
) -> io::Result<Response> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let previous = request.prev_kv.then(|| {
        batch.count_ranges(1);
        let all = RangeRequest::default();
        select(batch, Query::new(&all, &range, batch.read_revision())).map(Box::new)
    });
    let deleted = batch.delete_range(leases, &range);
    Ok(Response::Delete(deleted, previous.transpose()?))
}

/// Selects the versions for the response to a range.
fn read_range(view: &impl View, request: &RangeRequest) -> io::Result<Response> {
    let at = if request.revision <= 0 { view.revision() } else { request.revision };
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    Ok(Response::Range(Box::new(select(view, Query::new(request, &range, at))?)))
}
