//! The client's integration tests. They form one binary, so that they are linked only once.

mod balance;
mod cancel;
mod common;
mod concurrency;
mod examples;
mod faults;
mod guards;
mod kv;
mod late_writes;
mod layers;
mod lease;
mod limits;
mod login;
mod manual;
mod observe;
mod one_endpoint;
mod prefix;
mod recipes;
mod restore;
mod runtimes;
mod secure;
mod watch;
mod windows;
