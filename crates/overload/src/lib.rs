//! Decides which expensive work waits, and which starts next: large reads and writes, logins and TLS handshakes.
//!
//! A server that advances all such jobs together finishes none of them in time, and their retries keep it busy. So
//! only a few jobs run, and the others wait unstarted in a [`Queue`]. The owner of a queue knows how many jobs its
//! resource can take. [`Gate`] is the owner for a fixed number.
//!
//! # The rules of a queue
//!
//! 1. Clients take turns, and each client's jobs start in the order of their arrival.
//! 2. A job is refused only shortly before its deadline. Go's client, Kubernetes and Patroni do not retry a refusal.
//! 3. A queue is *overloaded* if it has lately lost a job: the job was refused, or its caller left while it waited.
//!    A backlog that drains in time is therefore never an overload, however long the backlog is.
//! 4. An overloaded queue passes over a job that cannot finish before its deadline, if the newest job has more time.
//! 5. An overloaded queue with [`Order::NewestFirst`] starts the newest job of the client that has come last, since
//!    that caller is the most likely to stay. Every eighth turn goes to the oldest job.
//!
//! The last rule is the adaptive LIFO of Ben Maurer's "Fail at Scale" (ACM Queue, 2015).

#![forbid(unsafe_code)]

mod gate;
mod queue;

pub use gate::{Gate, Place};
pub use queue::{Order, PATIENCE_MIN, Queue, Ticket};
