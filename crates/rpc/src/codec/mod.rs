//! The server side of HTTP/2 (RFC 9113) as a state machine without sockets. Input: received bytes
//! ([`Mux::receive`]) and responses. Output: requests and data as events, and bytes to send
//! ([`Mux::out`]).
//!
//! It is optimised for many small calls: a header block that was seen before is not parsed again,
//! and a small response is appended to the output at once.

pub(crate) mod frame;
pub(crate) mod head;
pub(crate) mod hpack;
pub(crate) mod item;
mod output;
mod recv;
pub(crate) mod send;
pub(crate) mod streams;
#[cfg(test)]
mod tests;
mod window;

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use http::HeaderValue;

use self::frame::{DEFAULT_WINDOW, Reason, kind, setting};
use self::head::{Head, Heads};
use self::hpack::decode::{Decoder, Fields};
use self::hpack::encode::Encoder;
pub(crate) use self::output::Output;
use self::recv::Block;
use self::streams::{EndedEarly, Key, Stream, Streams};
use crate::flood::{Counts, Sent};
use crate::limits::Limits;

/// An event decoded from received frames.
pub(crate) enum Event {
    /// The headers of a new request.
    Request { key: Key, head: Rc<Head>, timeout: Option<HeaderValue>, ended: bool },
    /// A part of a request body.
    Data { key: Key, data: Bytes, ended: bool },
    /// The stream was reset, either by the client or by us because of a protocol error.
    Gone { key: Key },
}

/// The state of a graceful shutdown.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drain {
    No,
    /// The first GOAWAY was sent, with a ping to learn when it has arrived.
    Announced,
    /// The final GOAWAY was sent: no new stream is served.
    Last,
}

/// The payload of the ping after the first GOAWAY.
const DRAIN_PING: [u8; 8] = *b"the end?";
/// The payload of keep-alive pings.
const ALIVE_PING: [u8; 8] = *b"at home?";

/// The HTTP/2 state machine of one server connection, which multiplexes its streams.
pub(crate) struct Mux {
    limits: Rc<Limits>,
    pub(crate) out: Output,
    /// The numbers of frames received since the last flood check, by type.
    pub(crate) counts: Counts,
    /// How much was sent since the last flood check. Sent data entitles the client to more pings
    /// and window updates.
    pub(crate) sent: Sent,
    /// Set when a small message is queued. The connection clears this flag before each write.
    pub(crate) has_sent_small: bool,
    streams: Streams,
    early: EndedEarly,
    /// The highest stream ID that the client has used.
    last: u32,
    decoder: Decoder,
    fields: Fields,
    heads: Heads,
    /// A header block that awaits a CONTINUATION frame.
    block: Option<Block>,
    encoder: Encoder,
    scratch: Vec<u8>,
    /// The round-robin queue of streams that have data and a window for it.
    ring: VecDeque<Key>,
    /// The round-robin queue of streams with large responses, which have a lower priority.
    large_ring: VecDeque<Key>,
    /// Streams that cannot send because their payload source was not ready.
    waiting: Vec<Key>,
    /// The send window of a new stream.
    initial_window: i64,
    /// The connection-level flow-control window for sending.
    send_window: i64,
    recv_window: i64,
    unreleased: u32,
    /// Whether the client's first SETTINGS frame has arrived.
    has_settings: bool,
    /// Whether the initial flow-control window of all streams is lowered, because many large
    /// requests are waiting. See [`Mux::throttle`].
    is_throttled: bool,
    /// The number of streams that we have reset because of the client's protocol errors.
    errors: usize,
    drain: Drain,
}

impl Mux {
    /// Creates the state of a new connection, and queues the server's SETTINGS frame.
    pub(crate) fn new(limits: Rc<Limits>) -> Mux {
        let mut mux = Mux {
            out: Output::default(),
            counts: Counts::default(),
            sent: Sent::default(),
            has_sent_small: false,
            streams: Streams::new(),
            early: EndedEarly::new(limits.max_ended_early),
            last: 0,
            decoder: Decoder::new(),
            fields: Fields::new(limits.max_header_bytes as usize),
            heads: Heads::default(),
            block: None,
            encoder: Encoder::new(),
            scratch: Vec::new(),
            ring: VecDeque::new(),
            large_ring: VecDeque::new(),
            waiting: Vec::new(),
            initial_window: i64::from(DEFAULT_WINDOW),
            send_window: i64::from(DEFAULT_WINDOW),
            recv_window: i64::from(DEFAULT_WINDOW),
            unreleased: 0,
            has_settings: false,
            is_throttled: false,
            errors: 0,
            drain: Drain::No,
            limits,
        };
        mux.greet();
        mux
    }

    fn greet(&mut self) {
        let settings = [
            (setting::MAX_CONCURRENT_STREAMS, self.limits.max_concurrent_streams),
            (setting::INITIAL_WINDOW_SIZE, self.stream_window()),
            (setting::MAX_HEADER_LIST_SIZE, self.limits.max_header_bytes),
        ];
        self.out.put(&frame::head(6 * settings.len(), kind::SETTINGS, 0, 0));
        for (id, value) in settings {
            self.out.put(&id.to_be_bytes());
            self.out.put(&value.to_be_bytes());
        }
        let window = self.limits.initial_connection_window;
        if window > DEFAULT_WINDOW {
            self.release_at(window - DEFAULT_WINDOW, 1);
        }
    }

    /// Returns the highest stream ID that the client has used.
    pub(crate) fn last_stream(&self) -> u32 {
        self.last
    }

    /// Returns the counts of received frames, and resets them.
    pub(crate) fn take_counts(&mut self) -> Counts {
        Counts { open: self.streams.len() as u32, ..std::mem::take(&mut self.counts) }
    }

    pub(crate) fn is_open(&self, key: Key) -> bool {
        self.streams.contains(key)
    }

    /// Whether any stream has data and a window for it, not counting large responses.
    pub(crate) fn wants_to_send(&self) -> bool {
        !self.ring.is_empty() && self.send_window > 0
    }

    /// Returns whether any stream with a large response has data and a flow-control window for it.
    pub(crate) fn wants_to_send_large(&self) -> bool {
        !self.large_ring.is_empty() && self.send_window > 0
    }

    /// Returns the number of buffered output bytes and the number of streams that are ready to
    /// send. If either grows, the connection's task must be woken.
    pub(crate) fn work(&self) -> (usize, usize) {
        (self.out.pending(), self.ring.len() + self.large_ring.len())
    }

    /// Returns the limit on the bytes that are buffered for writing to the socket.
    pub(crate) fn send_buffer(&self) -> usize {
        self.limits.send_buffer
    }

    /// Sends a keep-alive ping.
    pub(crate) fn ping(&mut self) {
        self.put_ping(0, &ALIVE_PING);
    }

    fn put_ping(&mut self, flags: u8, payload: &[u8]) {
        self.out.put(&frame::head(8, kind::PING, flags, 0));
        self.out.put(payload);
    }

    /// Begins a graceful shutdown. Requests sent before the client sees the GOAWAY are still served.
    pub(crate) fn drain(&mut self) {
        if self.drain == Drain::No {
            self.drain = Drain::Announced;
            self.goaway((1 << 31) - 1, Reason::NO_ERROR, b"");
            self.put_ping(0, &DRAIN_PING);
        }
    }

    /// Sends the last GOAWAY of a graceful shutdown. The client then knows which of its requests were
    /// not processed, and can safely send them elsewhere.
    pub(crate) fn refuse_later_streams(&mut self) {
        if self.drain != Drain::Last {
            self.drain = Drain::Last;
            self.goaway(self.last, Reason::NO_ERROR, b"");
        }
    }

    /// Whether the graceful shutdown is complete.
    pub(crate) fn is_drained(&self) -> bool {
        self.drain == Drain::Last && self.streams.len() == 0
    }

    pub(crate) fn goaway(&mut self, last: u32, reason: Reason, text: &[u8]) {
        self.out.put(&frame::head(8 + text.len(), kind::GOAWAY, 0, 0));
        self.out.put(&last.to_be_bytes());
        self.out.put(&reason.0.to_be_bytes());
        self.out.put(text);
    }

    /// Closes a stream in both directions with RST_STREAM.
    pub(crate) fn reset(&mut self, key: Key, reason: Reason) {
        if let Some(stream) = self.remove(key) {
            self.put_reset(key.id, reason);
            self.counts.resets += 1;
            if !stream.recv_ended {
                self.early.insert(key.id);
            }
        }
    }

    fn put_reset(&mut self, id: u32, reason: Reason) {
        self.out.put(&frame::head(4, kind::RST_STREAM, 0, id));
        self.out.put(&reason.0.to_be_bytes());
    }

    /// Removes a stream and wakes all tasks that wait for it. Its unread data is returned to the flow-control window.
    fn remove(&mut self, key: Key) -> Option<Stream> {
        let mut stream = self.streams.remove(key)?;
        if let Some(more) = &mut stream.more {
            let unread = more.unread();
            more.wake_all();
            self.release(unread as u32);
        }
        Some(stream)
    }

    /// Removes all streams, when the connection ends.
    pub(crate) fn close(&mut self) {
        let keys: Vec<Key> = self.streams.all().map(|(key, _)| key).collect();
        for key in keys {
            self.remove(key);
        }
        self.ring.clear();
        self.large_ring.clear();
    }
}
