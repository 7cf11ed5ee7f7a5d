//! The health probe with which the TCP gateway asks a member's client port whether the member is
//! serving. The gateway has no certificates, so the member answers these exact bytes before any TLS
//! handshake. Other servers see an ordinary HTTP request.

/// The probe request that the gateway sends.
pub const REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n";
/// The response of a member that can serve clients.
pub const SERVING: &[u8] = b"HTTP/1.0 200 Serving\r\n\r\n";
/// The response of a member that cannot serve clients.
pub const NOT_SERVING: &[u8] = b"HTTP/1.0 503 Not Serving\r\n\r\n";
