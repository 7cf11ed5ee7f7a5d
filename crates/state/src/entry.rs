//! A committed entry of the log, decoded as far as is needed to order the work.

use bytes::Bytes;
use etch_api::committed::{decode, decode_txn};
use etch_api::internal::{InternalEntry, RequestKind, decode_entry};
use etch_api::pb::etcdserverpb::{self as pb, request_op::Request};

use crate::auth::changes_auth;
use crate::txn::{needs_previous, reads_value};
use crate::{SharedState, old_request, work};

/// A decoded committed entry.
pub(crate) struct Entry {
    pub index: u64,
    pub term: u64,
    /// The entry's request, or `None` for the empty entry of a new leader.
    pub request: Option<InternalEntry>,
}

impl Entry {
    /// Decodes an entry. A failure means a corrupt log.
    pub fn read(index: u64, term: u64, data: &Bytes) -> Self {
        let current = || {
            decode_entry(data).unwrap_or_else(|e| {
                panic!("invariant I3: entry {index} is committed and no request: {e}")
            })
        };
        let request = (!data.is_empty()).then(|| old_request::read(data).unwrap_or_else(current));
        Self { index, term, request }
    }

    pub fn changes_auth(&self) -> bool {
        self.request.as_ref().and_then(|request| request.kind).is_some_and(changes_auth)
    }
}

/// Returns the ID of the request in an entry's data, as the database's stamp records it.
pub fn request_id(data: &Bytes) -> Option<u64> {
    let request = || old_request::read(data).or_else(|| decode_entry(data).ok());
    (!data.is_empty()).then(request).flatten().map(|request| request.id)
}

/// Returns an upper bound on the work to apply an entry now, including the stored values that it
/// reads. Returns `None` unless the entry is a lease grant or touches only single keys at the
/// newest revision.
pub fn point_request_work(state: &SharedState, data: &Bytes) -> Option<u64> {
    let of_key = |key: &[u8], end: &[u8], reads_value: bool| {
        let value = || if reads_value { work::VALUE + state.store().stored_size(key) } else { 0 };
        end.is_empty().then(|| work::CHANGE + value())
    };
    let of_request = |request: &Request| match request {
        Request::RequestPut(put) => {
            let is_checked = put.lease != 0 && state.auth().is_enabled();
            let checked = if is_checked { state.lessor().key_count(put.lease) as u64 } else { 0 };
            Some(of_key(&put.key, b"", needs_previous(put))? + checked * work::KEY)
        }
        Request::RequestRange(get) if get.revision <= 0 => of_key(&get.key, &get.range_end, true),
        Request::RequestDeleteRange(delete) => {
            of_key(&delete.key, &delete.range_end, delete.prev_kv)
        }
        Request::RequestRange(_) | Request::RequestTxn(_) => None,
    };
    let InternalEntry { kind, body, .. } = decode_entry(data).ok()?;
    match kind? {
        RequestKind::LeaseGrant => Some(work::CHANGE),
        RequestKind::Put => of_request(&Request::RequestPut(decode(&body).ok()?)),
        RequestKind::DeleteRange => of_request(&Request::RequestDeleteRange(decode(&body).ok()?)),
        RequestKind::Txn => {
            let txn = decode_txn(&body).ok()?;
            let compares = txn.compare.iter().map(|c| of_key(&c.key, &c.range_end, reads_value(c)));
            let ops = txn.success.iter().chain(&txn.failure);
            compares.chain(ops.map(|op| of_request(op.request.as_ref()?))).sum()
        }
        _ => None,
    }
}

/// The lease that an entry grants or revokes.
pub fn changed_lease(data: &Bytes) -> Option<i64> {
    let InternalEntry { kind, body, .. } = decode_entry(data).ok()?;
    match kind? {
        RequestKind::LeaseGrant => Some(decode::<pb::LeaseGrantRequest>(&body).ok()?.id),
        RequestKind::LeaseRevoke => Some(decode::<pb::LeaseRevokeRequest>(&body).ok()?.id),
        _ => None,
    }
}
