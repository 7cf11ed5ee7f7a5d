//! The replicated state machine: it applies one log entry after another and offers consistent reads.
//!
//! What lives here: keys and their history (`mvcc`), transactions (`txn`), watches (`watch`), leases
//! (`lease`), users and permissions (`auth`), and smaller tables. What does not: raft, files (`disk`),
//! clocks, threads and sockets.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

pub mod alarm;
mod apply;
pub mod auth;
pub mod configuration;
pub mod copies;
pub mod digest;
mod entry;
mod install;
pub mod lease;
pub mod members;
mod meta;
pub mod mvcc;
pub mod offline;
mod old_request;
pub mod quota;
pub mod raise;
mod row_hash;
mod shared;
mod state;
pub mod sync;
pub mod txn;
pub mod version;
pub mod watch;
mod work;

pub use apply::{Applied, Effect};
pub use entry::{changed_lease, point_request_work, request_id};
pub use install::{Incoming, Replaced};
pub use old_request::{is_old_request, writes_v2_content};
pub use quota::Quota;
pub use shared::SharedState;
pub use state::{State, StateConfig};
pub use txn::Reply;
