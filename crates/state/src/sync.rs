//! The locks and atomics through which a member's threads hand work and state to each other.
//!
//! These are the types of `std`. With the feature `loom` they are loom's types, which work only
//! inside the tests of `tests/loom`. Only `cargo xtask loom` enables that feature.
//!
//! loom runs all threads of a test on one real thread. A lock that is held while one of these types
//! is used must therefore come from this module too, if a second thread of a test takes that lock.

#[cfg(not(feature = "loom"))]
use std::sync as chosen;

pub use chosen::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU32, AtomicU64, AtomicUsize};
pub use chosen::{Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
#[cfg(feature = "loom")]
use loom::sync as chosen;
