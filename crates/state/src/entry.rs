//! A committed entry of the log, decoded as far as is needed to order the work.

use bytes::Bytes;
use etch_api::decode::{decode, decode_txn};
use etch_api::internal::{InternalEntry, RequestKind, decode_entry};
use etch_api::pb::etcdserverpb::{self as pb, request_op::Request};
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::auth::changes_auth;
use crate::txn::{needs_previous, reads_value};
use crate::{SharedState, old_request, work};

/// Protobuf field numbers: `PUT_KEY` is `PutRequest.key`, `TXN_COMPARE` is `TxnRequest.compare`, and `COMPARE_KEY` is
/// `Compare.key`.
const PUT_KEY: u32 = 1;
const TXN_COMPARE: u32 = 1;
const COMPARE_KEY: u32 = 3;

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

    /// Returns the key of a put, or the first key that a transaction compares and usually also
    /// writes. This is only a prefetch hint: the key is found only if the protobuf fields are in
    /// order, and the rest of the request is not parsed.
    pub fn likely_key(&self) -> Option<&[u8]> {
        let request = self.request.as_ref()?;
        match request.kind? {
            RequestKind::Put => first_bytes(&request.body, PUT_KEY),
            RequestKind::Txn => first_bytes(first_bytes(&request.body, TXN_COMPARE)?, COMPARE_KEY),
            _ => None,
        }
    }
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

/// Skips a message's leading varint fields, and returns the next field if it is a bytes field with
/// this number.
fn first_bytes(mut message: &[u8], number: u32) -> Option<&[u8]> {
    loop {
        let field = decode_key(&mut message).ok()?;
        let value = decode_varint(&mut message).ok()?;
        if field == (number, WireType::LengthDelimited) {
            return message.get(..usize::try_from(value).ok()?);
        }
        if field.1 != WireType::Varint {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use etch_api::internal::{Header, encode_entry_from};
    use etch_api::pb::etcdserverpb::{Compare, PutRequest, TxnRequest};
    use prost::Message as _;

    use super::*;

    #[test]
    fn puts_and_conditional_updates_hint_at_their_key() {
        let hint = |kind, body: &[u8]| {
            let data = encode_entry_from(&Header::default(), kind, body);
            Entry::read(1, 1, &data).likely_key().map(<[u8]>::to_vec)
        };
        let key = vec![b'k'; 200];
        let put = PutRequest { key: key.clone().into(), value: "v".into(), ..Default::default() };
        let body = put.encode_to_vec();
        assert_eq!(hint(RequestKind::Put, &body).as_ref(), Some(&key));
        let compare = Compare { result: 1, target: 2, key: put.key, ..Default::default() };
        let txn = TxnRequest { compare: vec![compare], ..Default::default() };
        assert_eq!(hint(RequestKind::Txn, &txn.encode_to_vec()), Some(key));
        assert_eq!(hint(RequestKind::Txn, b""), None);
        assert_eq!(hint(RequestKind::DeleteRange, &body), None);
        assert_eq!(hint(RequestKind::Put, b"\x12\x03\x0a\x01k"), None, "it lies in the value");
        assert_eq!(hint(RequestKind::Put, &body[..100]), None, "the key is cut off");
    }
}
