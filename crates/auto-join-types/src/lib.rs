//! The run modes and the list of members, which `etch-config` reads from the flags and
//! `etch-cluster` acts on. They have a crate of their own so that the configuration does not
//! depend on the store.
//!
//! These types are part of the status page, which members of different releases read from each
//! other. Their JSON form must stay compatible.

#![forbid(unsafe_code)]

mod list;
mod mode;

pub use list::{Entry, InvalidList, List};
pub use mode::Mode;
