//! The probes that gateways and balancers send to a member's client port. The gateway has no
//! certificates, so the member answers these exact bytes before any TLS handshake. Other servers see
//! an ordinary HTTP request.

/// The request with which a load balancer asks whether the member is serving.
pub const REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n";
/// The gateway's form of [`REQUEST`]. Without the additional line, a member of 0.3.0 would take the
/// gateway for a load balancer, and could skip its drain.
pub const GATEWAY_REQUEST: &[u8] = b"GET /etch/serving HTTP/1.0\r\n\r\n\r\n";
/// The response of a member that can serve clients.
pub const SERVING: &[u8] = b"HTTP/1.0 200 Serving\r\n\r\n";
/// The response of a member that cannot serve clients.
pub const NOT_SERVING: &[u8] = b"HTTP/1.0 503 Not Serving\r\n\r\n";
/// The start of the request with which a gateway or proxy of 0.3.0 asks for another process of its kind.
pub const SIBLINGS_PREFIX: &[u8] = b"GET /etch/siblings/";
/// The only response to [`SIBLINGS_PREFIX`]: no other process is known.
pub const NO_SIBLING: &[u8] = b"HTTP/1.0 404 No Sibling\r\n\r\n";
/// The length of the longest request or response.
pub const BYTES_MAX: usize = 80;
