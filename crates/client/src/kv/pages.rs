//! Reads a range with paginated `Range` calls, for servers without `RangeStream`.
//!
//! A `Range` call limits the number of keys, but not their size, and etcd counts all keys of the
//! requested range for every call. Two rules keep the cost of a long read in bounds:
//!
//! - **Memory.** The number of keys in a page follows the size of the previous page. If the values
//!   suddenly grow, the client refuses the oversized response and asks for fewer keys.
//! - **Time.** While many keys remain, each page narrows the requested range to a longer prefix of
//!   the last key. The server then counts the keys with that prefix instead of all remaining keys.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use etch_api::Code;
use etch_api::pb::etcdserverpb as pb;
use etch_api::range::prefix_end;
use pb::range_request::{SortOrder, SortTarget};
use prost::Message as _;

use super::{BoxStream, Kv};
use crate::call::CallOptions;
use crate::error::{Error, Result};

/// The number of keys in the first page, whose values may have any size.
const FIRST_PAGE_KEYS: i64 = 8;
/// The factor by which the number of keys may grow from one page to the next.
const PAGE_GROWTH: i64 = 4;
/// The size in bytes that the response to one `Range` call should have.
const PAGE_BYTES: usize = 4 << 20;
/// The size in bytes above which the client refuses a response with several keys, and asks again
/// for fewer keys.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The number of remaining keys above which the requested range is narrowed. etcd counts this many
/// keys in about the time that it needs to read a page.
const COUNTED_KEYS_MAX: i64 = 16_000;
/// The `range_end` of a range that includes all keys from its start.
const NO_END: &[u8] = b"\0";

/// Reads a range in pages of at most `max_keys` keys, all at the revision of the first page.
pub(super) fn pages(
    kv: Arc<dyn Kv>,
    options: CallOptions,
    request: pb::RangeRequest,
    max_keys: i64,
) -> BoxStream<Result<pb::RangeResponse>> {
    let by_key = request.sort_target == SortTarget::Key as i32;
    let is_ascending = request.sort_order != SortOrder::Descend as i32;
    // Only a range in ascending key order can be paginated. Any other read is sent as one request.
    if !by_key || !is_ascending || request.count_only || request.range_end.is_empty() {
        return Box::pin(futures_util::stream::once(
            async move { kv.range(options, request).await },
        ));
    }
    let pager = Pager {
        kv,
        options,
        max_keys,
        page_keys: FIRST_PAGE_KEYS.min(max_keys),
        wanted: (request.limit > 0).then_some(request.limit),
        count: None,
        narrowed_ends: Vec::new(),
        request,
    };
    Box::pin(futures_util::stream::unfold(Some(pager), |pager| async {
        let mut pager = pager?;
        let page = pager.next().await;
        let has_next = page.as_ref().is_ok_and(|page| page.more) && pager.wanted != Some(0);
        Some((page, has_next.then_some(pager)))
    }))
}

struct Pager {
    kv: Arc<dyn Kv>,
    options: CallOptions,
    /// The part of the range that has not been read yet.
    request: pb::RangeRequest,
    max_keys: i64,
    /// The number of keys to request for the next page.
    page_keys: i64,
    /// How many keys the caller still wants, if the request has a limit.
    wanted: Option<i64>,
    /// The number of keys in the whole range, as reported with the first page.
    count: Option<i64>,
    /// The `range_end` of each sub-range to which the read has been narrowed, widest first.
    /// Narrowing makes the server count fewer keys for each page. The next page is read from the
    /// last, narrowest sub-range.
    narrowed_ends: Vec<Bytes>,
}

impl Pager {
    /// Reads the next page. Its fields `more` and `count` refer to the whole range. A page is empty
    /// if a narrowed range has no keys left.
    async fn next(&mut self) -> Result<pb::RangeResponse> {
        // Only a request for the whole remaining range tells whether keys follow the caller's limit.
        if self.wanted.is_some_and(|wanted| wanted <= self.page_keys) {
            self.narrowed_ends.clear();
        }
        let mut page = self.read().await?;
        if self.request.revision <= 0 {
            self.request.revision = page.header.as_ref().map_or(0, |header| header.revision);
        }
        self.resize(&page);
        page.more = self.advance(&page);
        page.count = *self.count.get_or_insert(page.count);
        self.wanted = self.wanted.map(|wanted| (wanted - page.kvs.len() as i64).max(0));
        Ok(page)
    }

    /// Sends the request for the next page, and repeats it with fewer keys if the response is too
    /// large.
    async fn read(&mut self) -> Result<pb::RangeResponse> {
        loop {
            let limit = self.wanted.map_or(self.page_keys, |wanted| wanted.min(self.page_keys));
            let range_end = self.end().clone();
            let request = pb::RangeRequest { limit, range_end, ..self.request.clone() };
            let max_response_bytes = (limit > 1).then_some(PAGE_BYTES_MAX);
            let options = CallOptions { max_response_bytes, ..self.options.clone() };
            match self.kv.range(options, request).await {
                Err(error) if limit > 1 && is_too_large(&error) => {
                    self.page_keys = if limit > FIRST_PAGE_KEYS { FIRST_PAGE_KEYS } else { 1 };
                }
                result => return result,
            }
        }
    }

    /// Chooses the number of keys for the page that follows `page`.
    fn resize(&mut self, page: &pb::RangeResponse) {
        let Some(key_bytes) = page.encoded_len().checked_div(page.kvs.len()) else { return };
        let fitting = (PAGE_BYTES / key_bytes.max(1)).max(1) as i64;
        self.page_keys = fitting.min(self.page_keys * PAGE_GROWTH).min(self.max_keys);
    }

    /// Moves the start of the range past `page`. Returns whether keys may remain.
    fn advance(&mut self, page: &pb::RangeResponse) -> bool {
        if !page.more {
            let Some(end) = self.narrowed_ends.pop() else { return false };
            self.request.key = end;
        } else if let Some(last) = page.kvs.last() {
            self.request.key = after(&last.key);
            if page.count > COUNTED_KEYS_MAX {
                self.narrowed_ends.extend(narrower_end(&last.key, self.end()));
            }
        }
        true
    }

    /// The end of the range from which the next page is read.
    fn end(&self) -> &Bytes {
        self.narrowed_ends.last().unwrap_or(&self.request.range_end)
    }
}

/// Finds the shortest prefix of `key` whose key range ends before `end`, and returns the
/// `range_end` of that prefix.
fn narrower_end(key: &[u8], end: &[u8]) -> Option<Bytes> {
    let mut ends = (1..=key.len()).map(|length| prefix_end(&key[..length]));
    ends.find(|candidate| candidate != NO_END && (end == NO_END || &candidate[..] < end))
}

/// Whether the client has refused a response because of its size. etcd uses the same code only for
/// errors that have one of its own texts.
fn is_too_large(error: &Error) -> bool {
    matches!(error, Error::Refused(_)) && error.code() == Code::OutOfRange && error.etcd().is_none()
}

/// The smallest key after this one.
fn after(key: &Bytes) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use etch_api::pb::mvccpb::KeyValue;
    use futures_util::StreamExt as _;

    use super::*;
    use crate::kv::{BoxFuture, RangeStream};

    /// A mock `Kv` that holds sorted keys without values. Like etcd, it counts the whole requested
    /// range for each call.
    struct Counting {
        keys: Vec<Bytes>,
        counted: AtomicUsize,
    }

    macro_rules! unused {
        ($($name:ident $request:ident $response:ident;)*) => {
            $(fn $name(&self, _: CallOptions, _: pb::$request) -> BoxFuture<Result<pb::$response>> {
                unreachable!()
            })*
        };
    }

    impl Kv for Counting {
        fn range(
            &self,
            _: CallOptions,
            request: pb::RangeRequest,
        ) -> BoxFuture<Result<pb::RangeResponse>> {
            let rest = &self.keys[self.keys.partition_point(|key| *key < request.key)..];
            let count =
                rest.partition_point(|key| request.range_end == NO_END || *key < request.range_end);
            self.counted.fetch_add(count, Ordering::Relaxed);
            let keys = rest[..count].iter().take(request.limit as usize);
            let kvs: Vec<_> =
                keys.map(|key| KeyValue { key: key.clone(), ..KeyValue::default() }).collect();
            let more = kvs.len() < count;
            let page = pb::RangeResponse { kvs, more, count: count as i64, ..Default::default() };
            Box::pin(std::future::ready(Ok(page)))
        }

        fn range_stream(&self, _: CallOptions, _: pb::RangeRequest) -> RangeStream {
            unreachable!()
        }

        unused! {
            put PutRequest PutResponse;
            delete_range DeleteRangeRequest DeleteRangeResponse;
            txn TxnRequest TxnResponse;
            compact CompactionRequest CompactionResponse;
        }
    }

    /// Reads up to `limit` of `keys` and checks the result. Returns how often each key was counted.
    async fn read(keys: impl Iterator<Item = Vec<u8>>, limit: usize) -> usize {
        let mut keys: Vec<Bytes> = keys.map(Bytes::from).collect();
        keys.sort();
        let kv = Arc::new(Counting { keys, counted: AtomicUsize::new(0) });
        let key = Bytes::from_static(NO_END);
        let range_end = key.clone();
        let request =
            pb::RangeRequest { key, range_end, limit: limit as i64, ..Default::default() };
        let all = pages(kv.clone(), CallOptions::default(), request, 200);
        let all: Vec<_> = all.map(|page| page.expect("a page")).collect().await;
        let total = kv.keys.len();
        let wanted = if limit == 0 { total } else { limit.min(total) };
        assert!(all.iter().flat_map(|page| &page.kvs).map(|kv| &kv.key).eq(&kv.keys[..wanted]));
        let last = all.last().expect("a page");
        assert_eq!((last.more, last.count), (wanted < total, total as i64));
        kv.counted.load(Ordering::Relaxed) / total
    }

    #[tokio::test]
    async fn the_server_does_not_count_the_whole_range_for_each_page() {
        // The server counts all keys of the requested range for each page. If the client did not narrow
        // the range to a prefix, these 1,000 pages of 200 keys would count each key 500 times on average.
        let numbered = (0..200_000).map(|n| format!("shop/orders/{n:08}").into_bytes());
        assert!(read(numbered, 0).await < 60);
        let scattered = (0..200_000u32).map(|n| n.wrapping_mul(2_654_435_761).to_be_bytes().into());
        assert!(read(scattered, 0).await < 150);
    }

    #[tokio::test]
    async fn narrowed_ranges_keep_all_keys_and_the_limit() {
        // Many keys are prefixes of others, or have bytes at which a prefix cannot be incremented.
        let keys = || {
            (1..40_000u32).map(|n| {
                let bits = (0..=n.ilog2()).rev();
                bits.map(|bit| if n >> bit & 1 == 1 { 0xff } else { 0 }).collect()
            })
        };
        for limit in [0, 1, 20_000, 39_999, 50_000] {
            read(keys(), limit).await;
        }
    }
}
