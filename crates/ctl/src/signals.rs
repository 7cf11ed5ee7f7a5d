//! Catches the signals that stop a long-running command.

use std::path::PathBuf;
use std::{fs, io, thread};

use etch_cli::signals::{END_THE_PROCESS, answered, is_ignored, unanswered};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_default;
use signal_hook::iterator::{self, Handle};
use signal_hook::low_level::raise;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives the SIGINT and SIGTERM signals that arrive after its creation.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Starts catching SIGINT and SIGTERM, which then no longer end the process.
    pub fn new() -> io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        answered();
        Ok(Self { interrupt, terminate })
    }

    /// Waits for SIGINT or SIGTERM.
    pub async fn wait(&mut self) {
        self.next().await;
    }

    /// Waits for SIGINT or SIGTERM, and returns the signal's number.
    pub async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.interrupt.recv() => SIGINT,
            _ = self.terminate.recv() => SIGTERM,
        }
    }
}

/// Starts a thread that calls `handler` with the first of the signals `ends`, even if the command is
/// blocked in a system call. A second signal ends the process. Closing the returned handle stops
/// the thread.
pub fn on_signal(ends: &[i32], handler: impl FnOnce(i32) + Send + 'static) -> io::Result<Handle> {
    for &signal in ends {
        // Once a signal has had a handler, it no longer ends the process by default. Emulate the
        // default action for the time after the thread.
        register_conditional_default(signal, &END_THE_PROCESS)?;
    }
    let mut signals = iterator::Signals::new(ends)?;
    let handle = signals.handle();
    thread::Builder::new().name("signals".into()).spawn(move || {
        if let Some(signal) = signals.forever().next() {
            unanswered();
            handler(signal);
        }
    })?;
    answered();
    Ok(handle)
}

/// Makes SIGHUP, SIGINT and SIGTERM remove a file before they end the process. The exit status is
/// the same as without a handler, and an ignored signal stays ignored.
pub fn remove_on_signal(path: PathBuf) {
    let mut ends = vec![SIGHUP, SIGINT, SIGTERM];
    // If the system cannot tell, assume that a shell or `nohup` has ignored the first two.
    ends.retain(|&signal| !is_ignored(signal).unwrap_or(signal != SIGTERM));
    // Without a handler the file stays, as after SIGKILL.
    let _ = on_signal(&ends, move |signal| {
        let _ = fs::remove_file(path);
        let _ = raise(signal);
    });
}
