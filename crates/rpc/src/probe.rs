//! How the TCP gateway asks a client port whether its member serves. The gateway has no certificates, so these exact
//! bytes are answered before any TLS handshake. To other servers they are an ordinary request. Not here: either side.

/// The question.
pub const REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n";
/// The answer of a member that should get clients.
pub const SERVING: &[u8] = b"HTTP/1.0 200 Serving\r\n\r\n";
/// The answer of one that should not.
pub const NOT_SERVING: &[u8] = b"HTTP/1.0 503 Not Serving\r\n\r\n";
