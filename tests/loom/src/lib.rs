//! The source files of `etch-member` that the loom tests run. They are included by path, so that the
//! rest of that crate and `etch-cluster` need not be compiled again with loom's types.

#![cfg(not(test))]
#![forbid(unsafe_code)]

#[path = "../../../crates/member/src/clock.rs"]
pub mod clock;
#[path = "../../../crates/member/src/inbox.rs"]
pub mod inbox;
#[path = "../../../crates/member/src/proposal_times.rs"]
pub mod proposal_times;
#[path = "../../../crates/member/src/threads/shared_driver.rs"]
pub mod shared_driver;
