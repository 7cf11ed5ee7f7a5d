//! A running member: its start, the threads around its node, its connections to the other members, and its metrics. Not
//! here: decisions (`etch_raft_node`), listening ports and the client API (`etch_server`), the process (`etch`).

#![forbid(unsafe_code)]

pub mod auto_join;
pub mod background;
pub mod clock;
pub mod cluster;
mod comparison;
pub mod damage;
pub mod defrag;
pub mod disk_work;
pub mod files;
pub mod inbox;
mod join;
mod lease_times;
pub mod lifecycle;
pub mod mailbox;
mod member;
pub mod metrics;
pub mod peers;
pub mod proposal_times;
pub mod refusal;
mod report;
mod scrubber;
pub mod serving;
mod shrinker;
pub mod stage;
pub mod start;
mod start_error;
pub mod tasks;
pub mod thread_group;
pub mod threads;

pub use member::{CALL, Member};
pub use report::may_run_at;
