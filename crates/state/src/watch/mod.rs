//! Watches: which clients watch which keys, and how events reach them.
//!
//! The node's thread passes each batch of events to the [`Hub`] once, after the store has published its
//! revision. The hub finds the streams that watch these keys and puts the shared events into each stream's
//! bounded queue. It encodes nothing, never blocks, and rings each network thread's [`Doorbell`] at most
//! once. Everything else happens in the [`StreamState`], on the network thread of its connection: watchers
//! are created and cancelled there, events are encoded (once for all who share them), and a watcher that is
//! behind reads history through [`HistorySource`], as fast as its client reads. A poll that fails can be
//! repeated, so the server first polls with [`CachedOnly`], and on another thread if that would wait for the disk.
//!
//! Why it is correct:
//!
//! - A *subscription* is one range of one stream, known to the hub. From the revision `since` that the hub
//!   gave it, every event in the range goes through the stream's queue, until the subscription has a *gap*.
//! - A watcher is *synced* if everything that it has yet to see comes through the queue. Otherwise it reads
//!   history up to the first revision that the queue still has for it, and then returns to the queue. There
//!   is neither a gap nor an overlap, because both sides are defined by revisions.
//! - A queue that overflows keeps its contents. Of the new batch it drops the events of the busy subscriptions,
//!   and all events once its reserve is full too. Each subscription with a dropped event gets a gap at its first
//!   dropped revision, and no further events. When the stream has sent the queue's contents, the watchers of
//!   these subscriptions read history from their gaps. Other watchers stay synced.
//! - A progress response names a revision whose events were all in the queue before that was found empty, and is
//!   sent after everything that was taken from the queue. It is never below an earlier response to its watchers.
//! - A response with events names a revision up to which its watcher has all events, once the fragments are joined.
//!
//! Not here: sockets, gRPC, threads, clocks, permissions (the caller checks them before `create`), and the
//! history itself (`mvcc`).

mod catchup;
mod deferred;
mod deliver;
mod encode;
mod hub;
mod message;
mod permission;
mod pins;
mod progress;
mod queue;
mod ranges;
mod source;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod turns;

use std::io;

use bytes::Bytes;
use etch_api::KeyRange;

use crate::mvcc::{Budget, Event, EventFilter, History};

pub use deferred::{Deferred, EventReader};
pub use hub::{Counters, Hub};
pub use message::{EventBatch, OutMessage};
pub use queue::Doorbell;
pub use source::CachedOnly;
pub use stream::{StreamConfig, StreamState};
pub use turns::CatchUpQueue;

/// Wakes a sleeping thread that has new events. The node's thread calls it, so it must not block.
/// It can be called while the thread is awake.
pub trait Wake: Send + Sync {
    /// Wakes the thread.
    fn wake(&self);
}

/// Why history cannot be read.
#[derive(Debug)]
pub enum HistoryError {
    /// The requested history is compacted. The value is the compacted revision.
    Compacted(i64),
    /// A read of the disk failed.
    Io(io::Error),
}

/// The source from which a watcher that is behind reads past events. `mvcc::Store` implements it.
pub trait HistorySource {
    /// The revision that the store has published.
    fn revision(&self) -> i64;

    /// The revision of the last compaction. History starts *at* it.
    fn compact_revision(&self) -> i64;

    /// The events in `range` that pass `filter`, from revision `from` to revision `to`, both included.
    ///
    /// Stops between two revisions once the budget is used up, but never before it has covered one
    /// revision: its `next` is above `from`. `from` is at most `to`, and `to` at most [`revision`](Self::revision).
    ///
    /// # Errors
    ///
    /// If `from` is below the compacted revision, or was overtaken by a compaction; if the disk fails.
    fn history(
        &self,
        range: &KeyRange,
        filter: EventFilter,
        from: i64,
        to: i64,
        budget: Budget,
    ) -> Result<History, HistoryError>;

    /// The encoded `mvccpb.KeyValue` of the version that the event replaced; `None` if there was none, or
    /// if it is compacted.
    ///
    /// # Errors
    ///
    /// If the disk fails.
    fn previous_kv(&self, event: &Event) -> io::Result<Option<Bytes>>;
}
