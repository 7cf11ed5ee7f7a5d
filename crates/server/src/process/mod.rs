//! The supervision of a process that outlives its member: `--auto-join`, `--observer` and
//! `--replica-of`.
//!
//! [`host`] keeps the ports, and starts and stops members. [`auto_join`] and [`replica`] decide when
//! it does so. [`join_state`] and [`replica_state`] hold what they share with the request handlers.
//!
//! `Config::mode` tells how the process's membership is managed: `Manual`, `AutoJoin`, `Observer`
//! or `Replica`. The start, the cluster tasks and the status page match on that value. This module
//! is used in every mode except `Manual`.

pub mod auto_join;
pub mod host;
pub mod join_state;
mod repair_log;
pub mod replica;
pub mod replica_state;
mod room;
