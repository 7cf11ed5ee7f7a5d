//! Runs asynchronous targets on one thread. Waiting is counted in turns of the scheduler instead of seconds, so the result
//! does not depend on the speed of the machine.

use tokio::task::{LocalSet, yield_now};

/// Runs a future on a new runtime without sockets. Tasks that outlive the future are dropped.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    LocalSet::new().block_on(&runtime.expect("a runtime"), future)
}

/// Lets the other tasks run for a number of turns.
pub async fn pass(turns: usize) {
    for _ in 0..turns {
        yield_now().await;
    }
}

/// Returns the output of a future, or `None` if the future is still pending after a number of turns.
pub async fn within<T>(turns: usize, future: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = pass(turns) => None,
    }
}
