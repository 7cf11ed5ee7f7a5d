//! A server with `--auto-join` or `--observer`: it carries out the decisions of `etch_cluster`.

mod directory;
#[cfg(feature = "archive")]
mod from_archive;
mod machine;
#[cfg(feature = "archive")]
mod moved;
mod repair_check;
mod self_init;

pub use self::machine::AutoJoin;
