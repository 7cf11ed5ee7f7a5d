//! The [`Status`] of a process in any mode, the [`health`] of its cluster, and automatic membership
//! (`--auto-join`, `--observer`), with which members create, join and leave their cluster, and
//! repair themselves.
//!
//! [`run`] is the main loop of one process. It is written against the trait [`Machine`], which the
//! server and the simulator implement. `etchctl cluster` reads the same [`Status`] and makes the
//! same checks.
//!
//! The *auto-join list* ([`List`]) names the members that should exist. The *member table* is the
//! actual raft membership, with one [`Row`] for each member. A *survey* ([`Survey`]) is the result
//! of probing all peer ports once.
//!
//! This crate must not use clocks, sockets, threads or files directly.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

mod absence;
mod address;
mod admit;
mod agent;
mod create;
mod damage;
mod guard;
pub mod health;
mod identity;
mod join;
mod leave;
mod machine;
mod recover;
mod recoveries;
mod serve;
mod status;
mod survey;

#[cfg(test)]
mod tests;

pub use agent::run;
pub use create::{CreateError, check_may_create};
pub use damage::substitute;
pub use etch_auto_join_types::{Entry, List, Mode};
pub use etch_state::copies::{CopyPosition, Unordered};
pub use etch_state::members::Member as Row;
pub use health::{Evidence, Judgment, judge};
pub use machine::{
    Added, CallError, Command, CommandError, Ended, Machine, Report, Settings, Start, Stored,
};
pub use recover::{Plan, PlanError, plan_recovery};
pub use status::{
    ARCHIVE_PATH, ArchiveEnd, ArchivedMoment, INIT_PATH, InitQuery, Integrity, MemberStatus,
    PASSWORD_HEADER, RECOVER_PATH, ReasonKind, RecoverRequest, RestoredCopy, STATUS_PATH, State,
    Status,
};
pub use survey::{ProbeResult, Roster, Survey, enumerate};

/// Returns the entries of `list` that are not voters among `rows`.
fn without_vote<'a>(list: &'a List, rows: &'a [Row]) -> impl Iterator<Item = &'a Entry> {
    let votes = |url| rows.iter().any(|row| !row.is_learner && row.peer_urls.contains(url));
    list.entries().iter().filter(move |entry| !votes(&entry.url))
}

/// The quorum of this number of voters.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
