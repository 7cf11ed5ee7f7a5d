//! Notices with which a member tells the gRPC proxy, within a watch stream, that auth permissions
//! have changed. The proxy forwards the events of one watch stream to other users too, so after a
//! change it must wait until the member has rechecked those users' permissions.
//!
//! A notice is a watch response whose watch ID is one of the constants below. Its
//! `compact_revision` is the member's count of permission changes.

/// The gRPC metadata key with which a watch stream requests notices of permission changes. etcd
/// ignores the key.
pub const METADATA: &str = "etch-auth-notices";
/// The watch ID of the notice that permissions have changed. Later responses on the stream may
/// contain events that were read after the change.
pub const CHANGED: i64 = -2;
/// The watch ID of the notice that permissions have been rechecked. Watchers of the stream that
/// lost their permission were canceled before this notice.
pub const CHECKED: i64 = -3;
