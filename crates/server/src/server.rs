//! The handle of a server within another program.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, panic, thread};

use etch_client::Client;
use etch_member::lifecycle::{End, Fatal, Lifecycle};
use etch_member::start::{StartError as Cause, StartFailure};
use etch_os::logging::{Callback, Level, Logger};

use crate::features::check_features;
use crate::process::start::start;
use crate::run::{Deployment, Threads};

/// An embedded etch member, which runs on its own threads.
///
/// Dropping the server halts it immediately, as in a crash, and blocks until its threads have
/// exited and its files and ports are closed. Acknowledged writes are not lost. Use
/// [`Server::stop`] for a graceful shutdown.
pub struct Server {
    threads: Threads,
    client_urls: Vec<String>,
    log: Logger,
}

/// Why a server has not started, or has not become ready.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A flag is unknown or has a wrong value. Nothing was bound or stored.
    #[error("{0}")]
    Flags(String),
    /// Startup failed because of a port, a file or the other members.
    #[error("{0}")]
    Failed(String),
    /// The member has not reached a quorum within the timeout. It goes on trying.
    #[error("the member has not reached a quorum in time")]
    Timeout,
    /// The member has stopped.
    #[error("the member was {}", match .0 { End::Removed => "removed from its cluster", _ => "stopped" })]
    Ended(End),
    /// The member has failed.
    #[error("{0}")]
    Fatal(#[source] Fatal),
    /// Another socket is bound to a listen address.
    #[error(transparent)]
    AddressInUse(StartFailure),
    /// The member's data is damaged, so a retry fails too: replace or restore it.
    #[error(transparent)]
    Damaged(StartFailure),
}

/// The options of a [`Server`], from [`Server::builder`].
#[must_use]
pub struct Builder {
    flags: Vec<String>,
    on_log: Option<Callback>,
}

impl Builder {
    /// Passes each log line to `callback` instead of standard error. `--log-level` and `--log-format` apply, and targets
    /// that `--log-outputs` names get the lines too.
    ///
    /// The callback runs on the thread that logs, so it must neither block nor call the server. A
    /// panic in it loses only the line.
    pub fn on_log(self, callback: impl Fn(Level, &str) + Send + Sync + 'static) -> Self {
        Self { on_log: Some(Box::new(callback)), ..self }
    }

    /// Starts the member as [`Server::start`] does.
    ///
    /// # Errors
    /// Those of [`Server::start`].
    pub fn start(self) -> Result<Server, StartError> {
        self.start_as(Deployment::General)
    }

    pub(crate) fn start_as(self, deployment: Deployment) -> Result<Server, StartError> {
        let (config, log) = etch_config::from_flags(self.flags, check_features, self.on_log)
            .map_err(|e| StartError::Flags(e.to_string()))?;
        // The start uses runtimes of its own, which is not possible on a thread of the caller's runtime.
        let builder =
            thread::Builder::new().name("start".into()).stack_size(etch_state::txn::STACK);
        let start_log = log.clone();
        let starting =
            builder.spawn(move || start(&config, &start_log, deployment, Box::new(|_| {})));
        let starting =
            starting.map_err(|e| StartError::Failed(format!("cannot start a thread: {e}")))?;
        let started = starting.join().unwrap_or_else(|panic| panic::resume_unwind(panic));
        let (threads, client_urls) = started.map_err(|cause| match cause {
            Cause::AddressInUse(why) => StartError::AddressInUse(why),
            Cause::Damaged(why) => StartError::Damaged(why),
            Cause::Removed(_) => StartError::Ended(End::Removed),
            Cause::Other(why) => StartError::Failed(why),
        })?;
        Ok(Server { threads, client_urls, log })
    }
}

impl fmt::Debug for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the flags, which may contain a password.
        f.debug_struct("Builder").finish_non_exhaustive()
    }
}

impl Server {
    /// Starts a member with the flags of the program `etch`. Environment variables are not read.
    ///
    /// It returns when the ports are bound and the data is recovered, without waiting for a quorum.
    /// Clients that connect early wait until the member is ready (see [`Server::wait_ready`]). With
    /// `--auto-join` or `--observer` it returns when the ports are bound, and such clients are
    /// refused as unavailable.
    ///
    /// # Errors
    /// [`StartError::Flags`], [`StartError::AddressInUse`], [`StartError::Damaged`] or
    /// [`StartError::Failed`], with the text that the program logs. [`StartError::Ended`] if the data
    /// records the member's removal. No thread is left.
    pub fn start(flags: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, StartError> {
        Self::builder(flags).start()
    }

    /// Returns a builder that takes the same flags as [`Server::start`]. Use it to receive log
    /// lines.
    pub fn builder(flags: impl IntoIterator<Item = impl Into<String>>) -> Builder {
        Builder { flags: flags.into_iter().map(Into::into).collect(), on_log: None }
    }

    /// Blocks until the member has caught up with a quorum and serves clients.
    ///
    /// # Errors
    /// The timeout is over, or the member has ended.
    pub fn wait_ready(&self, timeout: Duration) -> Result<(), StartError> {
        let progress = self.threads.0.wait(timeout, |p| p.is_ready || p.is_ending());
        match (&progress.fatal, progress.end) {
            (Some(fatal), _) => Err(StartError::Fatal(fatal.clone())),
            (None, Some(end)) => Err(StartError::Ended(end)),
            (None, None) if progress.is_ready => Ok(()),
            (None, None) => Err(StartError::Timeout),
        }
    }

    /// The URLs of `--listen-client-urls` as they were bound: in place of port 0 they have the port that was chosen.
    pub fn client_urls(&self) -> &[String] {
        &self.client_urls
    }

    /// A client with default settings. For TLS or a user, make a [`Client`] from [`Server::client_urls`].
    ///
    /// # Errors
    /// Those of [`Client::connect`].
    pub async fn client(&self) -> Result<Client, etch_client::Error> {
        connect(&self.client_urls).await
    }

    /// A handle by which another thread stops the server.
    pub fn stopper(&self) -> Stopper {
        Stopper(Arc::clone(&self.threads.0))
    }

    /// Blocks until the member has stopped, was removed from its cluster, or has failed.
    ///
    /// # Errors
    /// Returns the fatal error if the member has failed. A failed member answers no more requests.
    pub fn wait(&self) -> Result<End, Fatal> {
        let end = self.threads.0.wait_for_end();
        // The caller may exit the process next.
        self.log.flush();
        end
    }

    /// Stops as the program does on SIGTERM: hands over leadership, lets running calls finish, and commits the
    /// database. Blocks until all threads have ended.
    ///
    /// # Errors
    /// The member has failed, now or earlier.
    pub fn stop(self) -> Result<End, Fatal> {
        self.stopper().stop();
        self.wait()
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").field("client_urls", &self.client_urls).finish_non_exhaustive()
    }
}

/// Stops a [`Server`] from any thread.
#[derive(Clone)]
pub struct Stopper(Arc<Lifecycle>);

impl Stopper {
    /// Begins a graceful stop and returns at once; [`Server::wait`] returns when it is complete.
    pub fn stop(&self) {
        self.0.request_end(End::Stopped);
    }
}

impl fmt::Debug for Stopper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stopper").finish_non_exhaustive()
    }
}

/// A client of these URLs with default settings.
pub(crate) async fn connect(urls: &[String]) -> Result<Client, etch_client::Error> {
    Client::connect(etch_client::Config::new(urls.iter().map(String::as_str))).await
}
