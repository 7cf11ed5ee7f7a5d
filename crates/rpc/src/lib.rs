//! A gRPC server over HTTP/2 that does not interpret messages: a [`Handler`] receives requests as
//! bytes and returns responses as bytes. [`client`] is the matching client, for the gRPC proxy.
//!
//! This crate implements framing, flow control, the error texts and codes of Go's gRPC server, and
//! limits against abuse. [`stop`] has the rules of a graceful stop. The caller is responsible for
//! etcd's messages, permissions, TLS and listening sockets.
//!
//! Everything runs on one thread: a connection is a future for a tokio `LocalRuntime` (or a
//! `LocalSet`), and is not `Send`. A unary call needs no task of its own. The connection passes all
//! calls that have arrived to [`Handler::unary`], then calls [`Handler::batch_end`]. The handler
//! completes each [`Responder`] when the response is ready. All responses that are ready when the
//! connection's task next runs are sent in one write.

mod admission;
mod call;
pub mod client;
mod clock;
mod closed;
mod codec;
mod connection;
mod deadline;
mod deframe;
mod ending;
mod flood;
mod gzip;
mod http2;
mod intake;
mod limits;
mod local;
mod payload;
mod plain;
mod plain_body;
pub mod probe;
pub mod proxy_notice;
mod quantum;
mod read_turns;
mod responder;
mod shared;
mod sniff;
mod stats;
mod status;
pub mod stop;
mod stream;
mod wire;

pub use admission::Permits;
pub use call::{CallInfo, Handler, LocalFuture, Peer, Route};
pub use closed::Closed;
pub use codec::frame::{ProtocolError, Reason};
pub use connection::serve_connection;
pub use gzip::packed_page;
pub use http2::{InvalidBase64, TimeoutError, check_binary, parse_timeout};
pub use limits::Limits;
pub use local::LocalStream;
pub use payload::{CollectedResponse, MessageBuf, Payload, PayloadSource};
pub use plain::{BoxError, PlainBody};
pub use plain_body::Buffered;
pub use read_turns::{after_read_turns, input_lag};
pub use responder::{Asked, LocalReply, Responder};
pub use sniff::{Protocol, Rewind, sniff};
pub use stats::{Counter, Stats};
pub use status::{Code, Status};
pub use stream::{MessageStream, StreamSender, local_stream};
