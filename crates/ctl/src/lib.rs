//! `etchctl`: the command-line client, a drop-in replacement for etcdctl 3.7.
//!
//! Each command has its own module. A command gets a client from `connect`, makes its calls with
//! `etch_client`, and prints the responses with `display`. `etch_cli` parses the command line.
//! Commands that work on data directories belong in `etch_utl`.

#![forbid(unsafe_code)]

// In place of the standard macros, which panic if a non-blocking pipe is full.
#[macro_use(eprint, eprintln)]
extern crate etch_cli;

mod alarm;
mod auth;
pub mod backup;
mod certs_dir;
mod check;
mod cluster;
mod compaction;
mod completion;
mod connect;
mod defrag;
mod del;
mod display;
mod downgrade;
mod download;
mod elect;
mod endpoint;
mod env;
mod exec;
mod export;
mod fail;
mod follow;
#[doc(hidden)]
pub mod fuzzing;
mod get;
mod groups;
mod history;
mod import;
mod lease;
mod line;
mod lock;
mod log;
mod ls;
mod member;
mod mirror;
mod move_leader;
mod options;
mod password;
pub mod plan;
mod program;
mod put;
mod read_ahead;
mod role;
mod signals;
mod snapshot;
mod split;
mod surplus;
mod targets;
mod terminal;
mod top;
mod trace;
mod txn;
mod usage;
mod user;
mod version;
mod wait;
mod watch;
mod words;

use std::ffi::OsString;

use etch_cli::{Failure, Program, Streams};

pub use connect::Ctl;
pub use defrag::run as defrag;
pub use lock::guard::{NAME as LOCK_GUARD_NAME, run as run_lock_guard};
pub use options::global_flags;
pub use program::program;

/// Exit statuses, as etcdctl has them.
mod exit {
    /// A general error.
    pub const ERROR: u8 = 1;
    /// The cluster could not be reached, or the login failed.
    pub const BAD_CONNECTION: u8 = 2;
    /// A line of input is invalid.
    pub const INVALID_INPUT: u8 = 3;
    /// A flag value or output format is not supported.
    pub const BAD_FEATURE: u8 = 4;
    /// The server ended a watch, or a snapshot could not be saved.
    pub const INTERRUPTED: u8 = 5;
    /// The command-line arguments are invalid.
    pub const BAD_ARGS: u8 = 128;
}

/// Runs the program and returns its exit status. `words` are the arguments after the program's
/// name.
pub fn run(program: Program, words: impl IntoIterator<Item = OsString>) -> u8 {
    let words: Vec<String> = words.into_iter().map(words::from_os).collect();
    let mut out = etch_cli::stdio::stdout();
    let mut err = etch_cli::stdio::stderr();
    etch_cli::run(program, &words, &mut Streams { out: &mut out, err: &mut err })
}

/// Returns the failure for invalid command-line arguments.
fn bad_args(text: impl std::fmt::Display) -> Failure {
    Failure::new(exit::BAD_ARGS, text)
}

/// Returns the failure for an unsupported flag value or output format.
fn bad_feature(text: impl std::fmt::Display) -> Failure {
    Failure::new(exit::BAD_FEATURE, text)
}
