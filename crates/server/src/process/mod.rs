//! The process around a member.
//!
//! Every process has its [`state`] and its [`tls`] files, and one [`role`]. [`start`] starts
//! the process in any role.
//!
//! | Role | Its own state | What starts and stops members |
//! |---|---|---|
//! | `Manual` | none | [`manual`], once |
//! | `AutoJoin` | [`join_state`] | [`auto_join`], on the host's thread |
//! | `Replica` | [`replica_state`] | [`replica`], on the host's thread |

pub mod auto_join;
pub mod commands;
pub mod host;
pub mod join_state;
mod manual;
mod repair_log;
pub mod replica;
pub mod replica_state;
pub mod role;
mod room;
pub mod start;
pub mod state;
pub mod tls;
