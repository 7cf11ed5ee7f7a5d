//! The server: ports, calls, the gRPC services and the HTTP pages over a member. Not here: flags (`etch_config`), running
//! the member (`etch_member`), signals and exit codes (`etch`).

#![forbid(unsafe_code)]

mod account;
pub mod auth;
mod calls;
mod console;
mod gauges;
mod health;
pub mod http;
mod limits_thread;
mod memory;
mod ports;
pub mod run;
mod services;
mod shared;
