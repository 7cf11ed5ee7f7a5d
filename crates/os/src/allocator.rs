//! Lets long-lived threads release their free memory.
//!
//! The program's allocator keeps free pages for each thread, and only that thread can release them.
//! An idle thread would therefore keep the memory of its busiest moment.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// How often a thread releases its free memory.
pub const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Sets the function that releases the calling thread's free memory. Without such a function, as in
/// an embedded server, nothing is released.
pub fn set_release(release: fn()) {
    let _ = RELEASE.set(release);
}

/// Releases the calling thread's free memory, at most once in each [`RELEASE_INTERVAL`]. A thread
/// must keep calling this function while it is idle.
pub fn release_if_due() {
    thread_local! {
        static RELEASED: Cell<Instant> = Cell::new(Instant::now());
    }
    if let Some(release) = RELEASE.get()
        && RELEASED.get().elapsed() >= RELEASE_INTERVAL
    {
        RELEASED.set(Instant::now());
        release();
    }
}

/// Keeps releasing the free memory of an async thread, and never returns. `sleep` is the timer of
/// the thread's runtime.
pub async fn keep_releasing(sleep: impl AsyncFn(Duration)) {
    loop {
        sleep(RELEASE_INTERVAL).await;
        release_if_due();
    }
}
