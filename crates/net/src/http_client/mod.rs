//! An HTTP/1.1 client, for the requests between members, to S3, and for a member's metrics.
//!
//! [`Client`] keeps a pool of connections for each URL, and buffers each response. [`Connection`] is
//! a single connection, for bodies that are streamed. The caller supplies TLS through a [`Dialer`].

mod body;
mod client;
mod connection;
mod deadline;
mod dial;
mod pool;

pub use body::{Collector, Content};
pub use client::{CallError, CallLimits, Client, Exclusive};
pub use connection::{Connection, Timeouts, explain, get_page};
pub use deadline::Deadline;
pub use dial::{BoxFuture, Dialer, Plain};

/// A boxed error from an HTTP body or connection.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Locks a mutex and ignores poisoning, because the data behind these locks is always consistent.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
