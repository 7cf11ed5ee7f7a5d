//! Tells whether a signal is ignored, and whether the running command handles SIGINT and SIGTERM
//! itself.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether SIGINT and SIGTERM end the process at once. The signal handlers read this flag.
pub static END_THE_PROCESS: AtomicBool = AtomicBool::new(true);

/// Whether SIGHUP ends the first process of a container at once. Its signal handler reads this flag.
pub static HANGUP_ENDS_THE_PROCESS: AtomicBool = AtomicBool::new(true);

/// Declares that the caller handles SIGINT and SIGTERM from now on.
pub fn answered() {
    END_THE_PROCESS.store(false, Ordering::SeqCst);
}

/// Makes SIGINT and SIGTERM end the process at once again.
pub fn unanswered() {
    END_THE_PROCESS.store(true, Ordering::SeqCst);
}

/// Returns whether `signal` is ignored, as SIGHUP is under `nohup` and SIGINT is in a script's
/// background job. Returns `None` on a system without `/proc`.
pub fn is_ignored(signal: i32) -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    Some(u128::from_str_radix(mask.trim(), 16).ok()? & (1 << (signal - 1)) != 0)
}
