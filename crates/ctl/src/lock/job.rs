//! Runs a command under a lock: starts the [guard](super::guard), and tells it of renewals, signals
//! and the loss of the lock.

use std::ffi::OsString;
use std::fs::{self, File};
use std::future::pending;
use std::io::{BufRead as _, BufReader};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{self, Command};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{env, io};

use etch_cli::Failure;
use etch_cli::signals::{HANGUP_ENDS_THE_PROCESS, is_ignored};
use etch_client::concurrency::Session;
use signal_hook::consts::{SIGHUP, SIGINT};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::guard::{self, Deadline, Order, Report, Start, send};
use super::tree::{Exit, Tree};
use super::{lost, unless_told};
use crate::exec::ChildError;
use crate::exit;
use crate::signals::Signals;

/// A command that runs under a guard.
pub struct Job {
    /// The guard with its descendants.
    tree: Tree,
    socket: UnixStream,
    guard_exited: Arc<Notify>,
    /// The lease's deadline that the guard knows.
    expiry: Instant,
    /// `None` if SIGHUP is ignored.
    hangups: Option<Signal>,
}

impl Job {
    /// Starts the command in `words` with extra environment variables. If the lease is about to end,
    /// waits for a renewal first.
    pub async fn start(
        session: &Session,
        words: &[String],
        variables: Vec<(&'static str, OsString)>,
        signals: &mut Signals,
    ) -> Result<Self, Failure> {
        let mut expiry = Instant::now();
        let renewed = async {
            loop {
                let (later, ttl) = session.deadline_after(expiry).await.map_err(lost)?;
                expiry = later;
                let deadline = Deadline::new(later.into_std(), ttl);
                if !deadline.is_due() {
                    return Ok(deadline);
                }
            }
        };
        let deadline = unless_told(signals, renewed).await?;
        let job = Self::spawn_guard(variables, expiry).map_err(|error| {
            Failure::new(exit::ERROR, format!("cannot start {}: {}", guard::NAME, error.why))
        })?;
        send(&job.socket, &Start { words: words.to_vec(), deadline });
        Ok(job)
    }

    fn spawn_guard(
        variables: Vec<(&'static str, OsString)>,
        expiry: Instant,
    ) -> Result<Self, ChildError> {
        let hangups = catch_hangups().map_err(ChildError::new)?;
        let (socket, guards_end) = UnixStream::pair().map_err(ChildError::new)?;
        let spawn = move || {
            let mut command = Command::new(this_program());
            command.arg0(guard::NAME).envs(variables).stdin(OwnedFd::from(guards_end));
            command.spawn().map_err(ChildError::new)
        };
        let guard_exited = Arc::new(Notify::new());
        let exited = Arc::clone(&guard_exited);
        let tree = Tree::start(spawn, move |exit| {
            if matches!(exit, Exit::Root(_)) {
                exited.notify_one();
            }
        })?;
        Ok(Self { tree, socket, guard_exited, expiry, hangups })
    }

    /// Waits until the command has ended, and returns its result. Fails if the lock was lost, which
    /// the completion of `deleted` also means.
    pub async fn finish(
        mut self,
        session: &Session,
        deleted: impl Future<Output = ()>,
        signals: &mut Signals,
    ) -> Result<Result<(), ChildError>, Failure> {
        let mut deleted = std::pin::pin!(deleted);
        let mut loss = None;
        loop {
            let order = tokio::select! {
                () = self.guard_exited.notified() => break,
                renewal = session.deadline_after(self.expiry), if loss.is_none() => match renewal {
                    Ok((expiry, ttl)) => {
                        self.expiry = expiry;
                        Order::Extend(Deadline::new(expiry.into_std(), ttl))
                    }
                    Err(_) => {
                        loss = Some(EXPIRED);
                        Order::Stop
                    }
                },
                () = &mut deleted, if loss.is_none() => {
                    loss = Some("its key was deleted");
                    Order::Stop
                }
                number = signals.next() => Order::Signaled(needs_copy(number).then_some(number)),
                () = next_hangup(&mut self.hangups) => Order::Signaled(Some(SIGHUP)),
            };
            send(&self.socket, &order);
        }
        let report = BufReader::new(&self.socket).lines().next().and_then(Result::ok);
        let text = match report.and_then(|line| serde_json::from_str(&line).ok()) {
            // After a pause of the machine, the command may have run to its end without the lock.
            Some(Report::Ended(_)) if session.is_lost() => {
                format!("the lock was lost ({EXPIRED}); the command has ended")
            }
            Some(Report::Ended(result)) => return Ok(result),
            Some(Report::Stopped(left)) => {
                format!("the lock was lost ({}); {}", loss.unwrap_or(EXPIRED), outcome(&left))
            }
            None => format!("{} was killed; {}", guard::NAME, outcome(&self.tree.kill())),
        };
        Err(Failure::new(exit::ERROR, text))
    }
}

/// The reason for the loss of a lock whose lease has ended, or was not renewed in time.
const EXPIRED: &str = "session expired";

fn outcome(survivors: &[i32]) -> String {
    let survivors: Vec<String> = survivors.iter().map(i32::to_string).collect();
    match survivors.is_empty() {
        true => "the command was stopped".to_owned(),
        false => format!("these processes could not be stopped: {}", survivors.join(", ")),
    }
}

/// Returns whether a signal for the tool must be passed on. A terminal sends Ctrl-C to the command too.
/// A container without a terminal gets Ctrl-C only at its first process.
fn needs_copy(signal: i32) -> bool {
    signal != SIGINT || (process::id() == 1 && File::open("/dev/tty").is_err())
}

/// Starts catching SIGHUP, unless it may be ignored, as it is under `nohup`.
fn catch_hangups() -> io::Result<Option<Signal>> {
    if is_ignored(SIGHUP) != Some(false) {
        return Ok(None);
    }
    let hangups = signal(SignalKind::hangup())?;
    HANGUP_ENDS_THE_PROCESS.store(false, Ordering::SeqCst);
    Ok(Some(hangups))
}

async fn next_hangup(hangups: &mut Option<Signal>) {
    match hangups {
        Some(hangups) => _ = hangups.recv().await,
        None => pending().await,
    }
}

/// Returns a path that starts this program. Linux's link works even if an upgrade has replaced the
/// file during the wait for the lock. A chroot may have no `/proc`.
fn this_program() -> PathBuf {
    const LINK: &str = "/proc/self/exe";
    if fs::read_link(LINK).is_ok() {
        return LINK.into();
    }
    env::current_exe().unwrap_or_else(|_| env::args_os().next().unwrap_or_default().into())
}
