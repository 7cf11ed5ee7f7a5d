//! How a member tells the gRPC proxy, within a watch stream, that permissions have changed. The proxy passes the events of
//! one stream on to other users, whose own streams must have been checked first. Not here: either side.
//!
//! A notice is a watch response with one of these IDs. Its `compact_revision` is the member's count of such changes.

/// The metadata with which a stream asks for notices. etcd ignores it.
pub const METADATA: &str = "etch-auth-notices";
/// The responses after this one may have been read after the change.
pub const CHANGED: i64 = -2;
/// The stream's watchers that have lost their permission were canceled before this response.
pub const CHECKED: i64 = -3;
