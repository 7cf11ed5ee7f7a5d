//! The reasons for which a server connection ends.

use std::io;

use crate::codec::frame::ProtocolError;

/// Why a connection ended.
#[derive(Debug)]
pub enum Closed {
    /// The client closed the connection, or a graceful shutdown completed.
    Done,
    /// The client did not send a valid HTTP/2 preface (`Some`), or the handshake timed out
    /// (`None`).
    Handshake(Option<ProtocolError>),
    /// The client broke the rules of HTTP/2.
    Error(ProtocolError),
    /// The socket failed.
    Io(io::Error),
    /// The client pinged too often.
    TooManyPings,
    /// The client exceeded the rate limit for stream resets, control frames or window updates.
    Flood,
    /// The client did not read what we wrote in the time allowed.
    WriteStall,
    /// Our ping was not answered in time.
    KeepaliveTimeout,
    /// Calls were still open when the grace period of a graceful shutdown ended.
    DrainTimeout,
}
