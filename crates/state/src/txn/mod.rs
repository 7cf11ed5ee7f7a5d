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
#[cfg(test)]
mod tests;

use std::io;

use bytes::{Bytes, BytesMut};
use etch_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use etch_api::range::KeyRange;
use etch_api::{Error, wire};
use etch_mutant::mutant;

use crate::mvcc::{
    IsCanceled, KeyValue, LeaseHook, Paging, Query, ReadError, Reading, Store, View, WriteBatch,
    resolve, select,
};

pub use check::{
    StreamRefusal, check_delete, check_put, check_range, check_range_stream, check_txn,
    is_read_only, is_serializable,
};
pub(crate) use compare::reads_value;
pub use estimate::{CHANGE_BYTES, Estimate, reads_several, stops_at_limit};
pub use inputs::Inputs;

/// The stack size of threads that handle requests. It must suffice for the most deeply nested transaction that etcd may
/// have written to the log.
///
/// Go allows 10,000 nested messages, so up to 5,000 nested transactions if `--max-txn-ops` permits. Decoding does not
/// recurse (`etch_api::decode`), but checking, running and dropping do, and need 4 MiB. Unused stack costs no memory.
pub const STACK: usize = 32 << 20;

/// A response without its header, which the server prepends: protobuf fields can be concatenated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reply {
    /// The store's revision after the request.
    pub revision: i64,
    /// The encoded response without field 1.
    pub body: Bytes,
}

/// Applies a put.
pub fn put(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &PutRequest,
) -> Result<Reply, Error> {
    batch.txn_begin();
    check_put_state(batch, leases, request)?;
    let previous = write(batch, leases, request);
    let revision = batch.txn_end();
    let previous = previous.map_err(no_response)?;
    let mut body = BytesMut::new();
    put_response(request, previous.as_ref(), &mut body);
    Ok(Reply { revision, body: body.freeze() })
}

/// Applies a delete.
pub fn delete_range(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &DeleteRangeRequest,
) -> Result<Reply, Error> {
    batch.txn_begin();
    let mut body = BytesMut::new();
    let responded = delete(batch, leases, request, &mut body);
    let revision = batch.txn_end();
    responded.map(|()| Reply { revision, body: body.freeze() }).map_err(no_response)
}

/// The error for a request that is applied, and whose response cannot be read. Clients know that it may have had effect.
fn no_response(_: io::Error) -> Error {
    Error::Timeout
}

/// Applies a range that came through the log.
pub fn range(batch: &mut WriteBatch<'_>, request: &RangeRequest) -> Result<Reply, Error> {
    batch.stats().ranges.add(1);
    resolve(batch, request.revision)?;
    let mut body = BytesMut::new();
    range_response(batch, request, &mut body).map_err(no_response)?;
    Ok(Reply { revision: batch.revision(), body: body.freeze() })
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
        batch.kept.push((at, value));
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

/// Writes a put, and returns the version that it replaces if the request needs that.
fn write(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &PutRequest,
) -> io::Result<Option<Bytes>> {
    let previous = previous(batch, request).transpose();
    // With `ignore_value` or `ignore_lease`, the check has already read the previous version.
    let old = match &previous {
        Ok(Some(kv)) => KeyValue::decode(kv).expect("a stored KeyValue can be read"),
        _ => KeyValue::default(),
    };
    let value = if request.ignore_value { old.value } else { &request.value[..] };
    let lease = if request.ignore_lease { old.lease } else { request.lease };
    mutant!(Canary, return previous);
    batch.put(leases, &request.key, value, lease);
    previous
}

fn put_response(request: &PutRequest, previous: Option<&Bytes>, out: &mut BytesMut) {
    if let (true, Some(kv)) = (request.prev_kv, previous) {
        wire::field_bytes(2, kv, out);
    }
}

/// Deletes, and appends the response without its header.
fn delete(
    batch: &mut WriteBatch<'_>,
    leases: &mut dyn LeaseHook,
    request: &DeleteRangeRequest,
    out: &mut BytesMut,
) -> io::Result<()> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let previous = request.prev_kv.then(|| {
        batch.count_ranges(1);
        let all = RangeRequest::default();
        select(batch, Query::new(&all, &range, batch.read_revision()))
    });
    let deleted = batch.delete_range(leases, &range);
    wire::field_varint(2, deleted, out);
    if let Some(previous) = previous.transpose()? {
        out.reserve(previous.kvs_len);
        for item in previous.items.iter().flatten() {
            wire::field_bytes(3, &batch.value(item.revision)?, out);
        }
    }
    Ok(())
}

/// Appends the response to a range without its header.
fn range_response(view: &impl View, request: &RangeRequest, out: &mut BytesMut) -> io::Result<()> {
    let at = if request.revision <= 0 { view.revision() } else { request.revision };
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    let selection = select(view, Query::new(request, &range, at))?;
    out.reserve(selection.kvs_len + 16);
    selection.encode_kvs(view, out)?;
    wire::field_varint(3, u64::from(selection.more), out);
    wire::field_varint(4, selection.count, out);
    Ok(())
}
