//! A response that is encoded once for all its watchers.

use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::WatchResponse;
use etch_api::pb::mvccpb::Event;
use prost::Message as _;

use super::WatchId;

/// The approximate memory in bytes that a `Delivery` takes in a client's queue, not counting its
/// encoded messages.
const OVERHEAD: usize = 128;

/// The encoded fragments of one watch response. They have no watch ID, so that many watchers can
/// share them.
pub(crate) struct Batch {
    pub(crate) parts: Vec<Bytes>,
    pub(crate) events: usize,
    /// The revision of the first event, or 0 if there is none.
    pub(super) first: i64,
    /// The revision of the last event, or 0 if there is none.
    pub(super) last: i64,
    /// The revision in the response header.
    pub(super) revision: i64,
}

/// A response for some watchers of one client.
pub(crate) struct Delivery {
    pub(crate) batch: Arc<Batch>,
    pub(crate) ids: Arc<[WatchId]>,
}

impl Delivery {
    /// Creates a delivery of a response without events, such as `created` or `canceled`, for the
    /// watcher `id`.
    pub(super) fn control(id: WatchId, response: WatchResponse) -> Self {
        Self { batch: Batch::encode(vec![response]), ids: [id].into() }
    }

    /// Returns the number of bytes that this delivery counts towards the limit of the client's
    /// queue.
    pub(super) fn cost(&self) -> usize {
        OVERHEAD + self.ids.len() + self.batch.parts.iter().map(Bytes::len).sum::<usize>()
    }
}

impl Batch {
    /// Encodes the events of revisions `from..=to` in the response fragments `parts` as a batch.
    /// Returns `None` if there are no such events.
    pub(super) fn new(mut parts: Vec<WatchResponse>, from: i64, to: i64) -> Option<Arc<Self>> {
        parts.retain_mut(|part| {
            part.events.retain(|event| (from..=to).contains(&revision(event)));
            part.header.iter_mut().for_each(|header| header.revision = header.revision.min(to));
            !part.events.is_empty()
        });
        parts.last_mut()?.fragment = false;
        Some(Self::encode(parts))
    }

    fn encode(parts: Vec<WatchResponse>) -> Arc<Self> {
        let events = || parts.iter().flat_map(|part| &part.events);
        let encode = |part| WatchResponse { watch_id: 0, ..part }.encode_to_vec().into();
        Arc::new(Self {
            events: events().count(),
            first: events().next().map_or(0, revision),
            last: events().next_back().map_or(0, revision),
            revision: parts[0].header.map_or(0, |header| header.revision),
            parts: parts.into_iter().map(encode).collect(),
        })
    }

    /// Returns a batch with only the events of revisions `from..=to`, or `None` if there are none.
    pub(super) fn slice(self: &Arc<Self>, from: i64, to: i64) -> Option<Arc<Self>> {
        if self.last < from || to < self.first {
            return None;
        }
        if from <= self.first && self.revision <= to {
            return Some(Arc::clone(self));
        }
        let decode = |part: &Bytes| WatchResponse::decode(part.clone()).expect("encoded here");
        Self::new(self.parts.iter().map(decode).collect(), from, to)
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
