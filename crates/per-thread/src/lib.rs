//! Values and counters with a separate copy for each thread.
//!
//! A core must own a cache line to write to it, and moving a line between cores takes about as long
//! as 100 instructions. One counter or lock that every request writes therefore limits the request
//! rate of the whole machine. The types in this crate give each thread its own cache lines.

#![forbid(unsafe_code)]

use std::ops::{Deref, DerefMut};
use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// The number of copies of a value. If there are more threads, some threads share a copy.
pub const SLOTS: usize = 16;

/// Returns the number of the calling thread's copy, which is below [`SLOTS`]. Threads get their
/// numbers in turn, at their first call.
#[inline]
pub fn slot() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static NUMBER: usize = NEXT.fetch_add(1, Relaxed);
    }
    NUMBER.with(|number| number % SLOTS)
}

/// A value that shares no cache line with other values. The alignment is two lines, because Intel's
/// processors fetch lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Padded<T>(pub T);

impl<T> Deref for Padded<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> DerefMut for Padded<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.0
    }
}

/// A value with one copy for each [`slot`]. A copy is allocated at its first use, and outlives its
/// thread. Threads can share a copy, so the value must still be atomic or have a lock.
#[derive(Debug)]
pub struct PerThread<T>([OnceLock<Box<Padded<T>>>; SLOTS]);

impl<T> Default for PerThread<T> {
    fn default() -> Self {
        Self([const { OnceLock::new() }; SLOTS])
    }
}

impl<T> PerThread<T> {
    /// Returns the calling thread's copy, which starts with the default value.
    #[inline]
    pub fn own(&self) -> &T
    where
        T: Default,
    {
        self.own_or_init(T::default)
    }

    /// Returns the calling thread's copy. `init` creates the copy if it does not exist yet.
    #[inline]
    pub fn own_or_init(&self, init: impl FnOnce() -> T) -> &T {
        &self.0[slot()].get_or_init(|| Box::new(Padded(init()))).0
    }

    /// Returns the copies that have been created so far.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.0.iter().filter_map(|copy| Some(&copy.get()?.0))
    }
}

/// An exact counter that many threads increment, and that is read rarely.
#[derive(Debug, Default)]
pub struct Counter(PerThread<AtomicU64>);

impl Counter {
    /// Adds `n`.
    #[inline]
    pub fn add(&self, n: u64) {
        self.0.own().fetch_add(n, Relaxed);
    }

    /// Returns the sum over all threads.
    pub fn get(&self) -> u64 {
        self.0.all().map(|count| count.load(Relaxed)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_is_exact_with_more_threads_than_copies() {
        let counter = Counter::default();
        assert_eq!(counter.get(), 0);
        std::thread::scope(|scope| {
            for _ in 0..2 * SLOTS {
                scope.spawn(|| (0..1000).for_each(|_| counter.add(3)));
            }
        });
        assert_eq!(counter.get(), 2 * SLOTS as u64 * 3000);
        assert_eq!(counter.0.all().count(), SLOTS);
    }
}
