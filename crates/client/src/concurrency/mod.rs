//! Sessions, locks, elections and software transactional memory (STM). They use keys and leases as Go's client does, so
//! programs in both languages can share them.

mod election;
mod local;
mod mutex;
mod queue;
mod session;
mod stm;
mod wait;

pub use election::{Election, Leadership};
pub use mutex::{Guard, Mutex};
pub use session::{Session, SessionBuilder};
pub use stm::{Isolation, Stm, StmBuilder};

pub(crate) use queue::{Cleanup, join_queue};
pub(crate) use wait::wait_for_turn;
