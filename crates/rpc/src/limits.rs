//! The limits of one connection, with etcd's defaults where etcd has the same limit.

use std::time::Duration;

use crate::admission::Permits;

/// The limits of one connection. Every queue in this crate is bounded by one of these fields, whose
/// documentation says what happens when the queue is full.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The maximum number of concurrent calls. Further calls are refused with `REFUSED_STREAM`,
    /// which clients retry. A call counts until its response has ended, even after the client has
    /// reset it, so frequent resets do not let a client start more work.
    pub max_concurrent_streams: u32,
    /// The maximum HTTP/2 header list size of a request. Larger headers are answered with
    /// status 431.
    pub max_header_bytes: u32,
    /// The maximum size of a received message. A larger message ends its call with
    /// `ResourceExhausted`. etcd uses `--max-request-bytes` plus 512 KiB.
    pub max_recv_message: usize,
    /// The maximum size of a sent message, in bytes.
    pub max_send_message: usize,
    /// The initial receive window of a stream, at least 65,535 bytes. A client can send this much
    /// of a request before the request has acquired [`Permits`]. With the 1 MiB that etcd announces
    /// on TLS ports, a crowd of large puts would therefore bypass the limits of memory.
    pub initial_stream_window: u32,
    /// The receive window of the connection. This many bytes can still arrive after the server has
    /// lowered the streams' windows to throttle the client.
    pub initial_connection_window: u32,
    /// The maximum total size of one connection's large requests that are being received or await
    /// their response. Further large requests wait, because their flow-control windows are not
    /// opened.
    pub admitted_bytes: usize,
    /// Limits the total size of the large requests in progress, across all connections that use a
    /// clone of these limits.
    pub admitted_in_process: Permits,
    /// The maximum buffered bytes of incomplete messages on one connection. A call whose data
    /// exceeds the limit ends with `ResourceExhausted`. The limit is above the total that flow
    /// control allows: the admitted requests, the connection's window, and 256 bytes for each
    /// stream.
    pub max_partial_bytes: usize,
    /// The maximum buffered bytes of incomplete messages across all connections of a thread. Above
    /// this limit, further data is refused on connections that buffer more than
    /// `fair_partial_bytes`. Above twice this limit, further data is refused on all connections.
    pub max_partial_bytes_all: usize,
    /// The bytes of incomplete messages that a connection may still buffer while its thread exceeds
    /// `max_partial_bytes_all`. This is enough for a few of the largest requests.
    pub fair_partial_bytes: usize,
    /// The maximum bytes of encoded frames that wait to be written to the socket. At the limit,
    /// large responses and streams wait, and no further requests are read while the socket is
    /// blocked.
    pub send_buffer: usize,
    /// Bytes queued on one stream before [`crate::StreamSender::send`] waits.
    pub stream_send_buffer: usize,
    /// The number of bytes that a connection reads before it ends the batch of calls, writes
    /// responses and yields to other tasks.
    pub read_per_turn: usize,
    /// The shortest time between a client's pings while it has calls; the third ping that comes too
    /// early ends the connection with `too_many_pings`.
    pub keepalive_min_time: Duration,
    /// Whether `keepalive_min_time` also applies to a client without open calls. Otherwise such a
    /// client may ping only every two hours.
    pub keepalive_permit_without_stream: bool,
    /// How long a client may be silent before the server sends a keep-alive ping. `None` disables
    /// these pings.
    pub keepalive_interval: Option<Duration>,
    /// The connection is closed if nothing is received for this long after a keep-alive ping.
    pub keepalive_timeout: Duration,
    /// Time for the HTTP/2 preface and settings to arrive.
    pub handshake_timeout: Duration,
    /// How long writes to the socket may be blocked; `None` is unlimited, as in etcd.
    pub write_stall_timeout: Option<Duration>,
    /// How many streams the server may reset for the client's protocol errors, over the lifetime of
    /// a connection. One more error closes the connection.
    pub max_local_error_reset: usize,
    /// The rate limit for RST_STREAM frames, including those that the client causes the server to
    /// send. The burst is twice the rate. Each second, two resets per open stream are exempt.
    pub max_resets_per_second: u32,
    /// The rate limit for PING, SETTINGS, PRIORITY, empty or padded DATA, and unknown frames. The
    /// burst is twice the rate.
    pub max_control_per_second: u32,
    /// The rate limit for WINDOW_UPDATE frames. The burst is twice the rate. Two frames are exempt
    /// for each new stream, each message sent and each KiB sent.
    pub max_window_updates_per_second: u32,
    /// How many streams are remembered that the server has closed before the client did. Frames
    /// that are still in flight for such a stream are ignored, instead of being protocol errors.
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

    /// Returns these limits without gRPC's minimum ping interval, for HTTP/2 clients that do not
    /// use gRPC. The flood limits still apply.
    pub fn without_ping_policy(&self) -> Limits {
        Limits {
            keepalive_min_time: Duration::ZERO,
            keepalive_permit_without_stream: true,
            ..self.clone()
        }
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
            max_local_error_reset: 1000,
            max_resets_per_second: 10_000,
            max_control_per_second: 1_000,
            max_window_updates_per_second: 5_000,
            max_ended_early: 1 << 16,
        }
    }
}
