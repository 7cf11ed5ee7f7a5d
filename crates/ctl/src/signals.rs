//! Catches the signals that stop a long-running command.

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives the SIGINT and SIGTERM signals that arrive after its creation.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
}

impl Signals {
    /// Starts catching SIGINT and SIGTERM, which then no longer end the process.
    pub fn new() -> std::io::Result<Self> {
        let interrupt = signal(SignalKind::interrupt())?;
        let terminate = signal(SignalKind::terminate())?;
        etch_cli::signals::answered();
        Ok(Self { interrupt, terminate })
    }

    /// Waits for SIGINT or SIGTERM.
    pub async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
