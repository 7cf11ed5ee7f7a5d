//! The archive of continuous backup. It holds *bases* (ordinary snapshots) and *segments* (the committed log entries
//! after them), in one *timeline* for each history. docs/internals/format.md describes the objects.
//!
//! A member runs an [`Uploader`] for segments and a [`Maintainer`] for bases, trial restores and retention. Members
//! coordinate through the [`Store`] alone. [`Replay`] rebuilds the state of a [`Moment`].
//!
//! This crate has no clocks, threads or sockets, and all calls block. The S3 client is in
//! `etch_archive_store`.
//!
//! The node does not know about the archive. The uploader reads the applied entries from the WAL's
//! files (`etch_disk::wal`), and never delays their deletion. An object store that hangs therefore
//! costs the member no memory, disk space or latency.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

mod ages;
mod backlog;
mod base;
mod catalog;
mod clock;
mod codec;
mod digest;
mod error;
mod file_store;
mod findings;
mod format;
mod log_start;
mod maintainer;
mod member;
mod moment;
mod origin;
mod position;
mod prune;
mod replay;
mod restore;
mod segments;
mod sha256;
mod store;
#[cfg(test)]
mod tests;
mod timelines;
mod times;
mod trial;
mod uploader;

pub use catalog::{Archive, End};
pub use codec::Codec;
pub use digest::state_digest;
pub use error::Error;
pub use file_store::FileStore;
pub use findings::Findings;
pub use format::{Base, Mark, Reason, Segment, Timeline, Trial};
pub use maintainer::Maintainer;
pub use member::{Figures, Member, Note, Operation, Outage, Settings, Shared};
pub use moment::{Moment, Range, Target, format_time};
pub use replay::{Change, Replay, Step, Watcher, Workspace};
pub use restore::Restored;
pub use store::{Listed, Store};
pub use timelines::Timelines;
pub use trial::{Outcome, Plan, Scope};
pub use uploader::Uploader;
