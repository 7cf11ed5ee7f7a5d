//! Notices that a member sends to the gRPC proxy within a watch stream. A notice is a watch response
//! whose watch ID is one of the constants below.
//!
//! The proxy forwards the events of one watch stream to other users too. After a change of
//! permissions, it must therefore wait until the member has rechecked those users' permissions. The
//! `compact_revision` of these two notices is the member's count of permission changes.

/// The gRPC metadata key that marks the streams of the proxy, and so requests the notices. etcd
/// ignores the key.
pub const METADATA: &str = "etch-auth-notices";
/// The watch ID of the notice that permissions have changed. Later responses on the stream may
/// contain events that were read after the change.
pub const CHANGED: i64 = -2;
/// The watch ID of the notice that permissions have been rechecked. Watchers of the stream that
/// lost their permission were canceled before this notice.
pub const CHECKED: i64 = -3;
/// The watch ID of the notice that the member is draining, and that it is the turn of the stream's
/// token. If the clients with this token must log in again to use another member, they should do so
/// now. The stream stays open.
pub const TURN: i64 = -4;
