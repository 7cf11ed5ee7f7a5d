//! The policies that decide when a write is sent or applied and when a member campaigns. Each takes
//! numbers and returns a decision; none can change the node, so each is tested without a cluster.
//! Not here: their constants (`tuning`), and acting on the decisions.

pub mod ack_filter;
pub mod apply_lag;
pub mod apply_unsynced;
pub mod avoid_leadership;
pub mod fast_election;
pub mod group_commit;
pub mod leader_removal;
pub mod retention;
pub mod send_window;
pub mod slow_disk;
pub mod snapshot_backoff;
