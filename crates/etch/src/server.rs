//! The server as a process: the limit of open files, SIGINT and SIGTERM, messages to systemd, and
//! the exit status.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::{self, ExitCode};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{mem, thread};

use etch_member::lifecycle::{End, Fatal, Lifecycle};
use etch_os::logging::Logger;
use etch_os::{log_fatal, log_info, notify};
use etch_server::internal::{self, Deployment, Event};
use signal_hook::consts::signal::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::{hints, signals};

/// The signal that has stopped the server.
static STOPPED_BY: OnceLock<i32> = OnceLock::new();

/// Runs the server until it ends. `args` begin with the program's name.
pub fn run(args: &[String], env: &[(String, String)]) -> ExitCode {
    let (config, log) = match etch_config::start(args, env, internal::check_features) {
        Ok(started) => started,
        Err(code) => {
            // When invoked as `etcd`, print no hint, so that the output matches etcd's.
            if let [name, words @ ..] = args
                && !name.ends_with("etcd")
                && let Some(hint) = hints::hint(words)
            {
                eprintln!("{hint}");
            }
            return ExitCode::from(code);
        }
    };
    etch_os::system::raise_file_limit();
    let signal_log = log.clone();
    let on_event = move |event: Event<'_>| match event {
        // Before this event, a signal terminates the process immediately, as in etcd.
        Event::Stoppable(lifecycle) => stop_on_signal(lifecycle, &signal_log),
        Event::Stopping => drop(notify::stopping()),
    };
    let lifecycle = match internal::start(&config, &log, Deployment::General, Box::new(on_event)) {
        // The threads are never joined: the process must not wait for a background job, or for a
        // disk that hangs.
        Ok((threads, _)) => Arc::clone(&mem::ManuallyDrop::new(threads).0),
        Err(error) => {
            let error = error.to_string();
            // etcd logs this message for every failed start, and users search for it, although
            // discovery is rarely the cause.
            log_fatal!(log, "discovery failed", "error" => error);
            log_fatal!(log, &format!("failed to start: {error}"), "error" => error);
            return ExitCode::FAILURE;
        }
    };
    if lifecycle.wait(Duration::MAX, |p| p.is_ready || p.is_halted).is_ready {
        let _ = notify::ready();
        if let Some(hint) = hints::first_steps(args, env, io::stderr().is_terminal()) {
            // The hint should follow the log lines of the start, which may still be queued.
            log.flush();
            let _ = writeln!(io::stderr(), "\n{hint}\n");
        }
    }
    let mut end = lifecycle.wait_for_end();
    if end.is_err() && lifecycle.progress().has_lost_files {
        // An operator may delete the data of a removed member before the member has stopped.
        if lifecycle.progress().is_removed {
            end = Ok(End::Removed);
        } else {
            wait_for_signal(&lifecycle, &log);
        }
    }
    // A signal or an abort ends the process without returning to `main`.
    log.flush();
    match end {
        Ok(_) => STOPPED_BY.get().copied().map_or(ExitCode::SUCCESS, signals::end_by),
        Err(Fatal::Panicked(_)) => process::abort(),
        Err(ended @ Fatal::ThreadEnded(_)) => {
            log_fatal!(log, "the server has failed", "error" => ended.to_string());
            ExitCode::FAILURE
        }
        // The member has logged the cause.
        Err(_) => ExitCode::FAILURE,
    }
}

/// Keeps the process alive until SIGINT or SIGTERM, so that no supervisor restarts it without its data.
/// The halted member closes its ports and files by itself.
fn wait_for_signal(lifecycle: &Arc<Lifecycle>, log: &Logger) {
    // A member that never became ready has no handler yet. A second handler does no harm.
    stop_on_signal(lifecycle, log);
    log_fatal!(
        log,
        "the data was removed or replaced; serving nothing and waiting for a signal, because a restart could create an empty cluster",
        "remedy" => "put the data back or restore a backup, and then restart the service"
    );
    let signal = *STOPPED_BY.wait();
    log_info!(log, "exiting without the data", "signal" => signal_name(signal));
}

/// Makes the first SIGINT or SIGTERM stop the server gracefully, and the second signal end the drain
/// phase. If the handler cannot be installed, these signals terminate the process immediately.
fn stop_on_signal(lifecycle: &Arc<Lifecycle>, log: &Logger) {
    let Ok(mut received) = Signals::new([SIGINT, SIGTERM]) else { return };
    etch_cli::signals::answered();
    let lifecycle = Arc::clone(lifecycle);
    let log = log.clone();
    let stop = move || {
        for signal in received.forever() {
            if STOPPED_BY.set(signal).is_ok() {
                log_info!(log, "received signal; shutting down", "signal" => signal_name(signal));
                lifecycle.request_end(End::Stopped);
            } else {
                lifecycle.skip_drain();
            }
        }
    };
    thread::Builder::new().name("signals".into()).spawn(stop).expect("a thread for signals");
}

/// The name that Go gives to SIGINT or SIGTERM.
fn signal_name(signal: i32) -> &'static str {
    if signal == SIGINT { "interrupt" } else { "terminated" }
}
