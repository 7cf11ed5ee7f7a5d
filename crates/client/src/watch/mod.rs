//! The watch API.

mod core;
mod cursor;
mod queue;
mod stream;

use std::future::IntoFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::mvccpb::Event;
use futures_core::Stream;
use pb::watch_create_request::FilterType;

pub(crate) use self::core::CoreWatcher;
pub(crate) use cursor::revision_of;

use crate::bytes::IntoBytes;
use crate::call::CallOptions;
use crate::client::Client;
use crate::error::Result;
use crate::kv::{BoxFuture, key_options};
use crate::sync_stream::SyncStream;

/// The default size of a watch's buffer, in events.
const BUFFER: usize = 4096;

/// What happens to a watch whose reader falls behind by more than its buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Overflow {
    /// The watch pauses, and resumes once the buffer is read. No event is lost; if the history is compacted meanwhile,
    /// the watch ends with that error. Other watches are not affected.
    #[default]
    Wait,
    /// The watch ends with [`crate::Error::SlowConsumer`].
    Fail,
}

/// The options of a watch.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct WatchSpec {
    /// The request to the server.
    pub create: pb::WatchCreateRequest,
    /// How many events may wait for the reader.
    pub buffer: usize,
    /// The behaviour when the buffer is full.
    pub overflow: Overflow,
    /// Whether the running watch resumes on a new stream. Otherwise it ends with its stream.
    pub(crate) resumes: bool,
}

impl WatchSpec {
    /// Creates the options for this request, with the default buffer size and overflow behaviour.
    pub fn new(create: pb::WatchCreateRequest) -> WatchSpec {
        WatchSpec { create, buffer: BUFFER, overflow: Overflow::default(), resumes: true }
    }
}

/// The calls of etcd's Watch service.
///
/// ```
/// use etch_client::{BoxFuture, CallOptions, Result, WatchSpec, WatchStream, Watcher};
///
/// /// Requests the previous value with every event.
/// struct WithPrevious<W>(W);
///
/// impl<W: Watcher> Watcher for WithPrevious<W> {
///     fn watch(&self, o: CallOptions, mut spec: WatchSpec) -> BoxFuture<Result<WatchStream>> {
///         spec.create.prev_kv = true;
///         self.0.watch(o, spec)
///     }
///     fn request_progress(&self, o: CallOptions) -> BoxFuture<Result<()>> {
///         self.0.request_progress(o)
///     }
/// }
/// ```
pub trait Watcher: Send + Sync + 'static {
    /// Begins to watch. Resolves when the server has set the watch up.
    fn watch(&self, options: CallOptions, spec: WatchSpec) -> BoxFuture<Result<WatchStream>>;

    /// Requests a progress notification for all watches with these options.
    fn request_progress(&self, options: CallOptions) -> BoxFuture<Result<()>>;
}

/// A batch of watch events. A response without events is a progress notification: all events up to
/// the header's revision have been delivered.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct WatchResponse {
    /// The header, with the store's revision at the time of sending.
    pub header: pb::ResponseHeader,
    /// The events, in order. The events of one revision are never split across responses.
    pub events: Vec<Event>,
}

impl WatchResponse {
    /// Whether this is a progress notification.
    pub fn is_progress(&self) -> bool {
        self.events.is_empty()
    }
}

/// A running watch. The stream ends after an error. Dropping the stream cancels the watch on the
/// server.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let mut watch = client.watch("config/").prefix().await?;
/// # client.put("config/color", "blue").await?;
/// while let Some(response) = watch.next().await {
///     for event in response?.events {
///         println!("{:?} {:?}", event.r#type(), event.kv.map(|kv| kv.key));
///     }
///     # break;
/// }
/// # Ok(()) }
/// ```
#[must_use = "dropping it ends the watch"]
pub struct WatchStream {
    created: pb::ResponseHeader,
    responses: SyncStream<Result<WatchResponse>>,
}

debug_fields!(WatchStream { created });

impl WatchStream {
    /// Wraps any stream, for implementations of [`Watcher`].
    pub fn new(
        created: pb::ResponseHeader,
        responses: impl Stream<Item = Result<WatchResponse>> + Send + 'static,
    ) -> WatchStream {
        WatchStream { created, responses: SyncStream::new(responses) }
    }

    /// Returns the header of the response that confirmed the watch. Without a start revision, the
    /// watch begins after this header's revision.
    pub fn created(&self) -> &pb::ResponseHeader {
        &self.created
    }

    /// The next response; `None` once the watch has ended.
    ///
    /// # Cancel safety
    ///
    /// Safe to cancel. No response is lost.
    pub async fn next(&mut self) -> Option<Result<WatchResponse>> {
        std::future::poll_fn(|cx| self.responses.poll_next(cx)).await
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.responses.poll_next(cx)
    }
}

/// A builder for a watch. It watches one key, unless an option selects a range. Await the builder
/// to create the watch.
///
/// ```
/// use etch_client::Overflow;
///
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
/// # let cluster = etch_server::Cluster::start(1)?; let client = cluster.client().await?;
/// let from = client.get("jobs/").prefix().await?;
/// let revision = from.header.map_or(0, |h| h.revision);
/// let mut watch = client
///     .watch("jobs/")
///     .prefix()
///     .rev(revision + 1)
///     .prev_kv()
///     .buffer(100, Overflow::Fail)
///     .await?;
/// # client.put("jobs/1", "").await?;
/// # let _ = watch.next().await;
/// # Ok(()) }
/// ```
#[must_use = "nothing happens until it is awaited"]
pub struct Watch {
    watcher: Arc<dyn Watcher>,
    options: CallOptions,
    spec: WatchSpec,
}

debug_fields!(Watch { options, spec });

impl Watch {
    key_options!(spec.create);

    /// Starts at this revision, which may be in the past. The default is the next revision.
    pub fn rev(mut self, revision: i64) -> Watch {
        self.spec.create.start_revision = revision;
        self
    }

    /// Adds the previous key and value to each event.
    pub fn prev_kv(mut self) -> Watch {
        self.spec.create.prev_kv = true;
        self
    }

    /// Requests progress notifications while there are no events: periodically, and from etch also
    /// after a compaction. The watch resumes from the last notification.
    pub fn progress_notify(mut self) -> Watch {
        self.spec.create.progress_notify = true;
        self
    }

    /// Filters out puts.
    pub fn no_put(mut self) -> Watch {
        self.spec.create.filters.push(FilterType::Noput as i32);
        self
    }

    /// Filters out deletions.
    pub fn no_delete(mut self) -> Watch {
        self.spec.create.filters.push(FilterType::Nodelete as i32);
        self
    }

    /// Sets the buffer's size in events, and the behaviour when it is full. An empty buffer accepts
    /// a response of any size.
    pub fn buffer(mut self, events: usize, overflow: Overflow) -> Watch {
        self.spec.buffer = events;
        self.spec.overflow = overflow;
        self
    }

    /// Sets the timeout for creating the watch. A running watch has no timeout.
    pub fn timeout(mut self, timeout: std::time::Duration) -> Watch {
        self.options.timeout = Some(timeout);
        self
    }

    /// Ends the watch with the error "no leader" when the member that serves the watch has no
    /// leader. Without this option, the watch moves to another member, or waits for a leader.
    pub fn require_leader(mut self) -> Watch {
        self.options.require_leader = true;
        self
    }

    /// Ends the running watch with a transient error when its stream is replaced.
    pub(crate) fn end_with_stream(mut self) -> Watch {
        self.spec.resumes = false;
        self
    }
}

impl IntoFuture for Watch {
    type Output = Result<WatchStream>;
    type IntoFuture = BoxFuture<Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.watcher.watch(self.options, self.spec)
    }
}

/// Watches.
impl Client {
    /// Watches a key or a range.
    ///
    /// If its connection is lost or its member has no leader, the watch resumes on any endpoint. It delivers every event
    /// once and in order. While no member has a leader, a new or running watch waits.
    ///
    /// The watch ends with an error if its history is compacted, the server refuses it, a required leader is missing, its buffer
    /// overflows with [`Overflow::Fail`], the cluster gets a new ID, or the client is closed. A watch that resumes at a
    /// cluster with a lower revision than before ends with [`Error::RevisionFell`](crate::Error::RevisionFell).
    /// [`Client::follow_prefix`] continues after errors.
    pub fn watch(&self, key: impl IntoBytes) -> Watch {
        let create = pb::WatchCreateRequest { key: key.into_bytes(), ..Default::default() };
        Watch {
            watcher: self.watcher.clone(),
            options: self.options.clone(),
            spec: WatchSpec::new(create),
        }
    }

    /// Requests a progress notification for all watches with this client's options.
    pub async fn request_progress(&self) -> Result<()> {
        self.watcher.request_progress(self.options.clone()).await
    }

    /// Returns a clone of the client that sends watch calls through this layer.
    #[must_use]
    pub fn with_watcher(&self, watcher: Arc<dyn Watcher>) -> Client {
        Client { watcher, ..self.clone() }
    }

    /// The current watch layer, for another layer to wrap.
    pub fn watcher(&self) -> Arc<dyn Watcher> {
        self.watcher.clone()
    }
}
