//! A deterministic simulator (clock, disks, network, clients) for the server's core, and checkers
//! for what clients saw. Only tests depend on this crate.
//!
//! `world` is the simulation. `run` runs and checks one seed, and `shrink` minimizes a failing
//! seed. `history` records requests and responses, also for tests of real processes. `judge` checks
//! a history against the reference store in `model`. The library must not use real time, sockets or
//! threads.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]
#![cfg_attr(not(test), deny(clippy::iter_over_hash_type))]

pub mod history;
pub mod judge;
pub mod model;
pub mod params;
pub mod rng;
pub mod run;
pub mod shrink;
pub mod stats;
pub mod world;
