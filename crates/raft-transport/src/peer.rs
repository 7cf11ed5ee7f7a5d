//! The state of one peer: its URLs, reachability and send queues.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use etch_api::pb::raftpb::{Message, MessageType};
use etch_net::Address;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::header;
use crate::queue::{Bounds, Queue};
use crate::stats::Counters;

/// The maximum number of messages that wait to be sent as POST requests (etcd's pipeline). The
/// limit is small, because messages to a peer that is down soon become stale.
const POSTS_MAX: usize = 64;

/// The two kinds of raft streams in etcd's peer protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// The `msgapp` stream, which carries only `MsgApp`, in a compact encoding.
    Append,
    /// The `message` stream, which can carry any type of raft message.
    Message,
}

impl StreamKind {
    /// Returns the segment of the stream's URL path that follows `/raft/stream/`.
    pub(crate) fn path(self) -> &'static str {
        match self {
            StreamKind::Append => "msgapp",
            StreamKind::Message => "message",
        }
    }

    /// Returns the name of this stream type in log lines.
    pub(crate) fn name(self) -> &'static str {
        match self {
            StreamKind::Append => "stream MsgApp v2",
            StreamKind::Message => "stream Message",
        }
    }
}

/// The channel name in log lines for messages that are sent as POST requests.
pub(crate) const POST: &str = "pipeline";

/// The send queue of a raft stream, or of the messages that are sent as POST requests.
#[derive(Debug, Default)]
struct Channel {
    queue: Queue,
    /// Whether a message has been dropped since the queue was last empty, so that only the first
    /// drop is logged.
    overflowed: bool,
}

/// A stream that the peer has opened with us.
#[derive(Debug)]
struct Attached {
    /// Distinguishes this stream from a replaced stream whose connection has not ended yet.
    serial: u64,
    /// Whether the request for this stream is from etch.
    is_etch: bool,
    /// Whether that request is from etcd.
    is_etcd: bool,
    channel: Channel,
    /// The waker of the task that writes the stream, while that task waits for messages.
    writer: Option<Waker>,
}

#[derive(Debug, Default)]
struct Channels {
    appends: Option<Attached>,
    messages: Option<Attached>,
    posts: Channel,
    serials: u64,
    /// Whether the peer was removed or the transport has stopped. No new stream is accepted then.
    is_closed: bool,
}

impl Channels {
    fn stream(&mut self, kind: StreamKind) -> &mut Option<Attached> {
        match kind {
            StreamKind::Append => &mut self.appends,
            StreamKind::Message => &mut self.messages,
        }
    }

    /// Returns the stream with this kind and serial number, unless it has been replaced or closed.
    fn current(&mut self, kind: StreamKind, serial: u64) -> Option<&mut Attached> {
        self.stream(kind).as_mut().filter(|attached| attached.serial == serial)
    }
}

/// A peer's URLs, and the index of the URL to dial next.
#[derive(Debug, Default)]
struct Urls {
    all: Vec<Address>,
    at: usize,
}

/// Messages that were dropped because a queue is full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dropped {
    pub count: u64,
    /// The type of the first dropped message. `channel` names the queue that was full.
    pub kind: &'static str,
    pub channel: &'static str,
    /// Whether this is the first drop since the queue was last empty.
    pub is_first: bool,
}

/// Another member, or a remote: a sender that is not known as a member yet.
#[derive(Debug)]
pub(crate) struct Peer {
    pub id: u64,
    pub counters: Arc<Counters>,
    /// Wakes one of the tasks that send queued messages as POST requests.
    posts: Notify,
    urls: Mutex<Urls>,
    channels: Mutex<Channels>,
    active: Mutex<Option<Instant>>,
    /// The time of the peer's last response, in milliseconds since `created`.
    last_response: AtomicU64,
    /// Whether the peer's last successful response came from etch.
    has_answered_as_etch: AtomicBool,
    /// Whether the peer's latest stream request or response has announced `--avoid-leadership`.
    avoids_leadership: AtomicBool,
    /// Whether the `message` stream that we have opened to the peer is up.
    has_outbound_stream: AtomicBool,
    created: Instant,
}

impl Peer {
    pub(crate) fn new(id: u64) -> Peer {
        Peer {
            id,
            counters: Arc::new(Counters::new(id)),
            posts: Notify::new(),
            urls: Mutex::default(),
            channels: Mutex::default(),
            active: Mutex::default(),
            last_response: AtomicU64::default(),
            avoids_leadership: AtomicBool::new(false),
            has_answered_as_etch: AtomicBool::default(),
            has_outbound_stream: AtomicBool::new(false),
            created: Instant::now(),
        }
    }

    pub(crate) fn set_urls(&self, urls: Vec<Address>) {
        *self.urls.lock() = Urls { all: urls, at: 0 };
    }

    /// Adds a URL that is tried next. Returns whether it is new.
    pub(crate) fn add_url(&self, url: Address) -> bool {
        let mut urls = self.urls.lock();
        let is_new = !urls.all.contains(&url);
        if is_new {
            urls.at = urls.all.len();
            urls.all.push(url);
        }
        is_new
    }

    /// Returns the URL to dial next, and the number of URLs that the peer has.
    pub(crate) fn url(&self) -> Option<(Address, usize)> {
        let urls = self.urls.lock();
        urls.all.get(urls.at).map(|url| (url.clone(), urls.all.len()))
    }

    /// Switches to the peer's next URL, if the failed `url` is still the current URL.
    pub(crate) fn rotate_url(&self, url: &Address) {
        let mut urls = self.urls.lock();
        if urls.all.get(urls.at) == Some(url) {
            urls.at = (urls.at + 1) % urls.all.len();
        }
    }

    /// Returns when the peer became reachable, or `None` if it is unreachable.
    pub(crate) fn active_since(&self) -> Option<Instant> {
        *self.active.lock()
    }

    /// Marks the peer as reachable. Returns `true` if it was unreachable before.
    pub(crate) fn activate(&self) -> bool {
        self.record_response();
        let mut active = self.active.lock();
        let is_new = active.is_none();
        active.get_or_insert_with(Instant::now);
        self.counters.active.store(true, Relaxed);
        is_new
    }

    /// Marks the peer as unreachable. Returns `true` if it was reachable before.
    pub(crate) fn deactivate(&self) -> bool {
        let was_active = self.active.lock().take().is_some();
        self.counters.active.store(false, Relaxed);
        if was_active {
            self.counters.observe_disconnection();
        }
        was_active
    }

    /// Records that the peer has just responded, even if with an error.
    pub(crate) fn record_response(&self) {
        self.last_response.store(self.created.elapsed().as_millis() as u64, Relaxed);
    }

    /// Returns the time since the peer's last response.
    pub(crate) fn silent_for(&self) -> Duration {
        self.created
            .elapsed()
            .saturating_sub(Duration::from_millis(self.last_response.load(Relaxed)))
    }

    /// Records what the headers of a successful response announce about the peer.
    pub(crate) fn record_announcements(&self, response: &HeaderMap) {
        self.has_answered_as_etch.store(header::is_from_etch(response), Relaxed);
        self.record_avoidance(response);
    }

    fn record_avoidance(&self, headers: &HeaderMap) {
        self.avoids_leadership.store(headers.contains_key(header::AVOIDS_LEADERSHIP), Relaxed);
    }

    pub(crate) fn avoids_leadership(&self) -> bool {
        self.avoids_leadership.load(Relaxed)
    }

    /// Whether the peer's `message` stream was opened by etch. Without that stream, the last
    /// response decides.
    pub(crate) fn is_etch(&self) -> bool {
        match &self.channels.lock().messages {
            Some(stream) => stream.is_etch,
            None => self.has_answered_as_etch.load(Relaxed),
        }
    }

    /// Whether the peer's `message` stream was opened by etcd.
    pub(crate) fn is_etcd(&self) -> bool {
        self.channels.lock().messages.as_ref().is_some_and(|stream| stream.is_etcd)
    }

    /// Queues each message on a suitable open stream, or else for a POST request. Returns a summary
    /// of the messages that were dropped because a queue is full.
    pub(crate) fn push(
        &self,
        messages: impl Iterator<Item = Message>,
        bounds: Bounds,
    ) -> Option<Dropped> {
        let mut dropped: Option<Dropped> = None;
        let mut writers = [None, None];
        let mut has_posts = false;
        let mut channels = self.channels.lock();
        for message in messages {
            let kind = message.r#type();
            let Channels { appends, messages, posts, .. } = &mut *channels;
            let is_append = kind == MessageType::MsgApp;
            let (name, bounds, channel) = match (appends, messages) {
                (Some(stream), _) if is_append => {
                    writers[0] = writers[0].take().or_else(|| stream.writer.take());
                    (StreamKind::Append.name(), bounds, &mut stream.channel)
                }
                (_, Some(stream)) => {
                    writers[1] = writers[1].take().or_else(|| stream.writer.take());
                    (StreamKind::Message.name(), bounds, &mut stream.channel)
                }
                _ => {
                    has_posts = true;
                    (POST, Bounds { messages: POSTS_MAX, ..bounds }, posts)
                }
            };
            if !channel.queue.push(message, bounds) {
                let is_first = !std::mem::replace(&mut channel.overflowed, true);
                let kind = kind.as_str_name();
                dropped.get_or_insert(Dropped { count: 0, kind, channel: name, is_first }).count +=
                    1;
            }
        }
        drop(channels);
        writers.into_iter().flatten().for_each(Waker::wake);
        if has_posts {
            self.posts.notify_one();
        }
        dropped
    }

    /// Registers a stream that the peer has opened. Returns its serial number and whether it replaces another; `None`
    /// if the peer is closed.
    pub(crate) fn attach(&self, kind: StreamKind, request: &HeaderMap) -> Option<(u64, bool)> {
        let mut channels = self.channels.lock();
        if channels.is_closed {
            return None;
        }
        self.record_avoidance(request);
        channels.serials += 1;
        let serial = channels.serials;
        let attached = Attached {
            serial,
            is_etch: header::is_from_etch(request),
            is_etcd: header::is_from_etcd(request),
            channel: Channel::default(),
            writer: None,
        };
        let old = channels.stream(kind).replace(attached);
        drop(channels);
        Some((serial, old.is_some()))
    }

    /// Moves about `bytes` of a stream's queued messages into `batch`. Returns `Ready` with an
    /// empty batch if the stream has been replaced or closed.
    pub(crate) fn poll_batch(
        &self,
        kind: StreamKind,
        serial: u64,
        bytes: usize,
        batch: &mut VecDeque<Message>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut channels = self.channels.lock();
        let is_closed = channels.is_closed;
        let Some(attached) = channels.current(kind, serial) else { return Poll::Ready(()) };
        if attached.channel.queue.is_empty() {
            if is_closed {
                return Poll::Ready(());
            }
            attached.channel.overflowed = false;
            if !attached.writer.as_ref().is_some_and(|writer| writer.will_wake(cx.waker())) {
                attached.writer = Some(cx.waker().clone());
            }
            return Poll::Pending;
        }
        attached.channel.queue.take(bytes, batch);
        Poll::Ready(())
    }

    /// Returns whether the peer has opened a `message` stream on which we can send.
    pub(crate) fn is_attached(&self) -> bool {
        self.channels.lock().messages.is_some()
    }

    /// Records that a stream that we have opened to the peer is up, or has ended.
    pub(crate) fn set_outbound_stream(&self, kind: StreamKind, is_up: bool) {
        if kind == StreamKind::Message {
            self.has_outbound_stream.store(is_up, Relaxed);
        }
    }

    pub(crate) fn has_outbound_stream(&self) -> bool {
        self.has_outbound_stream.load(Relaxed)
    }

    /// Unregisters a raft stream that the peer had opened. Returns false if the stream was already
    /// replaced or closed.
    pub(crate) fn detach(&self, kind: StreamKind, serial: u64) -> bool {
        let mut channels = self.channels.lock();
        let is_current = channels.current(kind, serial).is_some();
        let old = if is_current { channels.stream(kind).take() } else { None };
        let is_closed = channels.is_closed;
        drop(channels);
        old.is_some() && !is_closed
    }

    /// Waits for the next message to send as a POST request.
    pub(crate) async fn next_post(&self) -> Message {
        loop {
            if let Some(message) = self.pop_post() {
                return message;
            }
            self.posts.notified().await;
        }
    }

    fn pop_post(&self) -> Option<Message> {
        let mut channels = self.channels.lock();
        let posts = &mut channels.posts;
        let message = posts.queue.pop();
        if posts.queue.is_empty() {
            posts.overflowed = false;
        } else {
            self.posts.notify_one();
        }
        message
    }

    /// Discards the messages that wait to be sent as POST requests.
    pub(crate) fn clear_posts(&self) {
        self.channels.lock().posts = Channel::default();
    }

    /// Closes all streams and clears the queues. If `drain` is set, each stream first sends its
    /// queued messages. Returns the kinds of the streams that were open.
    pub(crate) fn close(&self, drain: bool) -> Vec<StreamKind> {
        let mut channels = self.channels.lock();
        let closed = Channels { is_closed: true, ..Channels::default() };
        let mut old = std::mem::replace(&mut *channels, closed);
        let mut open = Vec::new();
        for kind in [StreamKind::Append, StreamKind::Message] {
            let Some(stream) = old.stream(kind) else { continue };
            open.push(kind);
            if drain && !stream.channel.queue.is_empty() {
                *channels.stream(kind) = old.stream(kind).take();
            }
        }
        drop(channels);
        open
    }
}

impl Drop for Attached {
    fn drop(&mut self) {
        // Wake the stream's writer, so that it notices that the stream was replaced or closed.
        if let Some(writer) = self.writer.take() {
            writer.wake();
        }
    }
}
