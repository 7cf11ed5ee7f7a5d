//! Snapshot transfer: an HTTP request whose body is raft's `MsgSnap`, followed by the database.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes, BytesMut};
use etch_api::pb::raftpb::Message;
use etch_net::http_client::{Connection, Content, Timeouts, explain};
use http::{Method, StatusCode};
use http_body::{Body, Frame};
use prost::Message as _;
use tokio::sync::oneshot;

use crate::codec::MessageDecoder;
use crate::event::Event;
use crate::header::{self, Refused};
use crate::owner::Owner;
use crate::peer::Peer;
use crate::stats::Direction;
use crate::transport::Transport;
use crate::{BoxError, PlainBody, body};

/// etcd's limit for a snapshot's message, without the database.
const MESSAGE_MAX: u64 = 64 << 20;
/// A transfer is aborted if the peer responds to nothing for this time. The transfer itself has no timeout, since the
/// peer must sync the database.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The maximum size of the response body to a snapshot request.
const RESPONSE_BYTES_MAX: usize = 64 * 1024;

/// Supplies the bytes of the database that is sent with a raft snapshot.
pub trait SnapshotSource {
    /// Returns the size of the database in bytes.
    fn size(&self) -> u64;

    /// Polls for the next chunk of the database, or `None` at the end. A receiving etcd times out
    /// after 5 s without a chunk.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>>;
}

/// A guard that calls [`Owner::snapshot_sent`] when it is dropped, so that each snapshot is
/// reported exactly once.
struct Report {
    owner: Arc<dyn Owner>,
    member: u64,
    delivered: bool,
}

impl Drop for Report {
    fn drop(&mut self) {
        self.owner.snapshot_sent(self.member, self.delivered);
    }
}

/// An outgoing snapshot.
pub(crate) struct Outgoing {
    report: Report,
    term: u64,
    index: u64,
    /// The encoded `MsgSnap` with its length prefix.
    head: Bytes,
    source: Box<dyn SnapshotSource + Send>,
}

impl Outgoing {
    pub(crate) fn new(
        owner: Arc<dyn Owner>,
        mut message: Message,
        source: Box<dyn SnapshotSource + Send>,
    ) -> Outgoing {
        let report = Report { owner, member: message.to(), delivered: false };
        let term = message.term();
        // etcd 3.7 dereferences `snapshot`, `metadata` and `conf_state` without a nil check, so
        // they must be present.
        let metadata = message.snapshot.get_or_insert_default().metadata.get_or_insert_default();
        metadata.conf_state.get_or_insert_default();
        let index = metadata.index();
        message.vote = None;
        message.responses = Vec::new();
        let mut head = BytesMut::with_capacity(8 + message.encoded_len());
        head.put_u64(message.encoded_len() as u64);
        message.encode_raw(&mut head);
        Outgoing { report, term, index, head: head.freeze(), source }
    }

    pub(crate) fn member(&self) -> u64 {
        self.report.member
    }

    /// Sends the snapshot, and reports the outcome to the [`Owner`].
    pub(crate) async fn send(self, transport: Arc<Transport>, peer: Arc<Peer>) {
        let Outgoing { mut report, term, index, head, source } = self;
        let member = peer.id;
        let bytes = head.len() as u64 + source.size();
        let flight = InFlight::new(&peer, Direction::Out);
        transport.log(Event::SnapshotSending { member, index, bytes });
        let sent = Arc::new(AtomicU64::new(0));
        let body = Streamed { head, source, sent: Arc::clone(&sent) };
        let result = tokio::select! {
            result = transport.send_in_background(&peer, body) => Some(result),
            () = silence(&peer) => Some(Err(Refused::Other("the peer is silent".to_owned()))),
            () = transport.end_of(term) => None,
        };
        peer.counters.sent_bytes.fetch_add(sent.load(Relaxed), Relaxed);
        match result {
            None => {
                let error = "this member leads no more".to_owned();
                transport.log(Event::SnapshotNotSent { member, index, bytes, error });
            }
            Some(Ok(())) => {
                report.delivered = true;
                flight.succeed();
                transport.activate(&peer);
                transport.log(Event::SnapshotSent { member, index, bytes });
            }
            Some(Err(refused)) => {
                let error = refused.to_string();
                transport.refused(&peer, &refused);
                transport.request_failed(&peer, "post", "sendMsgSnap", &error);
                peer.counters.sent_failures.fetch_add(1, Relaxed);
                transport.log(Event::SnapshotNotSent { member, index, bytes, error });
                transport.owner().unreachable(member);
            }
        }
    }
}

/// Completes when the peer has been silent for too long.
async fn silence(peer: &Peer) {
    let began = Instant::now();
    loop {
        // Do not count the peer's silence from before this transfer began.
        let silent = peer.silent_for().min(began.elapsed());
        let Some(left) = SILENCE_MAX.checked_sub(silent).filter(|left| !left.is_zero()) else {
            return;
        };
        tokio::time::sleep(left).await;
    }
}

impl Transport {
    /// Sends the snapshot request through [`Owner::in_background`]. Dropping this future cancels
    /// the request.
    async fn send_in_background(
        self: &Arc<Self>,
        peer: &Arc<Peer>,
        body: Streamed,
    ) -> Result<(), Refused> {
        let transport = Arc::clone(self);
        let peer = Arc::clone(peer);
        let (mut tell, told) = oneshot::channel();
        self.owner().in_background(Box::new(move || {
            Box::pin(async move {
                tokio::select! {
                    // Check for cancellation first, so that nothing is sent if the leader's term
                    // has already ended.
                    biased;
                    () = tell.closed() => {}
                    result = transport.send_body(&peer, body) => drop(tell.send(result)),
                }
            })
        }));
        told.await.map_err(|_| Refused::Other("no thread could send it".to_owned()))?
    }

    async fn send_body(&self, peer: &Peer, body: Streamed) -> Result<(), Refused> {
        let no_url = || Refused::Other("the peer has no URL".to_owned());
        let (url, _) = peer.url().ok_or_else(no_url)?;
        let connect = self.settings().connect_timeout();
        // The response has no timeout. If the peer's machine restarts meanwhile, the peer is not
        // silent, and only TCP keepalive or a retransmission ends this connection.
        let timeouts = Timeouts { connect, read: None, write: Some(SILENCE_MAX) };
        let opened = Connection::open(&*self.dialer, &url, timeouts).await;
        let mut connection = opened.map_err(|error| {
            peer.rotate_url(&url);
            Refused::Other(error.to_string())
        })?;
        let body = Content::Streamed(Box::pin(body));
        let kind = "application/octet-stream";
        let request = self.request(Method::POST, "/raft/snapshot", kind, body);
        let broken = |error| {
            peer.rotate_url(&url);
            Refused::Other(format!("{url}: {}", explain(&error)))
        };
        let (head, mut body) = connection.send(&url, request).await.map_err(broken)?.into_parts();
        peer.record_response();
        if head.status == StatusCode::NO_CONTENT {
            return Ok(());
        }
        let text = connection.read_to_end(&mut body, RESPONSE_BYTES_MAX);
        let text = tokio::time::timeout(self.settings().read_timeout, text).await;
        let text = text.map_err(|_| Refused::Other(format!("{url}: i/o timeout")))?;
        let text = text.map_err(broken)?.unwrap_or_default();
        Err(header::read_refusal(head.status, &head.headers, &text))
    }
}

/// The body of a snapshot request. It has no `Content-Length`. If the source fails, the connection
/// is aborted, so that the receiver notices the truncation.
struct Streamed {
    head: Bytes,
    source: Box<dyn SnapshotSource + Send>,
    sent: Arc<AtomicU64>,
}

impl Body for Streamed {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let mut bytes = std::mem::take(&mut self.head);
        while bytes.is_empty() {
            match ready!(self.source.poll_next(cx)).transpose()? {
                None => return Poll::Ready(None),
                Some(next) => bytes = next,
            }
        }
        self.sent.fetch_add(bytes.len() as u64, Relaxed);
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

/// Counts a transfer as in flight until it is dropped, and then as a success or failure.
pub(crate) struct InFlight<'a> {
    peer: &'a Peer,
    direction: Direction,
    began: Instant,
    has_ended: bool,
}

impl InFlight<'_> {
    pub(crate) fn new(peer: &Peer, direction: Direction) -> InFlight<'_> {
        peer.counters.snapshot_begins(direction);
        InFlight { peer, direction, began: Instant::now(), has_ended: false }
    }

    pub(crate) fn succeed(mut self) {
        self.has_ended = true;
        self.peer.counters.snapshot_ends(self.direction, Some(self.began.elapsed()));
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.peer.counters.snapshot_ends(self.direction, None);
        }
    }
}

/// The database of an incoming snapshot. It has no length or checksum: truncation shows as a read error.
pub struct SnapshotBody {
    body: PlainBody,
    /// The first bytes of the database, which were read together with the `MsgSnap`.
    rest: Bytes,
    idle: Duration,
    received: u64,
}

impl SnapshotBody {
    /// Wraps a request body. `idle` is the timeout for each read.
    pub fn new(body: PlainBody, idle: Duration) -> SnapshotBody {
        SnapshotBody { body, rest: Bytes::new(), idle, received: 0 }
    }

    /// The next chunk, never empty; `None` at the end.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let bytes = match std::mem::take(&mut self.rest) {
            rest if !rest.is_empty() => Some(rest),
            _ => body::next(&mut self.body, self.idle).await.map_err(io::Error::other)?,
        };
        self.received += bytes.as_ref().map_or(0, Bytes::len) as u64;
        Ok(bytes)
    }

    /// Returns the number of database bytes received so far, excluding the `MsgSnap`.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// Reads the raft message at the start of the body, and returns it with its encoded size.
    pub(crate) async fn message(&mut self) -> io::Result<(Message, u64)> {
        let mut decoder = MessageDecoder::limited(MESSAGE_MAX);
        while let Some(bytes) = self.next().await? {
            decoder.push(bytes);
            if let Some(message) = decoder.decode().map_err(io::Error::other)? {
                self.rest = decoder.into_rest();
                let size = self.received - self.rest.len() as u64;
                self.received = 0;
                return Ok((message, size));
            }
        }
        let text = if self.received == 0 { "EOF" } else { "unexpected EOF" };
        Err(io::Error::new(io::ErrorKind::UnexpectedEof, text))
    }
}

impl std::fmt::Debug for SnapshotBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotBody").field("received", &self.received).finish_non_exhaustive()
    }
}
