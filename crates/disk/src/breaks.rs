//! Lets a thread take breaks while it reads a whole database. Not here: when and for how long, which the server
//! decides, as it has the threads and the clock.

use std::cell::Cell;

thread_local! {
    static BETWEEN_STEPS: Cell<fn()> = const { Cell::new(|| ()) };
}

/// From now on `function` is called between the steps that this thread takes.
pub fn set(function: fn()) {
    BETWEEN_STEPS.set(function);
}

/// A step of long work is done, such as a page or a row. The caller holds no lock that others wait for.
#[inline]
pub fn step() {
    BETWEEN_STEPS.get()();
}
