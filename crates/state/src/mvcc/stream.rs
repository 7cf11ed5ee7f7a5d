//! RangeStream: one range in several responses at one revision. Not here: which requests it is refused for
//! (those with an order or filters, see `is_default_order` and `has_revision_filters`), sending.

use std::io;
use std::sync::Arc;

use bytes::BytesMut;
use etch_api::pb::etcdserverpb::RangeRequest;
use etch_api::range::KeyRange;
use etch_api::wire;

use super::read::{ReadError, View as _};
use super::reply::Body;
use super::select::{Query, select};
use super::store::Store;
use super::value::KeyValue;
use super::{Paging, RangeReply};

/// Keys of the first chunk.
const FIRST: i64 = 10;

/// One message's content.
#[derive(Debug)]
pub struct Chunk {
    /// The revision for the header, which only the last chunk has. It is the store's at the start.
    pub header_revision: Option<i64>,
    /// The `RangeResponse` without its header; all but the last chunk have keys alone.
    pub reply: RangeReply,
}

/// The chunks of a RangeStream. Between two of them nothing is held.
#[derive(Debug)]
pub struct RangeChunks {
    store: Arc<Store>,
    request: RangeRequest,
    target: usize,
    /// The store's revision when the first chunk was read; 0 before.
    header: i64,
    sent: i64,
    total: i64,
    done: bool,
}

impl Store {
    /// Starts a RangeStream whose chunks come near `target` bytes, which is the limit of requests. An error of the
    /// first chunk is the call's.
    pub fn range_stream(self: &Arc<Self>, request: &RangeRequest, target: usize) -> RangeChunks {
        let total = if request.limit == 0 { i64::MAX } else { request.limit };
        let request = RangeRequest { limit: FIRST.min(total), ..request.clone() };
        RangeChunks { store: self.clone(), request, target, header: 0, sent: 0, total, done: false }
    }
}

impl RangeChunks {
    /// The next chunk; `None` after the last. A compaction that overtakes the stream ends it with an error. After
    /// one that [would block](ReadError::would_block), the same chunk comes next.
    pub fn next_chunk(&mut self, paging: Paging) -> Result<Option<Chunk>, ReadError> {
        if self.done {
            return Ok(None);
        }
        let chunk = if self.request.count_only { self.count() } else { self.keys(paging) };
        if !chunk.as_ref().is_err_and(ReadError::would_block) {
            self.store.stats().ranges.add((!self.request.count_only).into());
            self.done |= chunk.is_err();
        }
        chunk.map(Some)
    }

    fn count(&mut self) -> Result<Chunk, ReadError> {
        self.done = true;
        let reply = self.store.range(&self.request)?;
        Ok(Chunk { header_revision: Some(reply.revision), reply })
    }

    fn keys(&mut self, paging: Paging) -> Result<Chunk, ReadError> {
        let store = self.store.clone();
        let request = &self.request;
        let range = KeyRange::new(request.key.clone(), request.range_end.clone());
        let (at, selection, next, mut body) =
            store.retry(request.revision, paging, |view, at| {
                let query = Query { counts_all: false, ..Query::new(request, &range, at) };
                let selection = select(view, query)?;
                let mut body = BytesMut::with_capacity(selection.kvs_len + 16);
                selection.encode_kvs(view, &mut body)?;
                // As in etcd, the stream goes on after the last key of the answer, whatever its order.
                let last = selection.last.filter(|_| selection.more);
                let next = last.map(|last| after(&view.value(last.revision)?)).transpose()?;
                Ok((at, selection, next, body))
            })?;
        if self.header == 0 {
            self.header = selection.revision;
            self.request.revision = at;
        }
        self.sent += selection.kvs as i64;
        let kvs = (selection.kvs, body.len());
        let mut chunk =
            |numbers| RangeReply::new(numbers, at, kvs, Body::Encoded(body.split().freeze()));
        let Some(next) = next else {
            self.done = true;
            let reply = chunk((self.header, self.sent, false));
            return Ok(Chunk { header_revision: Some(self.header), reply });
        };
        self.request.key = next.into();
        if self.sent == self.total {
            let rest = RangeRequest { limit: 0, count_only: true, ..self.request.clone() };
            let rest = store.range(&rest)?.count;
            self.done = true;
            let reply = chunk((self.header, self.sent + rest, true));
            return Ok(Chunk { header_revision: Some(self.header), reply });
        }
        let size = kvs.1 + message_rest(selection.revision, selection.count);
        let limit = adjust(self.request.limit, size, self.target);
        self.request.limit = limit.min(self.total - self.sent);
        Ok(Chunk { header_revision: None, reply: chunk((self.header, 0, false)) })
    }
}

/// The key that comes right after that of a stored version.
fn after(stored: &[u8]) -> io::Result<Vec<u8>> {
    let kv = KeyValue::decode(stored).ok_or(io::ErrorKind::InvalidData)?;
    Ok([kv.key, &[0]].concat())
}

/// What etcd counts beside the keys: a header with the revision, `more` and the count.
fn message_rest(revision: i64, count: u64) -> usize {
    2 + wire::field_varint_len(3, revision as u64) + 2 + wire::field_varint_len(4, count)
}

/// The next chunk's limit: doubled where the last was less than half of what was aimed at, halved where it was
/// more than twice that.
fn adjust(limit: i64, size: usize, target: usize) -> i64 {
    let limit = if size < target / 2 {
        limit.saturating_mul(2)
    } else if size > target * 2 {
        limit / 2
    } else {
        limit
    };
    limit.max(1)
}
