//! The limits of one connection, with etcd's defaults where etcd has the same limit.

use std::time::Duration;

use crate::admission::Permits;

/// Bounds on one connection. Every queue in this crate is bounded by a field
/// of this, and the field says what happens when it is full.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Calls at a time; more are refused with `REFUSED_STREAM`, which clients retry. A call counts
    /// until its response has ended, even after the client has reset it, so frequent resets do not
    /// let a client start more work.
    pub max_concurrent_streams: u32,
    /// Size of a request's header list as HTTP/2 counts it; more is 431.
    pub max_header_bytes: u32,
    /// The largest message received; a larger one ends its call with
    /// `ResourceExhausted`. etcd: max-request-bytes + 512 KiB.
    pub max_recv_message: usize,
    /// The largest message sent.
    pub max_send_message: usize,
    /// Flow-control window of a stream, for what we receive; at least 65,535. A request can send this much before it is
    /// admitted.
    pub initial_stream_window: u32,
    /// Flow-control window of the connection, for what we receive. This much can still arrive after the connection has
    /// been throttled.
    pub initial_connection_window: u32,
    /// Bytes of large requests of one connection that are being received or wait for their answer. Further ones wait:
    /// their flow-control windows are not opened.
    pub admitted_bytes: usize,
    /// The same for all connections with clones of these limits.
    pub admitted_in_process: Permits,
    /// Bytes of incomplete messages, on one connection; beyond it a call that brings more ends with
    /// `ResourceExhausted`. It is above the sum of what flow control lets in: the admitted requests, the connection's
    /// window, and 256 bytes for each stream.
    pub max_partial_bytes: usize,
    /// The same for all connections of a thread. Beyond it, connections that hold more than
    /// `fair_partial_bytes` are refused more; beyond twice this limit all are.
    pub max_partial_bytes_all: usize,
    /// A connection's share while the thread is above that limit: room for a few of the largest requests.
    pub fair_partial_bytes: usize,
    /// Bytes handed to HTTP/2 and not yet taken by the socket. Beyond it
    /// large replies and streams wait, and while the socket takes nothing no
    /// further requests are read.
    pub send_buffer: usize,
    /// Bytes queued on one stream before [`crate::StreamSender::send`] waits.
    pub stream_send_buffer: usize,
    /// Bytes read before calls are dispatched and responses written.
    pub read_per_turn: usize,
    /// The shortest time between a client's pings while it has calls; the third ping that comes too
    /// early ends the connection with `too_many_pings`.
    pub keepalive_min_time: Duration,
    /// Whether that interval also applies without open calls, instead of two hours.
    pub keepalive_permit_without_stream: bool,
    /// Silence after which we ping the client; `None` never.
    pub keepalive_interval: Option<Duration>,
    /// How long after that ping without any byte the connection is closed.
    pub keepalive_timeout: Duration,
    /// Time for the HTTP/2 preface and settings to arrive.
    pub handshake_timeout: Duration,
    /// How long writes to the socket may be blocked; `None` is unlimited, as in etcd.
    pub write_stall_timeout: Option<Duration>,
    /// How long calls may go on after the drain signal.
    pub drain_grace: Duration,
    /// The same for streams that only wait ([`crate::Handler::only_waits`]) once no other call is left, and the time for
    /// the last answer to get out.
    pub drain_idle_grace: Duration,
    /// Streams reset by us for the client's errors, in a connection's life.
    pub max_local_error_reset: usize,
    /// RST_STREAM frames a second (twice as many at once), those that the
    /// client makes us send among them, beyond two for each stream that was open.
    pub max_resets_per_second: u32,
    /// PING, SETTINGS, PRIORITY, empty or padded DATA and unknown frames a
    /// second (twice as many at once).
    pub max_control_per_second: u32,
    /// WINDOW_UPDATE frames a second (twice as many at once) beyond two for
    /// each stream, for each message sent and for each KiB of them.
    pub max_window_updates_per_second: u32,
    /// How many streams that we closed first are remembered, so that their frames in flight are no error.
    pub max_ended_early: usize,
}

impl Limits {
    /// The defaults for this message size, with room for several of the largest messages at a time.
    pub fn for_messages(max_recv_message: usize) -> Limits {
        let usual = Limits::default();
        let room = |least: usize, messages| least.max(max_recv_message.saturating_mul(messages));
        Limits {
            max_recv_message,
            max_partial_bytes: room(usual.max_partial_bytes, 4),
            max_partial_bytes_all: room(usual.max_partial_bytes_all, 16),
            fair_partial_bytes: room(usual.fair_partial_bytes, 2),
            ..usual
        }
    }

    /// The same without gRPC's ping policy, for other clients. The flood limits still apply.
    pub fn without_ping_policy(&self) -> Limits {
        Limits {
            keepalive_min_time: Duration::ZERO,
            keepalive_permit_without_stream: true,
            ..self.clone()
        }
    }

    /// How long calls that do not use HTTP/2 may run after the drain signal. It leaves time to send their responses.
    pub fn call_grace(&self) -> Duration {
        self.drain_grace.saturating_sub(self.drain_idle_grace)
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            max_concurrent_streams: 1 << 16,
            max_header_bytes: 64 * 1024,
            max_recv_message: 1_572_864 + 512 * 1024,
            max_send_message: i32::MAX as usize,
            initial_stream_window: 64 * 1024,
            initial_connection_window: 4 * 1024 * 1024,
            admitted_bytes: 16 * 1024 * 1024,
            admitted_in_process: Permits::new(64 * 1024 * 1024),
            max_partial_bytes: 48 * 1024 * 1024,
            max_partial_bytes_all: 128 * 1024 * 1024,
            fair_partial_bytes: 4 * 1024 * 1024,
            send_buffer: 1024 * 1024,
            stream_send_buffer: 256 * 1024,
            read_per_turn: 128 * 1024,
            keepalive_min_time: Duration::from_secs(5),
            keepalive_permit_without_stream: false,
            keepalive_interval: Some(Duration::from_secs(2 * 60 * 60)),
            keepalive_timeout: Duration::from_secs(20),
            handshake_timeout: Duration::from_secs(10),
            write_stall_timeout: None,
            drain_grace: Duration::from_secs(10),
            drain_idle_grace: Duration::from_millis(500),
            max_local_error_reset: 1000,
            max_resets_per_second: 10_000,
            max_control_per_second: 1_000,
            max_window_updates_per_second: 5_000,
            max_ended_early: 1 << 16,
        }
    }
}
