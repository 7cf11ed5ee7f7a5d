//! A cache for the responses to serializable reads. The cache key is the request together with the
//! client's token, so that no client gets a response that was read with another user's permissions.
//! Linearizable reads always go to the cluster.
//!
//! A response is cached when it is requested for the second time, and is served for 1 s. Writes
//! through this proxy remove the entry immediately. The cache puts no load on the cluster, so it
//! does not learn of other writes.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::{KeyRange, Method};
use etch_os::metrics::Counter;
use prost::Message as _;

use super::Shared;
use super::watch::Caller;

/// The maximum number of cache entries. A full cache accepts no new entry until others have
/// expired.
const ENTRIES: usize = 2048;
/// The maximum total size of the cached responses, in bytes.
const BYTES: usize = 64 << 20;
/// The size in bytes of the largest response that is cached.
pub(super) const ANSWER_MAX: usize = 1 << 20;
/// The size in bytes of the largest request whose response is cached.
const REQUEST_MAX: usize = 4 << 10;
/// How long a cached response is served. This bounds how late a client sees a write that bypasses
/// the proxy, or the loss of a permission.
const TTL: Duration = Duration::from_secs(1);
/// The maximum number of requests that are remembered as seen once. A response is cached only when
/// its request is seen for the second time.
const CANDIDATES_MAX: usize = 4096;

/// The key of a cache entry: the client's auth token, if any, and the encoded range request.
pub(super) type Key = (Option<Bytes>, Bytes);

struct Entry {
    key: Key,
    range: KeyRange,
    answer: Bytes,
    read_at: Instant,
}

#[derive(Default)]
struct Entries {
    all: HashMap<u64, Entry>,
    by_request: HashMap<Key, u64>,
    /// Indexes for invalidation: the entries for a single key, and the entries for a key range.
    singles: BTreeSet<(Bytes, u64)>,
    ranges: BTreeMap<u64, KeyRange>,
    bytes: usize,
    last_id: u64,
    once: HashSet<u64>,
}

/// The cache of responses to serializable reads, shared by all threads of the proxy.
#[derive(Default)]
pub(super) struct Cache {
    entries: Mutex<Entries>,
    /// The number of entries, which lets writes skip the lock if the cache is empty. A write stores
    /// `written` and then reads `len`. An insertion does the reverse, so at least one of them sees
    /// the other. This needs the total order of `SeqCst`, which loom does not model.
    len: AtomicUsize,
    written: AtomicI64,
    pub(super) hits: Counter,
    pub(super) misses: Counter,
}

/// Returns the revision in the header of an encoded response, or 0 if the response does not begin
/// with a header.
pub(super) fn revision(answer: &[u8]) -> i64 {
    let [0x0a, rest @ ..] = answer else { return 0 };
    pb::ResponseHeader::decode_length_delimited(rest).map_or(0, |header| header.revision)
}

/// Returns `false` if the encoded range request is too large to cache, or is certainly not
/// serializable. This cheap check rules out nearly all linearizable reads without decoding them.
fn may_be_cached(request: &[u8]) -> bool {
    const SERIALIZABLE: [u8; 2] = [0x38, 1];
    request.len() <= REQUEST_MAX && request.windows(2).any(|field| field == SERIALIZABLE)
}

/// Returns the key range that was read if the response may be cached. `original` is the client's range
/// request, and `request` is the same with the namespace prefix.
pub(super) fn cacheable(original: &[u8], request: &[u8]) -> Option<KeyRange> {
    if !may_be_cached(original) {
        return None;
    }
    let range = pb::RangeRequest::decode(request).ok()?;
    (range.serializable && range.revision == 0).then(|| KeyRange::new(range.key, range.range_end))
}

impl Entries {
    fn is_second(&mut self, key: &Key) -> bool {
        let hash = self.once.hasher().hash_one(key);
        if self.once.len() >= CANDIDATES_MAX {
            self.once.clear();
        }
        self.once.remove(&hash) || !self.once.insert(hash)
    }

    fn insert(&mut self, id: u64, entry: Entry) {
        self.bytes += entry.answer.len();
        self.by_request.insert(entry.key.clone(), id);
        match &entry.range {
            KeyRange::Single(key) => drop(self.singles.insert((key.clone(), id))),
            range => drop(self.ranges.insert(id, range.clone())),
        }
        self.all.insert(id, entry);
    }

    fn remove(&mut self, id: u64) {
        let Some(entry) = self.all.remove(&id) else { return };
        self.bytes -= entry.answer.len();
        self.by_request.remove(&entry.key);
        self.ranges.remove(&id);
        if let KeyRange::Single(key) = entry.range {
            self.singles.remove(&(key, id));
        }
    }

    fn remove_expired(&mut self) {
        let expired = self.all.iter().filter(|(_, entry)| entry.read_at.elapsed() >= TTL);
        expired.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
    }

    fn invalidate(&mut self, written: &KeyRange) {
        let singles = self.singles.range((Bytes::copy_from_slice(written.start()), 0)..);
        let singles = singles.take_while(|(key, _)| written.contains(key)).map(|(_, id)| *id);
        let meets =
            |range: &KeyRange| range.contains(written.start()) || written.contains(range.start());
        let ranges = self.ranges.iter().filter(|(_, range)| meets(range)).map(|(id, _)| *id);
        singles.chain(ranges).collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
    }
}

impl Cache {
    fn with<T>(&self, act: impl FnOnce(&mut Entries) -> T) -> T {
        let mut entries = self.entries.lock().expect("the cache has not panicked");
        let result = act(&mut entries);
        self.len.store(entries.all.len(), SeqCst);
        result
    }

    pub(super) fn len(&self) -> usize {
        self.len.load(SeqCst)
    }

    /// The revision of the last write through this proxy.
    pub(super) fn written(&self) -> i64 {
        self.written.load(SeqCst)
    }

    /// Resets the revision of the last write, because the next member may belong to a cluster that
    /// was restored to a lower revision.
    pub(super) fn forget_written(&self) {
        self.written.store(0, SeqCst);
    }

    pub(super) fn get(&self, caller: &Caller, request: &Bytes) -> Option<Bytes> {
        if self.len() == 0 || !may_be_cached(request) {
            return None;
        }
        let key = &(caller.token.clone(), request.clone());
        let answer = self.with(|entries| {
            let entry = &entries.all[entries.by_request.get(key)?];
            (entry.read_at.elapsed() < TTL).then(|| entry.answer.clone())
        });
        answer.inspect(|_| self.hits.inc())
    }

    /// Counts a cache miss, and caches the response to a read of `range` if it qualifies.
    pub(super) fn put(&self, key: Key, range: KeyRange, answer: &[u8]) {
        self.misses.inc();
        let at = revision(answer);
        self.with(|entries| {
            self.len.fetch_add(1, SeqCst);
            let fits = answer.len() <= ANSWER_MAX && entries.bytes + answer.len() <= BYTES;
            if !fits || at < self.written.load(SeqCst).max(1) {
                return;
            }
            // Copy the bytes, so that the cache does not keep the connections' read buffers alive.
            let copy = Bytes::copy_from_slice;
            if let Some(entry) = entries.by_request.get(&key).and_then(|id| entries.all.get_mut(id))
            {
                if at >= revision(&entry.answer) {
                    entries.bytes = entries.bytes - entry.answer.len() + answer.len();
                    entry.answer = copy(answer);
                    entry.read_at = Instant::now();
                }
            } else if entries.all.len() < ENTRIES && entries.is_second(&key) {
                entries.last_id += 1;
                let key = (key.0, copy(&key.1));
                let entry = Entry { key, range, answer: copy(answer), read_at: Instant::now() };
                entries.insert(entries.last_id, entry);
            }
        });
    }

    /// Invalidates entries after a call through this proxy, so that its client reads what it has written.
    pub(super) fn wrote(&self, method: Method, request: &Bytes, revision: i64) {
        self.written.fetch_max(revision, SeqCst);
        if self.len() == 0 {
            return;
        }
        let request = request.clone();
        let mut written = Vec::new();
        let mut operations = Vec::from_iter(match method {
            Method::Put => pb::PutRequest::decode(request).map(Request::RequestPut).ok(),
            Method::DeleteRange => {
                pb::DeleteRangeRequest::decode(request).map(Request::RequestDeleteRange).ok()
            }
            Method::Txn => pb::TxnRequest::decode(request).map(Request::RequestTxn).ok(),
            _ if writes_unseen(method) => None,
            _ => return,
        });
        written.extend(operations.is_empty().then_some(KeyRange::All));
        while let Some(operation) = operations.pop() {
            match operation {
                Request::RequestPut(put) => written.push(KeyRange::Single(put.key)),
                Request::RequestDeleteRange(delete) => {
                    written.push(KeyRange::new(delete.key, delete.range_end))
                }
                Request::RequestTxn(txn) => operations
                    .extend(txn.success.into_iter().chain(txn.failure).filter_map(|op| op.request)),
                Request::RequestRange(_) => {}
            }
        }
        self.with(|entries| written.iter().for_each(|range| entries.invalidate(range)));
    }
}

/// Frees the expired entries, until the proxy exits.
pub(super) async fn expire(shared: Arc<Shared>) {
    loop {
        tokio::time::sleep(TTL).await;
        shared.cache.with(Entries::remove_expired);
    }
}

/// Whether a call may change keys that it does not name, or permissions.
fn writes_unseen(method: Method) -> bool {
    match method.service() {
        "v3lockpb.Lock" | "v3electionpb.Election" => true,
        "etcdserverpb.Auth" => method != Method::Authenticate,
        _ => method == Method::LeaseRevoke,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_frees_the_entries_that_share_a_key_with_it() {
        let range =
            |(key, end): (&'static str, &'static str)| KeyRange::new(key.into(), end.into());
        for (one, other, meet) in [
            (("b", ""), ("b", ""), true),
            (("b", ""), ("c", ""), false),
            (("b", ""), ("a", "c"), true),
            (("b", ""), ("a", "b"), false),
            (("b", ""), ("\0", "\0"), true),
            (("a", "c"), ("b", "d"), true),
            (("a", "b"), ("b", "d"), false),
            (("a", "\0"), ("z", "\0"), true),
            (("a", "b"), ("c", "\0"), false),
        ] {
            for (read, written) in [(one, other), (other, one)] {
                let mut entries = Entries::default();
                let answer = Bytes::from(vec![1]);
                let read_at = Instant::now();
                let key = Key::default();
                let kept = answer.clone();
                entries.insert(1, Entry { key, range: range(read), answer, read_at });
                entries.invalidate(&range(written));
                assert_eq!(
                    (kept.is_unique(), entries.bytes == 0),
                    (meet, meet),
                    "{read:?} {written:?}"
                );
            }
        }
    }

    #[test]
    fn what_is_asked_once_is_not_kept() {
        let mut entries = Entries::default();
        assert_eq!(
            ["a", "b", "a"].map(|text| entries.is_second(&(None, text.into()))),
            [false, false, true]
        );
    }
}
