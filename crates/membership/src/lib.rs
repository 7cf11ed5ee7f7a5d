//! How members found, join, repair and leave their cluster by themselves (`--auto-join`, `--observer`). [`run`] is the
//! whole life of one process, written against the trait [`Machine`], which the server and the simulator implement.
//! `etchctl cluster` reads the same [`Status`] and makes the same checks.
//!
//! Not here: clocks, sockets, threads, files.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

mod address;
mod admit;
mod agent;
mod damage;
mod found;
pub mod health;
mod identity;
mod join;
mod leave;
mod list;
mod machine;
mod recover;
mod serve;
mod status;
mod survey;

#[cfg(test)]
mod tests;

pub use agent::run;
pub use damage::substitute;
pub use etch_state::members::Member as Row;
pub use found::{FoundingError, check_founding};
pub use health::{Evidence, Judgment, judge};
pub use list::{Entry, List};
pub use machine::{
    Added, CallError, Command, CommandError, Ended, Machine, Report, Roster, Settings, Start,
    Stored,
};
pub use recover::{Plan, plan_recovery};
pub use status::{
    ARCHIVE_PATH, ArchiveEnd, ArchivedMoment, INIT_PATH, InitQuery, Integrity, MemberStatus, Mode,
    RECOVER_PATH, ReasonKind, RecoverRequest, STATUS_PATH, State, Status,
};
pub use survey::{Answer, Survey};

/// The quorum of this number of voters.
fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
