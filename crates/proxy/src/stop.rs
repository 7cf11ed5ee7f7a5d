//! Stops a proxy or a gateway: waits for SIGTERM or SIGINT, and runs the phases of [`etch_rpc::stop`].

use std::io;
use std::time::Duration;

use etch_cli::{Flag, Matches};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn, notify};
use etch_rpc::stop::Clients;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Returns the flag `--drain-timeout`.
pub(crate) fn drain_flag() -> Flag {
    let help = "longest time for sending clients away gradually at a stop, such as 20s (by default, all clients leave at once)";
    Flag::duration("drain-timeout", 0, help).own()
}

/// Returns the value of `--drain-timeout`, or the message for an invalid value.
pub(crate) fn drain_timeout(matches: &Matches) -> Result<Duration, &'static str> {
    let nanos = u64::try_from(matches.duration_ns("drain-timeout"));
    nanos.map(Duration::from_nanos).map_err(|_| "drain-timeout must not be negative")
}

/// SIGTERM and SIGINT.
pub(crate) struct Signals {
    term: Signal,
    int: Signal,
}

impl Signals {
    /// Installs the handlers.
    pub(crate) fn new() -> io::Result<Self> {
        let term = signal(SignalKind::terminate())?;
        let int = signal(SignalKind::interrupt())?;
        etch_cli::signals::answered();
        Ok(Self { term, int })
    }

    /// Waits for SIGTERM or SIGINT, and returns Go's name for the signal.
    pub(crate) async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.term.recv() => "terminated",
            _ = self.int.recv() => "interrupt",
        }
    }
}

/// Waits for a signal, and then ends the connections of all clients. `prepare` runs before the
/// clients are sent away, and once more after a drain.
pub(crate) async fn on_signal(
    mut signals: Signals,
    clients: &Clients,
    log: &Logger,
    prepare: impl AsyncFn(),
) {
    let signal = signals.next().await;
    log_info!(log, "received signal; shutting down", "signal" => signal);
    notify::stopping();
    prepare().await;
    let interruption = async {
        signals.next().await;
        "asked to stop at once"
    };
    // The members behind a proxy check the passwords, and already know them.
    clients.drain(0, log, interruption).await;
    if clients.is_stopping() {
        prepare().await;
    }
    let closing = async {
        clients.finish(log).await;
        clients.close().await;
    };
    tokio::select! {
        () = closing => {}
        // A further signal exits at once.
        signal = signals.next() => {
            log.flush();
            std::process::exit(if signal == "terminated" { 143 } else { 130 });
        }
    }
    if let connections @ 1.. = clients.connections() {
        log_warn!(log, "connections did not end in time", "connections" => connections);
    }
}
