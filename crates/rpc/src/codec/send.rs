//! Encodes responses into frames. A small response is encoded at once if flow control allows it.
//! Other responses are queued, and their streams send round-robin as the client's windows open.
//! Large responses have the lowest priority, and `crate::quantum` sets their budget.
//!
//! As in etcd, each message begins a new DATA frame, and only the frame size or flow control splits
//! a message that is in memory. Clients such as Erlang's eetcd decode one message from each frame.

use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::HeaderMap;

use super::Mux;
use super::frame::{MAX_FRAME, Reason, flag, head, kind};
use super::hpack::encode::Encoder;
use super::item::{Item, STEP};
use super::output::Output;
use super::streams::{Buffers, End, Key, Stream, remember};
use crate::http2::ContentType;
use crate::payload::{Kind, PREFIX, Payload, prefix};
use crate::responder::Inner;
use crate::status::{Code, Status, encoded_code, encoded_message};

/// The result of reading a request body.
pub(crate) enum Read {
    Data(Bytes),
    /// The client has finished sending the request body.
    End,
    /// The stream was closed or reset.
    Gone,
}

/// The result of a stream's turn to send.
enum Visit {
    /// The stream has more data to send.
    Again,
    /// The stream is closed, or has no more data or no send window.
    Over,
    /// The stream's payload source is not ready, and will wake the connection when it is.
    Waits,
    /// The connection's window is used up.
    Full,
}

impl Mux {
    /// Sends a unary response at once if it is in memory, fits into one frame, and flow control
    /// allows it. Otherwise returns the payload as `Err`, for the caller to queue.
    pub(crate) fn answer(
        &mut self,
        key: Key,
        content: &ContentType,
        payload: Payload,
        len: usize,
    ) -> Result<(), Payload> {
        let size = PREFIX + len;
        let window = self.send_window;
        let Some(stream) = self.streams.get(key) else { return Ok(()) };
        if size > MAX_FRAME || size as i64 > stream.send_window.min(window) {
            return Err(payload);
        }
        if matches!(payload.0, Kind::Lazy(_)) {
            return Err(payload);
        }
        self.send_window -= size as i64;
        self.put_response(key, content);
        self.out.put(&head(size, kind::DATA, 0, key.id));
        match payload.0 {
            Kind::Framed(framed) => self.out.put_piece(framed),
            Kind::One(message) => {
                self.out.put(&prefix(len));
                self.out.put_piece(message);
            }
            Kind::Pieces(pieces) => {
                self.out.put(&prefix(len));
                pieces.into_iter().for_each(|piece| self.out.put_piece(piece));
            }
            Kind::Lazy(_) => {}
        }
        self.sent.any = true;
        self.sent.bytes += size as u64;
        self.has_sent_small = true;
        self.put_end(key, End::Status(Status::OK));
        Ok(())
    }

    /// Queues a unary response for when the client's windows open. The call ends once it is sent.
    pub(crate) fn answer_later(
        &mut self,
        key: Key,
        content: &ContentType,
        item: Item,
        call: Inner,
    ) {
        if !self.is_open(key) {
            return;
        }
        self.put_response(key, content);
        if let Some(more) = self.more(key) {
            more.call = Some(call);
            more.end = End::Status(Status::OK);
            // A response that needs several turns to send counts as large, even if it is all in
            // memory.
            more.is_large = item.remaining() > STEP;
        }
        self.push(key, item);
    }

    /// Ends a call with a trailers-only response.
    pub(crate) fn refuse(&mut self, key: Key, http: u16, status: &Status, content: &ContentType) {
        if !self.is_open(key) {
            return;
        }
        let mut block = self.begin_block();
        self.encoder.status(http, &mut block);
        put_content_type(&mut self.encoder, content, &mut block);
        put_status(&mut self.encoder, status, &mut block);
        self.put_block(key.id, true, block);
        self.ended(key);
    }

    /// Writes the response headers, unless they were sent.
    pub(crate) fn put_response(&mut self, key: Key, content: &ContentType) {
        let Some(stream) = self.streams.get(key) else { return };
        if !std::mem::replace(&mut stream.opened, true) {
            let mut block = self.begin_block();
            self.encoder.status(200, &mut block);
            put_content_type(&mut self.encoder, content, &mut block);
            if content.is_compressed() {
                self.encoder.field(b"grpc-encoding", b"gzip", &mut block);
            }
            self.put_block(key.id, false, block);
        }
    }

    /// Returns whether the stream's response headers were sent.
    pub(crate) fn has_responded(&mut self, key: Key) -> bool {
        self.streams.get(key).is_some_and(|stream| stream.opened)
    }

    /// Writes the headers of a response that is not gRPC.
    pub(crate) fn put_plain(&mut self, key: Key, head: &http::response::Parts, ended: bool) {
        let Some(stream) = self.streams.get(key) else { return };
        stream.opened = true;
        let mut block = self.begin_block();
        self.encoder.status(head.status.as_u16(), &mut block);
        put_fields(&mut self.encoder, &head.headers, &mut block);
        self.put_block(key.id, ended, block);
        if ended {
            self.ended(key);
        }
    }

    /// Queues a message on a stream. The message is sent when the connection's task next runs.
    pub(crate) fn push(&mut self, key: Key, item: Item) {
        let n = item.remaining();
        if n == 0 {
            return;
        }
        let Some(more) = self.more(key) else { return };
        more.queued += n;
        more.is_large |= matches!(item, Item::Lazy(_));
        let is_small = !more.is_large;
        more.outbox.push_back(item);
        self.has_sent_small |= is_small;
        self.enter_ring(key);
    }

    /// Marks the stream's response as large, which lowers the priority of all its messages.
    pub(crate) fn send_large(&mut self, key: Key) {
        if let Some(more) = self.more(key) {
            more.is_large = true;
        }
    }

    /// Queues the call's status after its messages.
    pub(crate) fn finish_call(&mut self, key: Key, status: Status, content: &ContentType) {
        let Some(stream) = self.streams.get(key) else { return };
        if stream.opened {
            self.finish(key, End::Status(status));
        } else {
            self.refuse(key, 200, &status, content);
        }
    }

    /// Queues the end of the stream after its data.
    pub(crate) fn finish(&mut self, key: Key, end: End) {
        let Some(stream) = self.streams.get(key) else { return };
        match &mut stream.more {
            Some(more) if more.queued > 0 => more.end = end,
            _ => self.put_end(key, end),
        }
    }

    /// Bytes queued on a stream.
    pub(crate) fn queued(&mut self, key: Key) -> usize {
        let more = self.streams.get(key).and_then(|stream| stream.more.as_ref());
        more.map_or(0, |more| more.queued)
    }

    /// Whether a stream has queued bytes, or the connection has frames that it has not written.
    pub(crate) fn has_unsent(&mut self, key: Key) -> bool {
        self.out.pending() > 0 || self.queued(key) > 0
    }

    /// Ready when the stream is gone: both sides have ended it, or one has reset it.
    pub(crate) fn poll_gone(&mut self, key: Key, cx: &Context<'_>) -> Poll<()> {
        let Some(more) = self.more(key) else { return Poll::Ready(()) };
        add(&mut more.gone, cx.waker());
        Poll::Pending
    }

    /// Registers `waker` to be woken when the stream's send queue has room or the stream closes.
    pub(crate) fn wait_for_room(&mut self, key: Key, waker: &Waker) {
        let Some(more) = self.more(key) else { return waker.wake_by_ref() };
        add(&mut more.room, waker);
    }

    /// Ready when nothing is queued on the stream, or it is gone.
    pub(crate) fn poll_drained(&mut self, key: Key, cx: &Context<'_>) -> Poll<()> {
        if self.queued(key) == 0 {
            return Poll::Ready(());
        }
        self.wait_for_room(key, cx.waker());
        Poll::Pending
    }

    /// Switches a stream to buffering: its received data is from now on kept for a reader, instead
    /// of being emitted as events.
    pub(crate) fn attach(&mut self, key: Key) {
        if let Some(stream) = self.streams.get(key) {
            stream.attached = true;
            let more = stream.more.get_or_insert_default();
            more.inbox_ended = false;
        }
    }

    /// Buffers data for the stream's reader that was emitted as an event before [`Mux::attach`] was
    /// called.
    pub(crate) fn put_unread(&mut self, key: Key, data: Bytes, ended: bool) {
        let stream = self.streams.get(key).filter(|stream| stream.attached);
        let Some(more) = stream.and_then(|stream| stream.more.as_mut()) else {
            // The stream has no reader, so discard the data and return its bytes to the
            // connection's receive window.
            return self.release(data.len() as u32);
        };
        more.put_unread(data, ended);
    }

    /// Reads the next part of a body, and returns its bytes to the window.
    pub(crate) fn poll_read(&mut self, key: Key, cx: &Context<'_>) -> Poll<Read> {
        let Some(more) = self.more(key) else { return Poll::Ready(Read::Gone) };
        let Some(data) = more.take_unread() else {
            if more.inbox_ended {
                return Poll::Ready(Read::End);
            }
            remember(&mut more.reader, cx.waker());
            return Poll::Pending;
        };
        let len = data.len() as u32;
        self.release(len);
        self.release_stream(key, len);
        Poll::Ready(Read::Data(data))
    }

    /// Requeues the streams whose payload source was not ready. Must be called on every poll of the
    /// connection.
    pub(crate) fn resume_waiting(&mut self) {
        for key in std::mem::take(&mut self.waiting) {
            if let Some(stream) = self.streams.get(key) {
                stream.in_ring = false;
            }
            self.enter_ring(key);
        }
    }

    /// Encodes the streams' data round-robin until the output buffer holds `most` bytes. Large
    /// responses come last, and their bytes are deducted from the budget `large`. While budget
    /// remains, one large response gets a turn even if small responses have just filled the buffer.
    pub(crate) fn pump(&mut self, most: usize, large: &mut usize, cx: &Context<'_>) {
        if self.out.pending() >= most {
            return;
        }
        while self.out.pending() < most && self.send_next(|mux| &mut mux.ring, cx) {}
        while *large > 0 {
            let before = self.out.pending();
            if !self.send_next(|mux| &mut mux.large_ring, cx) {
                return;
            }
            *large = large.saturating_sub(self.out.pending() - before);
            if self.out.pending() >= most {
                return;
            }
        }
    }

    /// Lets the next stream in a round-robin queue send. Returns `false` if the queue is empty or
    /// the connection's send window is used up.
    fn send_next(
        &mut self,
        ring: impl Fn(&mut Mux) -> &mut VecDeque<Key>,
        cx: &Context<'_>,
    ) -> bool {
        let Some(key) = ring(self).pop_front() else { return false };
        match self.visit(key, cx) {
            Visit::Again => ring(self).push_back(key),
            Visit::Over => {
                if let Some(stream) = self.streams.get(key) {
                    stream.in_ring = false;
                }
            }
            Visit::Waits => self.waiting.push(key),
            Visit::Full => {
                ring(self).push_front(key);
                return false;
            }
        }
        true
    }

    fn visit(&mut self, key: Key, cx: &Context<'_>) -> Visit {
        if self.send_window <= 0 {
            return Visit::Full;
        }
        let Some(stream) = self.streams.get(key) else { return Visit::Over };
        let Some(more) = &mut stream.more else { return Visit::Over };
        if stream.send_window <= 0 {
            return Visit::Over;
        }
        let window = stream.send_window.min(self.send_window) as usize;
        let (n, written) = more.write(key.id, window, &mut self.out, cx);
        stream.send_window -= n as i64;
        self.send_window -= n as i64;
        self.sent.bytes += n as u64;
        self.sent.any |= n > 0;
        if let Err(status) = written {
            if status == Status::NOT_PROCESSED {
                self.sent.is_broken = true;
                more.queued = 0;
                return Visit::Over;
            }
            // The payload source failed in the middle of a message. Discard the queued data and end
            // the call with the error.
            more.outbox.clear();
            more.queued = 0;
            more.end = End::Status(status);
        }
        if more.queued < self.limits.stream_send_buffer {
            more.room.drain(..).for_each(Waker::wake);
        }
        if more.queued > 0 {
            return if n == 0 { Visit::Waits } else { Visit::Again };
        }
        let end = std::mem::take(&mut more.end);
        self.put_end(key, end);
        Visit::Over
    }

    /// Queues a stream for sending if it has data and a window.
    pub(super) fn enter_ring(&mut self, key: Key) {
        if let Some(stream) = self.streams.get(key)
            && !stream.in_ring
            && stream.send_window > 0
            && let Some(more) = stream.more.as_ref().filter(|more| more.queued > 0)
        {
            stream.in_ring = true;
            let ring = if more.is_large { &mut self.large_ring } else { &mut self.ring };
            ring.push_back(key);
        }
    }

    /// Answers oversized headers with status 431.
    pub(super) fn refuse_large_head(&mut self, id: u32, ended: bool) {
        let mut block = self.begin_block();
        self.encoder.status(431, &mut block);
        self.put_block(id, true, block);
        if !ended {
            self.put_reset(id, Reason::NO_ERROR);
            self.early.insert(id);
        }
    }

    fn more(&mut self, key: Key) -> Option<&mut Buffers> {
        Some(self.streams.get(key)?.more.get_or_insert_default())
    }

    fn put_end(&mut self, key: Key, end: End) {
        match end {
            End::Open => return,
            End::Bare => self.out.put(&head(0, kind::DATA, flag::END_STREAM, key.id)),
            End::Status(status) => {
                let mut block = self.begin_block();
                put_status(&mut self.encoder, &status, &mut block);
                self.put_block(key.id, true, block);
            }
            End::Trailers(fields) => {
                let mut block = self.begin_block();
                put_fields(&mut self.encoder, &fields, &mut block);
                self.put_block(key.id, true, block);
            }
        }
        self.ended(key);
    }

    /// Removes a stream after the server has sent END_STREAM. If the client has not ended its side,
    /// resets the stream and discards further data.
    fn ended(&mut self, key: Key) {
        self.sent.any = true;
        if let Some(Stream { recv_ended: false, .. }) = self.remove(key) {
            self.put_reset(key.id, Reason::NO_ERROR);
            self.early.insert(key.id);
        }
    }

    fn begin_block(&mut self) -> Vec<u8> {
        let mut block = std::mem::take(&mut self.scratch);
        block.clear();
        self.encoder.begin(&mut block);
        block
    }

    /// Writes a header block, in as many frames as it takes.
    fn put_block(&mut self, id: u32, ended: bool, block: Vec<u8>) {
        let ended = if ended { flag::END_STREAM } else { 0 };
        let (first, mut rest) = block.split_at(block.len().min(MAX_FRAME));
        let last = |rest: &[u8]| if rest.is_empty() { flag::END_HEADERS } else { 0 };
        self.out.put(&head(first.len(), kind::HEADERS, ended | last(rest), id));
        self.out.put(first);
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(rest.len().min(MAX_FRAME));
            self.out.put(&head(part.len(), kind::CONTINUATION, last(rest), id));
            self.out.put(part);
        }
        self.scratch = block;
    }
}

impl Buffers {
    /// Writes the frames of one turn, as far as the window allows, and returns the number of bytes.
    fn write(
        &mut self,
        id: u32,
        window: usize,
        out: &mut Output,
        cx: &Context<'_>,
    ) -> (usize, Result<(), Status>) {
        let mut written = 0;
        while written < window.min(STEP)
            && let Some(item) = self.outbox.front_mut()
        {
            // The end of the turn never shortens a frame.
            let room = (STEP - written).max(MAX_FRAME).min(window - written);
            let n = match item.write_frame(id, room, out, cx) {
                Ok(0) => break,
                Ok(n) => n,
                Err(status) => return (written, Err(status)),
            };
            self.queued -= n;
            written += n;
            if item.remaining() == 0 {
                self.outbox.pop_front();
            }
        }
        (written, Ok(()))
    }
}

fn add(wakers: &mut Vec<Waker>, waker: &Waker) {
    if !wakers.iter().any(|there| there.will_wake(waker)) {
        wakers.push(waker.clone());
    }
}

fn put_content_type(encoder: &mut Encoder, content: &ContentType, block: &mut Vec<u8>) {
    match content {
        ContentType::Grpc => encoder.content_type(block),
        ContentType::With(value) | ContentType::Compressed(value) => {
            encoder.field(b"content-type", value.as_bytes(), block)
        }
    }
}

fn put_status(encoder: &mut Encoder, status: &Status, block: &mut Vec<u8>) {
    if status.code == Code::Ok && status.message.is_empty() {
        return encoder.status_ok(block);
    }
    encoder.field(b"grpc-status", encoded_code(status).as_bytes(), block);
    encoder.field(b"grpc-message", encoded_message(status).as_bytes(), block);
}

fn put_fields(encoder: &mut Encoder, fields: &HeaderMap, block: &mut Vec<u8>) {
    for (name, value) in fields {
        encoder.field(name.as_str().as_bytes(), value.as_bytes(), block);
    }
}
