//! The server: configuration, logs, clocks, threads, sockets and signals; the gRPC services, the HTTP pages and the
//! metrics. Not here: anything that must have the same result on every member.

#![forbid(unsafe_code)]

pub mod account;
pub mod auth;
mod background;
mod bootstrap_defrag;
mod console;
pub mod driver;
mod gateway;
mod gauges;
pub mod http;
pub mod join;
mod lease_times;
pub mod member;
mod memory;
pub mod metrics;
pub mod net;
mod peers;
pub mod run;
pub mod services;
