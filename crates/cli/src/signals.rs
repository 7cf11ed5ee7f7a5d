//! A flag that tells the program's signal handlers whether the running command handles SIGINT and
//! SIGTERM itself.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether SIGINT and SIGTERM end the process at once. The signal handlers read this flag.
pub static END_THE_PROCESS: AtomicBool = AtomicBool::new(true);

/// Declares that the caller handles SIGINT and SIGTERM from now on.
pub fn answered() {
    END_THE_PROCESS.store(false, Ordering::SeqCst);
}

/// Makes SIGINT and SIGTERM end the process at once again.
pub fn unanswered() {
    END_THE_PROCESS.store(true, Ordering::SeqCst);
}
