//! One member of a cluster: it connects raft, the files and the replicated state. A [`Node`] has no threads: it takes
//! inputs, and [`Node::turn`] returns the work that follows from them. [`driver`] says how both the server and the
//! simulator carry that out. [`requests`] is the path of a client's request to the node.
//!
//! Not here: threads, clocks, sockets, randomness; what requests mean (`etch_state`); files (`etch_disk`).

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

mod apply;
mod caller;
mod commit;
pub mod comparison;
mod config;
mod consensus;
mod convert;
pub mod corruption;
pub mod directory;
pub mod driver;
mod elections;
mod install;
mod invariants;
mod job;
mod log;
mod lost_proposals;
mod membership;
mod memory;
mod node;
mod observer;
mod old_requests;
mod outcomes;
mod output;
mod parts;
mod peers;
mod pending;
mod policy;
mod proposals;
mod reads;
mod recover;
mod renewals;
pub mod replica;
pub mod requests;
pub mod restore;
mod seed;
mod status;
mod timers;
mod transfers;
mod tuning;
mod turn;
mod view;
mod wire;

#[cfg(test)]
mod tests;

pub use caller::{CallState, Caller, Milestone};
pub use config::Config;
pub use job::{Done, Job};
pub use memory::MemoryShares;
pub use node::Node;
pub use output::{Commit, LogWrite, MemberChange, Note, Output, Role, SaveSnapshot, SendSnapshot};
pub use parts::Connection;
pub use recover::{
    Forced, Identity, MemberParts, RecoverError, Recovered, Recovery, SnapshotFile, data_nearby,
    forget_removed_peers,
};
pub use status::{Progress, RaftStatus};
pub use transfers::Initiator;
pub use view::{Position, View};
pub use wire::Refusal;
