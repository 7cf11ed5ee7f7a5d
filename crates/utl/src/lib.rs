//! `etchutl`: offline commands for data directories and snapshot files. Each command has its own
//! module.
//!
//! This crate opens no sockets. The file formats are in `etch_disk`, and the meaning of the rows is
//! in `etch_state`.

#![forbid(unsafe_code)]

// In place of the standard macros, which panic if a non-blocking pipe is full.
#[macro_use(eprint, eprintln)]
extern crate etch_cli;

mod bump_amount;
mod defrag;
mod doctor;
mod files;
#[doc(hidden)]
pub mod fuzzing;
mod hashkv;
mod inspect;
mod keys;
mod log;
mod migrate;
mod print;
mod recover;
mod restore;
mod salvage;
mod status;
mod succession;
mod tables;
mod time;
mod torn;
mod v2;
mod verify;
mod version;
mod wal;

use etch_cli::{Command, Failure, Flag, Matches, Program, Streams};

pub use succession::discontinuity;
pub use verify::snapshot as verify_snapshot;

/// Creates the failure of a command, with the general exit status for errors.
fn failed(why: impl std::fmt::Display) -> etch_cli::Failure {
    etch_cli::Failure::new(exit::ERROR, why)
}

/// Exit statuses, matching etcd's tools.
mod exit {
    /// A general error.
    pub const ERROR: u8 = 1;
    /// The command does not support the requested output format.
    pub const BAD_FEATURE: u8 = 4;
    /// The arguments are invalid.
    pub const BAD_ARGS: u8 = 128;
}

/// Builds the command tree. `name` is the name under which the program was invoked.
pub fn program(name: &'static str) -> Program {
    let snapshot = Command::parent(
        "snapshot <subcommand>",
        "Manages etcd node snapshots",
        snapshot_commands(name != "etcdutl"),
    );
    let mut ours = vec![
        bump_amount::command(),
        doctor::command(),
        recover::command(),
        salvage::command(),
        inspect::command(),
        keys::get_command(),
        keys::export_command(),
        verify::command(),
        Command::parent("wal", "Looks into the write-ahead log", vec![wal::command()]).own(),
    ];
    // When invoked as `etcdutl`, hide the commands that etcd does not have.
    ours.iter_mut().for_each(|command| command.hidden = name == "etcdutl");
    let root = Command::parent(
        name.rsplit(' ').next().unwrap_or(name),
        "An administrative command line tool for etcd3.",
        vec![
            defrag::command(),
            snapshot,
            hashkv::command(),
            version::command(),
            etch_cli::complete::command(),
            migrate::command(),
        ]
        .into_iter()
        .chain(ours)
        .collect(),
    );
    let timeout = "time to wait to obtain a file lock on db file, 0 to block indefinitely";
    let formats = "set the output format (fields, json, protobuf, simple, table)";
    let root = root.persistent(vec![
        Flag::duration("timeout", 10_000_000_000, timeout),
        Flag::text("write-out", "simple", formats).short('w').values(print::FORMATS),
    ]);
    Program { help_has_long: false, repeats_errors: true, ..Program::new(name, root) }
}

/// Runs the program and returns the exit status. `words` are the arguments, without the program
/// name.
pub fn run(name: &'static str, words: &[String]) -> u8 {
    let mut out = etch_cli::stdio::stdout();
    let mut err = etch_cli::stdio::stderr();
    etch_cli::run(program(name), words, &mut Streams { out: &mut out, err: &mut err })
}

/// `snapshot status` and `snapshot restore` as etcdctl had them before 3.6, for `etchctl`. `is_own`
/// is false under the names of etcd's tools.
pub fn snapshot_commands(is_own: bool) -> Vec<Command> {
    vec![restore::command(is_own), status::command()]
}

/// Returns the v2-to-v3 `migrate` command that etcdctl had before 3.5, for `etchctl`. It is
/// unrelated to `etchutl migrate`, which sets the storage version.
pub fn migrate_command() -> Command {
    v2::command()
}

/// `defrag --data-dir` as etcdctl had it before 3.6, for `etchctl`.
///
/// # Errors
/// The directory is in use or broken.
pub fn defrag_data_dir(matches: &Matches) -> Result<(), Failure> {
    defrag::run(matches)
}
