//! The probes that gateways and balancers send to a member's client port. The gateway has no
//! certificates, so the member answers these exact bytes before any TLS handshake. Other servers see
//! an ordinary HTTP request.

/// The request with which a gateway or a load balancer asks whether the member is serving.
pub const REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n";
/// The response of a member that can serve clients.
pub const SERVING: &[u8] = b"HTTP/1.0 200 Serving\r\n\r\n";
/// The response of a member that cannot serve clients.
pub const NOT_SERVING: &[u8] = b"HTTP/1.0 503 Not Serving\r\n\r\n";
/// The most bytes that are read of a request or a response.
pub const BYTES_MAX: usize = 80;
