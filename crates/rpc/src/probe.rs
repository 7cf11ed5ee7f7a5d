//! The probes that gateways and balancers send to a member's client port. The gateway has no
//! certificates, so the member answers these exact bytes before any TLS handshake. Other servers see
//! an ordinary HTTP request.

/// The request with which a gateway or a load balancer asks whether the member is serving.
pub const REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n";
/// The response of a member that can serve clients.
pub const SERVING: &[u8] = b"HTTP/1.0 200 Serving\r\n\r\n";
/// The response of a member that cannot serve clients.
pub const NOT_SERVING: &[u8] = b"HTTP/1.0 503 Not Serving\r\n\r\n";
/// The request with which a gateway asks a member that is not serving whether it has lost its leader.
pub const LEADER_REQUEST: &[u8] = b"GET /etch/leader HTTP/1.0\r\n\r\n";
/// The response of a member that has had no leader for several election timeouts.
pub const LEADER_LOST: &[u8] = b"HTTP/1.0 503 No Leader\r\n\r\n";
/// The response of any other process, such as a member that is in an election, or drains its clients.
pub const LEADER_NOT_LOST: &[u8] = b"HTTP/1.0 200 OK\r\n\r\n";
/// The most bytes that are read of a request or a response.
pub const BYTES_MAX: usize = 80;
