//! Delays the gRPC connections of clients that a stopping process has just sent away.
//!
//! A dismissed gRPC client first dials the same address again. If the connection is not ready soon, the
//! client takes another endpoint. A client without another endpoint waits, and is then served. Refusing
//! the connection would instead start that client's backoff, which costs leases.
//!
//! Other connections are not delayed, because health checks must get their answers in time. The
//! protocol is guessed before any TLS handshake, so that the gateway can do the same.

use std::time::Duration;

use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::NEWCOMER_DELAY;
use crate::sniff::{HANDSHAKE, PREFACE};

/// The ALPN extensions in the TLS greetings of gRPC clients. Other clients also offer `http/1.1`.
const GRPC_EXTENSIONS: [&[u8]; 2] =
    [b"\x00\x10\x00\x05\x00\x03\x02h2", b"\x00\x10\x00\x0e\x00\x0c\x08grpc-exp\x02h2"];
/// The length of a TLS record's header, which ends with the length of the record's content.
const RECORD_HEADER_BYTES: usize = 5;
/// How many of a connection's first bytes are examined.
const PEEK_BYTES: usize = 4096;
/// How often to look for the rest of an incomplete greeting.
const PEEK_INTERVAL: Duration = Duration::from_millis(10);

/// Waits for [`NEWCOMER_DELAY`] if the client speaks gRPC. Returns `false` if that client has closed
/// the connection meanwhile.
pub(super) async fn delay(socket: &TcpStream) -> bool {
    timeout(NEWCOMER_DELAY, is_not_grpc(socket)).await.is_ok()
        || socket.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed())
}

/// Completes when the first bytes show another protocol than gRPC, or when the connection has ended.
async fn is_not_grpc(socket: &TcpStream) {
    let mut first = [0; PEEK_BYTES];
    while let Ok(len @ 1..) = socket.peek(&mut first).await {
        match is_grpc(&first[..len]) {
            Some(true) => std::future::pending().await,
            Some(false) => return,
            None => sleep(PEEK_INTERVAL).await,
        }
    }
}

/// Returns whether these first bytes are from a gRPC client, or `None` if more bytes are needed.
fn is_grpc(first: &[u8]) -> Option<bool> {
    if first.first() != Some(&HANDSHAKE) {
        return Some(PREFACE.iter().zip(first).all(|(expected, byte)| expected == byte));
    }
    let [.., high, low] = *first.first_chunk::<RECORD_HEADER_BYTES>()?;
    let record_len = RECORD_HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
    let record = first.get(..record_len.min(PEEK_BYTES))?;
    let has = |extension: &&[u8]| record.windows(extension.len()).any(|bytes| bytes == *extension);
    Some(GRPC_EXTENSIONS.iter().any(has))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn greeting(extension: &[u8]) -> Vec<u8> {
        let content = [&[7; 1500][..], extension, &[7; 20]].concat();
        [&[HANDSHAKE, 3, 1][..], &(content.len() as u16).to_be_bytes(), &content].concat()
    }

    #[test]
    fn only_grpc_clients_are_delayed() {
        let both = greeting(b"\x00\x10\x00\x0e\x00\x0c\x02h2\x08http/1.1");
        let grpc = greeting(GRPC_EXTENSIONS[0]);
        for (first, expected) in [
            (&PREFACE[..], Some(true)),
            (b"POST /v3/kv/put HTTP/1.1\r\n", Some(false)),
            (b"GET /readyz HTTP/1.0\r\n\r\n", Some(false)),
            (&grpc, Some(true)),
            (&grpc[..1400], None),
            (&grpc[..3], None),
            (&both, Some(false)),
            (&greeting(b""), Some(false)),
        ] {
            assert_eq!(is_grpc(first), expected, "{:.40}", first.escape_ascii().to_string());
        }
    }
}
