//! Default signal handling that matches Go's runtime, and therefore etcd.
//!
//! PID 1 in a container needs extra care: the kernel ignores its signals unless they have a
//! handler, and makes it the parent of orphaned processes. The server, the proxies and `etchctl
//! lock` install their own handlers for SIGINT and SIGTERM.

use std::process::{self, ExitCode};
use std::sync::atomic::AtomicBool;
use std::thread;

use etch_cli::signals::{END_THE_PROCESS, HANGUP_ENDS_THE_PROCESS, is_ignored};
use rustix::process::{WaitOptions, wait};
use signal_hook::consts::signal::{
    SIGABRT, SIGALRM, SIGCHLD, SIGHUP, SIGINT, SIGIO, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2,
    SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use signal_hook::flag::{register, register_conditional_shutdown};
use signal_hook::iterator::Signals;
use signal_hook::low_level::emulate_default_handler;

/// Signals that terminate a process by default, but that Go programs ignore. With SIGXFSZ ignored,
/// a write beyond the file size limit returns an error.
const IGNORED: [i32; 7] = [SIGALRM, SIGIO, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ];

static ALWAYS: AtomicBool = AtomicBool::new(true);
static NOTICED: AtomicBool = AtomicBool::new(false);

/// Installs signal handlers that match Go's defaults. If a handler cannot be installed, its signal
/// keeps the kernel's default action.
pub fn as_in_go() {
    for signal in IGNORED {
        let _ = register(signal, &NOTICED);
    }
    // If the parent has left SIGCHLD ignored, the kernel would discard the exit statuses of children.
    let _ = register(SIGCHLD, &NOTICED);
    if is_first() {
        if is_ignored(SIGHUP) != Some(true) {
            let _ = register_conditional_shutdown(SIGHUP, 128 + SIGHUP, &HANGUP_ENDS_THE_PROCESS);
        }
        // Go treats the first two signals as a crash, and reports the others as a shell does.
        for (signal, status, condition) in [
            (SIGABRT, 2, &ALWAYS),
            (SIGQUIT, 2, &ALWAYS),
            (SIGINT, 128 + SIGINT, &END_THE_PROCESS),
            (SIGTERM, 128 + SIGTERM, &END_THE_PROCESS),
        ] {
            let _ = register_conditional_shutdown(signal, status, condition);
        }
    }
}

/// If this process is PID 1, starts a thread that reaps orphaned processes, which would otherwise
/// remain as zombies. A program that waits for its own children must not call this function.
pub fn reap() {
    if !is_first() {
        return;
    }
    let Ok(mut ended) = Signals::new([SIGCHLD]) else { return };
    // Ignore a failure to start the thread: orphaned processes then remain as zombies, but everything else
    // works.
    let _ = thread::Builder::new().name("children".into()).spawn(move || {
        for _ in ended.forever() {
            while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        }
    });
}

/// Terminates the process with a signal that it has already handled, so that the parent sees the
/// same exit status as with etcd. PID 1 returns success instead.
pub fn end_by(signal: i32) -> ExitCode {
    if !is_first() {
        let _ = emulate_default_handler(signal);
    }
    ExitCode::SUCCESS
}

fn is_first() -> bool {
    process::id() == 1
}
