//! Signal handling, which stops a command without leaving a decrypted database behind.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, process, thread};

use etch_archive_store::Cancel;
use parking_lot::Mutex;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// The exit status after a signal.
pub const INTERRUPTED: u8 = 130;
/// The time allowed for cleanup after a second signal. A shell or `timeout` can send two signals at
/// once.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);

static WORK_DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Registers `dir` for removal if a signal ends the process.
pub fn remove_at_exit(dir: &Path) {
    WORK_DIRS.lock().push(dir.into());
}

/// Installs signal handlers. The first signal triggers `cancel`. A second signal exits the process,
/// in case it is blocked on a network file system or a pipe.
pub fn cancel_on_signal(cancel: Cancel) -> io::Result<()> {
    let hangup = (!ignores_hangup()).then_some(SIGHUP);
    let mut signals = Signals::new([SIGINT, SIGTERM].into_iter().chain(hangup))?;
    etch_cli::signals::answered();
    let wait = move || {
        let mut signals = signals.forever();
        signals.next();
        cancel.cancel();
        signals.next();
        let dirs = WORK_DIRS.lock().clone();
        // Remove the directories on another thread, because the removal may block too.
        let _ = thread::Builder::new()
            .spawn(move || dirs.iter().for_each(|dir| drop(fs::remove_dir_all(dir))));
        thread::sleep(CLEANUP_TIMEOUT);
        process::exit(INTERRUPTED.into());
    };
    thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}

/// Returns whether SIGHUP is ignored, as under `nohup`, in which case no handler must be installed.
/// Without `/proc`, assumes so unless stderr is a terminal.
fn ignores_hangup() -> bool {
    etch_cli::signals::is_ignored(SIGHUP).unwrap_or_else(|| !io::stderr().is_terminal())
}
