//! A command line framework that behaves like that of etcd's tools, so that existing scripts get
//! the flags, messages and exit codes that they expect. It has subcommands, Go-style flags, help,
//! shell completion and tables.
//!
//! The commands themselves are in the crates `ctl` and `utl`. A crate such as clap would not do,
//! because scripts depend on the exact help and error texts, on flag forms such as `-w json` and
//! `--write-out=json`, and on unique abbreviations of commands.

#![forbid(unsafe_code)]

pub mod columns;
mod command;
pub mod complete;
mod flag;
mod help;
pub mod layout;
mod man;
mod out;
mod parse;
pub mod progress;
pub mod redact;
mod run;
pub mod signals;
pub mod stdio;
mod streams;
mod suggest;
pub mod table;
#[cfg(test)]
mod tests;

pub use command::{Args, Command, Failure, Group, Matches, Program};
pub use flag::{Flag, Value, flag_usages};
pub use out::{finish_large, print, print_large, print_line};
pub use run::run;
pub use streams::Streams;
pub use suggest::nearest;
