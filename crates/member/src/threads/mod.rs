//! The threads behind the requests (node, apply, WAL, B+tree) and the queues between them. Not here: decisions
//! (`etch_node`), connections (`net`).

pub mod apply_thread;
pub mod backend_thread;
pub mod node_driver;
pub mod node_thread;
pub mod notes;
pub mod raft_snapshot;
pub mod reclaim;
pub mod wal_thread;
