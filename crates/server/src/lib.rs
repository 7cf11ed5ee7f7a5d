//! The server: configuration, logs, clocks, threads, sockets and signals; the gRPC services, the HTTP pages and the
//! metrics. Not here: anything that must have the same result on every member.

#![forbid(unsafe_code)]

mod account;
pub mod auth;
pub mod background;
mod bootstrap_defrag;
mod cluster;
mod console;
pub mod driver;
mod files;
mod gateway;
mod gauges;
pub mod http;
pub mod join;
mod lease_times;
pub mod lifecycle;
pub mod member;
mod memory;
pub mod metrics;
mod net;
mod peers;
mod report;
pub mod run;
mod services;
mod shared;
mod start;
mod tasks;
pub mod thread_group;
