//! The responses of transactions and of their operations. An operation only selects its versions, whose lengths the
//! index has. The whole response is then encoded once, so that each value is copied once at any depth of nesting.

use std::io;

use bytes::{Bytes, BytesMut};
use etch_api::wire;

use crate::mvcc::{Selection, View};

/// The protobuf field number of the header in each response.
const HEADER: u32 = 1;
/// The protobuf field number of `ResponseHeader.revision`.
const REVISION: u32 = 3;
/// The protobuf field number of `TxnResponse.responses`.
const RESPONSES: u32 = 3;

/// A response without its header, before it is encoded.
pub(super) enum Response {
    /// The response to a range.
    Range(Box<Selection>),
    /// The response to a put, with the encoded `prev_kv`.
    Put(Option<Bytes>),
    /// The response to a delete, with the number of deleted keys and the `prev_kvs`.
    Delete(u64, Option<Box<Selection>>),
    /// The response to a transaction.
    Txn(TxnResponse),
}

/// The response to a transaction.
pub(super) struct TxnResponse {
    succeeded: bool,
    /// The response to each operation, with the revision for its header. `None` for an empty operation.
    ops: Vec<Option<(i64, Response)>>,
    /// The encoded length.
    len: usize,
}

impl TxnResponse {
    pub fn new(succeeded: bool, ops: Vec<Option<(i64, Response)>>) -> Self {
        let op_len = |op: &Option<(i64, Response)>| {
            let len = op.as_ref().map_or(0, |(revision, response)| response.op_len(*revision));
            wire::field_bytes_len(RESPONSES, len)
        };
        let len = wire::field_varint_len(2, succeeded.into());
        Self { succeeded, len: len + ops.iter().map(op_len).sum::<usize>(), ops }
    }

    fn append(&self, view: &impl View, out: &mut BytesMut) -> io::Result<()> {
        wire::field_varint(2, self.succeeded.into(), out);
        for op in &self.ops {
            let Some((revision, response)) = op else {
                wire::field_head(RESPONSES, 0, out);
                continue;
            };
            wire::field_head(RESPONSES, response.op_len(*revision), out);
            wire::field_head(response.tag(), response.len_with_header(*revision), out);
            wire::field_head(HEADER, wire::field_varint_len(REVISION, *revision as u64), out);
            wire::field_varint(REVISION, *revision as u64, out);
            response.append(view, out)?;
        }
        Ok(())
    }
}

impl Response {
    /// Reads the selected versions, and encodes the response into one buffer.
    pub fn encode(&self, view: &impl View) -> io::Result<Bytes> {
        let mut out = BytesMut::with_capacity(self.len());
        self.append(view, &mut out)?;
        debug_assert_eq!(out.len(), self.len(), "a response has another length than announced");
        Ok(out.freeze())
    }

    fn len(&self) -> usize {
        match self {
            Self::Range(found) => {
                found.kvs_len
                    + wire::field_varint_len(3, found.more.into())
                    + wire::field_varint_len(4, found.count)
            }
            Self::Put(previous) => {
                previous.as_ref().map_or(0, |kv| wire::field_bytes_len(2, kv.len()))
            }
            // The tags of `prev_kvs` and `kvs` have the same length.
            Self::Delete(deleted, previous) => {
                wire::field_varint_len(2, *deleted) + previous.as_ref().map_or(0, |all| all.kvs_len)
            }
            Self::Txn(txn) => txn.len,
        }
    }

    fn len_with_header(&self, revision: i64) -> usize {
        let header = wire::field_varint_len(REVISION, revision as u64);
        wire::field_bytes_len(HEADER, header) + self.len()
    }

    /// The length of the `ResponseOp` that has this response.
    fn op_len(&self, revision: i64) -> usize {
        wire::field_bytes_len(self.tag(), self.len_with_header(revision))
    }

    /// The protobuf field number of this response in `ResponseOp`.
    fn tag(&self) -> u32 {
        match self {
            Self::Range(_) => 1,
            Self::Put(_) => 2,
            Self::Delete(..) => 3,
            Self::Txn(_) => 4,
        }
    }

    fn append(&self, view: &impl View, out: &mut BytesMut) -> io::Result<()> {
        match self {
            Self::Range(found) => {
                found.encode_kvs(view, out)?;
                wire::field_varint(3, found.more.into(), out);
                wire::field_varint(4, found.count, out);
            }
            Self::Put(None) => {}
            Self::Put(Some(previous)) => wire::field_bytes(2, previous, out),
            Self::Delete(deleted, previous) => {
                wire::field_varint(2, *deleted, out);
                for item in previous.iter().flat_map(|all| &all.items).flatten() {
                    wire::field_bytes(3, &item.read(view)?, out);
                }
            }
            Self::Txn(txn) => txn.append(view, out)?,
        }
        Ok(())
    }
}
