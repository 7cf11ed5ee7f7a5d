//! The cost of applying entries, by which a batch is bounded without a clock. The unit is one byte
//! copied.

/// The cost of one put or delete of a key.
pub(crate) const CHANGE: u64 = 2 << 10;
/// The cost of visiting one key in the index.
pub(crate) const KEY: u64 = 128;
/// The cost of looking up a stored value, in addition to its length.
pub(crate) const VALUE: u64 = 4 << 10;
/// The cost of a change of users or roles, after which permissions are computed again.
pub(crate) const AUTH_CHANGE: u64 = 1 << 20;

#[cfg(test)]
thread_local! {
    static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Records that a loop has visited `count` items, for tests that bound the work of a request.
#[cfg(test)]
pub(crate) fn note_visits(count: usize) {
    VISITS.set(VISITS.get() + count);
}

/// Runs `work`, and returns the number of visits that it has recorded with [`note_visits`].
#[cfg(test)]
pub(crate) fn visits_of(work: impl FnOnce()) -> usize {
    let before = VISITS.get();
    work();
    VISITS.get() - before
}
