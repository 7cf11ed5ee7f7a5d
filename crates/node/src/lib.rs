//! One member of a cluster: it connects raft, the files and the replicated state. A [`Node`] has no threads: inputs are
//! method calls, [`Node::turn`] returns the outputs, and a *driver* carries them out. The server has one, and the
//! simulator another. [`requests`] is the path of a client's request to the node.
//!
//! Not here: threads, clocks, sockets, randomness; what requests mean (`etch_state`); files (`etch_disk`).
//!
//! # What a driver does
//!
//! ```text
//! loop {
//!     wait for an input, or until node.wake_at()
//!     node.advance(now)                     // ticks of raft, expired leases, timeouts
//!     node.propose(..), node.read(..), node.step(message), ..      // all inputs that have come in, in any number
//!     node.turn(&mut out)
//!     send out.messages                     // at once, so that followers flush at the same time as this member
//!     hand out.log to the log's writer      // in order; it calls log_written(n) once write n is flushed
//!     run out.job on another thread         // one at a time; it calls job_done(..). A quick one may run here
//!     hand out.commit to the database       // one at a time; it calls committed(..) once it is durable
//!     answer out.replies                    // each of them is durable on a majority by now
//! }
//! ```
//!
//! 1. Writes of the log are made in the order in which they were handed out. One flush may cover several of them; then
//!    [`Node::log_written`] gets the number of the last one. Nothing is acknowledged before that.
//! 2. A write with a [`LogWrite::install`] first saves the raft snapshot's file, then its record, then its own entries.
//! 3. A [`Commit`] is handed out only when the log durably records that its entries are committed. If it contains a
//!    [`SendSnapshot`], the file is sent to other members as it is after this commit, and the end of each transfer is
//!    reported once with [`Node::snapshot_sent`].
//! 4. A failed write or flush ends the process, since the content of the disk is unknown then.
//! 5. [`Node::step`] accepts messages of other members in any order, any number of times. If it returns
//!    [`Refusal::LogLost`], the process ends.
//! 6. The thread that calls the node never waits for a disk, or for a job that is not [quick](Job::is_quick): raft's
//!    timers, renewals of leases and the timeouts of calls depend on it.
//! 7. After [`Node::stop`], call [`Node::turn`] until [`Node::is_settled`].

#![forbid(unsafe_code)]

mod apply;
mod commit;
mod consensus;
mod convert;
pub mod corruption;
mod elections;
mod install;
mod job;
mod log;
mod membership;
mod memory;
mod node;
mod old_requests;
mod outcomes;
mod output;
mod peers;
mod pending;
mod policy;
mod proposals;
mod reads;
mod recover;
mod renewals;
pub mod requests;
mod status;
mod timers;
mod tuning;
mod turn;
mod view;
mod wire;

#[cfg(test)]
mod tests;

pub use job::{Done, Job};
pub use memory::MemoryShares;
pub use node::{Config, Node};
pub use output::{Commit, LogWrite, Note, Output, SaveSnapshot, SendSnapshot};
pub use proposals::Caller;
pub use recover::{Identity, MemberParts, RecoverError, Recovered, Recovery};
pub use status::{Progress, RaftStatus};
pub use view::View;
pub use wire::Refusal;
