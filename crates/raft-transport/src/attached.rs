//! The sending side of a raft stream. A peer opens the stream with a GET request, and our endless
//! response body carries batches of raft messages to that peer.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use etch_api::pb::raftpb::Message;
use http_body::{Body, Frame};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::BoxError;
use crate::codec::{AppendEncoder, Encoder, MessageEncoder};
use crate::event::Event;
use crate::peer::{Peer, StreamKind};
use crate::transport::Transport;

/// The target size of a batch of encoded messages. The last message of a batch may take it past
/// this size.
const BATCH_BYTES: usize = 256 * 1024;
/// The encoding buffer is freed instead of reused after a batch larger than this.
const BUFFER_BYTES_MAX: usize = 1 << 20;

/// The response body of a raft stream that a peer has opened. It is dropped when the connection
/// ends.
pub(crate) struct AttachedStream {
    transport: Arc<Transport>,
    peer: Arc<Peer>,
    kind: StreamKind,
    serial: u64,
    encoder: Encoder,
    heartbeat: Interval,
    batch: VecDeque<Message>,
    buffer: BytesMut,
}

impl AttachedStream {
    pub(crate) fn new(
        transport: Arc<Transport>,
        peer: Arc<Peer>,
        kind: StreamKind,
        serial: u64,
    ) -> AttachedStream {
        let encoder = match kind {
            StreamKind::Append => Encoder::Append(AppendEncoder::default()),
            StreamKind::Message => Encoder::Message(MessageEncoder),
        };
        let every = transport.settings().link_heartbeat();
        let mut heartbeat = interval_at(Instant::now() + every, every);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (batch, buffer) = Default::default();
        AttachedStream { transport, peer, kind, serial, encoder, heartbeat, batch, buffer }
    }
}

impl Body for AttachedStream {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        let this = self.get_mut();
        if this.heartbeat.poll_tick(cx).is_ready() {
            this.encoder.encode_heartbeat(&mut this.buffer);
            // Registers the waker with the timer again.
            let _ = this.heartbeat.poll_tick(cx);
        }
        let polled = this.peer.poll_batch(this.kind, this.serial, BATCH_BYTES, &mut this.batch, cx);
        if polled.is_ready() && this.batch.is_empty() {
            return Poll::Ready(None);
        }
        // Reserve once, because growing the buffer would copy the messages that are already in it.
        this.buffer.reserve(this.batch.iter().map(crate::queue::size).sum());
        for message in this.batch.drain(..) {
            this.encoder.encode(&message, &mut this.buffer);
        }
        if this.buffer.is_empty() {
            return Poll::Pending;
        }
        let bytes = this.buffer.split().freeze();
        if bytes.len() > BUFFER_BYTES_MAX {
            this.buffer = BytesMut::new();
        }
        this.peer.counters.sent_bytes.fetch_add(bytes.len() as u64, Relaxed);
        Poll::Ready(Some(Ok(Frame::data(bytes))))
    }
}

impl Drop for AttachedStream {
    fn drop(&mut self) {
        if !self.peer.detach(self.kind, self.serial) {
            return;
        }
        // Count a lost stream as a send failure, because at least its next link heartbeat is lost.
        self.peer.counters.sent_failures.fetch_add(1, Relaxed);
        let member = self.peer.id;
        let stream = self.kind.name();
        let error = "the connection was closed".to_owned();
        self.transport.log(Event::StreamLost { member, stream, writes: true, error });
        self.transport.deactivate(&self.peer, "write", stream, "the connection was closed");
        // Report the peer as unreachable even if the queue was empty, because the last messages may
        // not have arrived.
        self.transport.owner().unreachable(member);
    }
}
