//! RangeStream: one range in several responses at one revision. A sorted range is one response, because the next
//! response continues after a key. Not here: which requests are refused (`txn::check_range_stream`), sending.

use std::io;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use etch_api::pb::etcdserverpb::RangeRequest;
use etch_api::range::KeyRange;
use etch_api::{Error, wire};

use super::holds::Hold;
use super::read::{Pinned, ReadError, resolve};
use super::reply::Body;
use super::select::{Item, Query, Selection, is_default_order, select};
use super::store::Store;
use super::value::KeyValue;
use super::{Paging, RangeReply, Revision};

/// The maximum number of keys in the first chunk.
const FIRST_CHUNK_KEYS: i64 = 10;

/// One response of a `RangeStream`.
#[derive(Debug)]
pub struct Chunk {
    /// The revision for the header, which only the last chunk has. It is the store's revision when
    /// the stream began.
    pub header_revision: Option<i64>,
    /// The `RangeResponse` without its header. All but the last chunk have only `kvs`.
    pub reply: RangeReply,
}

/// Produces the chunks of a `RangeStream`. Compactions beyond its revision wait until the last
/// chunk is read.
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
    hold: Option<Hold>,
}

/// The keys that were read for one chunk of a `RangeStream`, and where the stream continues.
struct Content {
    selection: Selection,
    body: Bytes,
    /// The first key of the next chunk, if there are more keys.
    next: Option<Bytes>,
    /// The number of remaining keys, if the request's limit is reached.
    rest: Option<i64>,
}

impl Store {
    /// Starts a RangeStream with chunks of about `target` bytes, the request size limit. Errors are reported with the
    /// first chunk.
    pub fn range_stream(self: &Arc<Self>, request: &RangeRequest, target: usize) -> RangeChunks {
        let total = if request.limit == 0 { i64::MAX } else { request.limit };
        let limit = if is_default_order(request) { FIRST_CHUNK_KEYS.min(total) } else { total };
        let request = RangeRequest { limit, ..request.clone() };
        RangeChunks {
            store: self.clone(),
            request,
            target,
            header: 0,
            sent: 0,
            total,
            done: false,
            hold: None,
        }
    }
}

impl RangeChunks {
    /// The next chunk; `None` after the last. After an error that [would block](ReadError::would_block), the same chunk
    /// comes next.
    pub fn next_chunk(&mut self, paging: Paging) -> Result<Option<Chunk>, ReadError> {
        if self.done {
            return Ok(None);
        }
        let chunk = self.read(paging).map(|content| self.advance(content));
        if !chunk.as_ref().is_err_and(ReadError::would_block) {
            self.store.stats().ranges.add(1);
            self.done = !matches!(chunk, Ok(Chunk { header_revision: None, .. }));
        }
        if self.done {
            self.release();
        }
        chunk.map(Some)
    }

    /// Whether a compaction waits for this stream.
    pub fn delays_compaction(&self) -> bool {
        self.hold.is_some() && self.request.revision < self.store.compact_revision()
    }

    /// Stops delaying compactions, for a slow client. A compaction beyond the stream's revision
    /// then ends the stream with an error.
    pub fn release(&mut self) {
        self.hold = None;
    }

    fn read(&mut self, paging: Paging) -> Result<Content, ReadError> {
        let store = &self.store;
        if self.header > 0 {
            let at = self.request.revision;
            let content = self.content(&store.view(paging.into()), at);
            return if store.holds.is_intact(at) {
                Ok(content.inspect_err(|error| store.report(error))?)
            } else {
                Err(Error::Compacted.into())
            };
        }
        let (content, at, hold) = store.read(paging.into(), |view| {
            let at = resolve(view, self.request.revision)?;
            Ok((self.content(view, at)?, at, store.holds.hold(|| at)))
        })?;
        (self.header, self.request.revision, self.hold) =
            (content.selection.revision, at, Some(hold));
        Ok(content)
    }

    fn content(&self, view: &Pinned<'_>, at: i64) -> io::Result<Content> {
        let request = &self.request;
        let from = |key: &Bytes| KeyRange::new(key.clone(), request.range_end.clone());
        let range = from(&request.key);
        let selection =
            select(view, Query { counts_all: false, ..Query::new(request, &range, at) })?;
        let mut body = BytesMut::with_capacity(selection.kvs_len + 16);
        selection.encode_kvs(view, &mut body)?;
        let last = selection.last.filter(|_| selection.more);
        let key_after = |last: Item| after(last.revision, &body[body.len() - last.size as usize..]);
        let next = last.map(key_after).transpose()?;
        let rest = match &next {
            // Sorting has visited all keys.
            Some(_) if !is_default_order(request) => {
                Some(selection.count as i64 - selection.kvs as i64)
            }
            Some(next) if self.sent + selection.kvs as i64 == self.total => {
                let count = RangeRequest { count_only: true, ..RangeRequest::default() };
                Some(select(view, Query::new(&count, &from(next), at))?.count as i64)
            }
            _ => None,
        };
        Ok(Content { selection, body: body.freeze(), next, rest })
    }

    /// Builds the response chunk from the keys that were read, and updates the start key and limit for the next chunk.
    fn advance(&mut self, Content { selection, body, next, rest }: Content) -> Chunk {
        self.sent += selection.kvs as i64;
        let kvs = (selection.kvs, body.len());
        // Only the last chunk has a count.
        let count = match (next, rest) {
            (None, _) if self.request.count_only => Some(selection.count as i64),
            (None, _) => Some(self.sent),
            (Some(_), Some(rest)) => {
                self.store.stats().ranges.add(1);
                Some(self.sent + rest)
            }
            (Some(next), None) => {
                let size = kvs.1 + message_rest(selection.revision, selection.count);
                let limit = adjust(self.request.limit, size, self.target);
                (self.request.key, self.request.limit) = (next, limit.min(self.total - self.sent));
                None
            }
        };
        let numbers = (self.header, count.unwrap_or(0), rest.is_some());
        let reply = RangeReply::new(numbers, self.request.revision, kvs, Body::Encoded(body));
        Chunk { header_revision: count.map(|_| self.header), reply }
    }
}

/// The key that comes right after that of an encoded `KeyValue`.
fn after(revision: Revision, encoded: &[u8]) -> io::Result<Bytes> {
    let kv = KeyValue::decode_row(revision, encoded)?;
    Ok([kv.key, &[0]].concat().into())
}

/// The bytes that etcd adds to a chunk's size besides the keys: a header with the revision, `more`
/// and `count`.
fn message_rest(revision: i64, count: u64) -> usize {
    2 + wire::field_varint_len(3, revision as u64) + 2 + wire::field_varint_len(4, count)
}

/// The next chunk's limit: doubled if the last chunk was below half of the target, halved if it was above twice the
/// target.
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
