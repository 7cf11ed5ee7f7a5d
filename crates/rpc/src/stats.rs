//! Counters for the metrics. Each thread has its own `Stats` and is its only writer, so an addition needs no
//! atomic instruction; a scrape adds them up.

use std::sync::atomic::{AtomicU64, Ordering};

/// A counter with one writing thread and any number of readers.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds `n`. To be called from the owning thread alone.
    pub fn add(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_add(n), Ordering::Relaxed);
    }

    /// Subtracts `n`, for gauges.
    pub fn sub(&self, n: u64) {
        self.0.store(self.0.load(Ordering::Relaxed).wrapping_sub(n), Ordering::Relaxed);
    }

    /// Returns the current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one thread's connections, on cache lines that no other thread writes.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Stats {
    /// Connections that finished the HTTP/2 handshake.
    pub connections_opened: Counter,
    /// Connections open now.
    pub connections: Counter,
    /// gRPC calls begun, unary and streaming.
    pub calls: Counter,
    /// Calls whose answer has not ended yet.
    pub calls_in_flight: Counter,
    /// Bytes of incomplete messages.
    pub partial_bytes: Counter,
    /// Messages received whole.
    pub messages_in: Counter,
    /// Messages sent or queued to send.
    pub messages_out: Counter,
    /// Bytes of the messages received, without framing.
    pub message_bytes_in: Counter,
    /// Bytes of the messages sent, without framing.
    pub message_bytes_out: Counter,
    /// Bytes read from sockets, after TLS decryption.
    pub wire_bytes_in: Counter,
    /// Bytes written to sockets, before TLS encryption.
    pub wire_bytes_out: Counter,
    /// Connections closed for breaking a limit (pings, floods, stalls).
    pub connections_cut: Counter,
}

impl Stats {
    /// Counts a request message of `len` bytes. A JSON request counts with its length in protobuf.
    pub fn count_received(&self, len: usize) {
        self.messages_in.add(1);
        self.message_bytes_in.add(len as u64);
    }

    /// Counts a response message of `len` bytes.
    pub fn count_sent(&self, len: usize) {
        self.messages_out.add(1);
        self.message_bytes_out.add(len as u64);
    }
}
