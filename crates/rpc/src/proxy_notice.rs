//! Notices that a member sends to the gRPC proxy within a watch stream. A notice is a watch response
//! whose watch ID is one of the constants below.
//!
//! The proxy forwards the events of one watch stream to other users too. After a change of
//! permissions, it must therefore wait until the member has rechecked those users' permissions. The
//! `compact_revision` of these two notices is the member's count of permission changes.
//!
//! Only on a stream with notices does a member cancel a single watcher that has lost its
//! permission. Any other stream ends with [`permission_lost`].

use etch_api::{Code, Error, Status};

/// The gRPC metadata key that marks the streams of the proxy, and so requests the notices. etcd
/// ignores the key.
pub const METADATA: &str = "etch-auth-notices";
/// The gRPC metadata key with which the proxy marks the write of a JSON client. Only the proxy can see
/// that client hang up, so the member neither waits for a leader nor repeats the write. It answers
/// `no leader` instead, and the proxy decides. etcd ignores the key.
pub const MAY_HANG_UP: &str = "etch-may-hang-up";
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

/// The status that ends a client's watch stream when one of its watchers is denied with `error`.
///
/// Clients take a canceled watcher for the answer to their own cancellation, and report no error.
/// After `Unavailable` they log in and create their watchers again. Each watcher then resumes, or is
/// refused with an error.
pub fn permission_lost(error: Error) -> Status {
    let message = format!("a watcher has lost its permission: {}", error.message());
    Status::new(Code::Unavailable, message)
}
