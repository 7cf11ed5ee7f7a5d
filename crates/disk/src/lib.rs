//! Durable storage in etcd's file formats.
//!
//! - `fs`: the file system abstraction that all I/O goes through.
//! - `wal`: the write-ahead log.
//! - `snap`: raft snapshot files.
//! - `backend`: the B+tree database file.
//!
//! This crate uses no threads, clocks or sockets. See `docs/internals/format.md` for the formats.

#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

pub mod backend;
pub mod fs;
pub mod snap;
pub mod wal;
