//! Whether a member runs, is to stop, or has failed. Any thread reports here, and the owner of the
//! member waits here.
//!
//! Reporting a [`Fatal`] error closes the node's queue before the failure becomes visible, so
//! nothing is acknowledged after the failure. All threads then end.

use std::panic::{self, AssertUnwindSafe};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::anyhow;
use etch_os::log_error;
use etch_os::logging::Logger;
use tokio::sync::watch;

use crate::inbox::Inbox;
use crate::thread_group::ThreadGroup;

/// Why a member has stopped without a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum End {
    /// The member was asked to stop.
    Stopped,
    /// The member was removed from its cluster. Its data directory cannot be used again.
    Removed,
}

/// Why a member could not go on. It has logged the cause, and acknowledges nothing after it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fatal {
    /// A file of the data directory could not be written, or was removed or replaced.
    #[error("storage has failed: {0}")]
    Storage(String),
    /// The member has lost entries that it had acknowledged, or has another history than its cluster. It must be
    /// removed from the cluster and added again.
    #[error("acknowledged entries are lost: {0}")]
    LogLost(String),
    /// A thread has panicked: a bug in etch.
    #[error("a thread panicked: {0}")]
    Panicked(String),
    /// A thread that the member needs has ended.
    #[error("the thread {0} has ended")]
    ThreadEnded(String),
    /// With `--auto-join` or `--observer`: the member could not be started, or its data could not be replaced.
    #[error("{0}")]
    Failed(String),
}

/// The lifecycle stages that the member has reached. No field is ever reset.
#[derive(Debug, Default)]
pub struct Progress {
    /// The member's name and client URLs are in the log, and it has applied all that came before them.
    pub is_published: bool,
    /// The client ports accept connections; without a quorum, only for local requests.
    pub is_open: bool,
    /// Clients are served.
    pub is_ready: bool,
    /// The first reason to stop.
    pub end: Option<End>,
    /// The stop should not send the clients away gradually, or no longer.
    pub skips_drain: bool,
    /// The member was removed from the cluster, possibly after a stop had begun.
    pub is_removed: bool,
    /// The first failure.
    pub fatal: Option<Fatal>,
    /// The member's files were removed or replaced, so a restart could create an empty cluster.
    pub has_lost_files: bool,
    /// The member does nothing any more, and its threads end.
    pub is_halted: bool,
}

impl Progress {
    /// Whether the member stops or has stopped, for whatever reason.
    pub fn is_ending(&self) -> bool {
        self.end.is_some() || self.is_halted
    }
}

/// The progress of one member, and its threads.
pub struct Lifecycle {
    progress: Mutex<Progress>,
    changed: Condvar,
    /// Like `changed`, for tasks.
    changed_async: watch::Sender<()>,
    inbox: Arc<Inbox>,
    log: Logger,
    /// All threads of the member and its server.
    pub threads: ThreadGroup,
}

/// Waits for the end of one thread.
pub struct Finished(Receiver<()>);

impl Finished {
    /// Returns once the thread has done its work, or has panicked.
    pub fn wait(self) {
        // Nothing is ever sent: `recv` returns when the thread drops the sender.
        let _ = self.0.recv();
    }
}

impl Lifecycle {
    /// The lifecycle of the member with this command queue.
    pub fn new(inbox: &Arc<Inbox>, log: &Logger) -> Arc<Self> {
        Arc::new(Self {
            progress: Mutex::default(),
            changed: Condvar::new(),
            changed_async: watch::Sender::new(()),
            inbox: Arc::clone(inbox),
            log: log.clone(),
            threads: ThreadGroup::default(),
        })
    }

    /// Notes that the member has published its attributes.
    pub fn set_published(&self) {
        self.update(|progress| progress.is_published = true);
    }

    /// Notes that the client ports accept connections.
    pub fn set_open(&self) {
        self.update(|progress| progress.is_open = true);
    }

    /// Notes that clients are served.
    pub fn set_ready(&self) {
        self.update(|progress| progress.is_ready = true);
    }

    /// Asks for a graceful stop.
    pub fn request_end(&self, end: End) {
        self.update(|progress| {
            progress.end = progress.end.or(Some(end));
            progress.is_removed |= end == End::Removed;
        });
    }

    /// Ends the drain phase of a stop, or skips it if it has not begun.
    pub fn skip_drain(&self) {
        self.update(|progress| progress.skips_drain = true);
    }

    /// Sets [`Progress::has_lost_files`]. Call this before [`Lifecycle::fail`].
    pub fn set_lost_files(&self) {
        self.update(|progress| progress.has_lost_files = true);
    }

    /// Halts the member for a failure, which the caller has logged.
    pub fn fail(&self, fatal: Fatal) {
        self.halt_with(Some(fatal));
    }

    /// Ends all work at once, as a crash would.
    pub fn halt(&self) {
        self.halt_with(None);
    }

    fn halt_with(&self, fatal: Option<Fatal>) {
        self.update(|progress| {
            // Later failures are consequences of the first.
            if !progress.is_halted {
                (progress.is_halted, progress.fatal) = (true, fatal);
                // Under the lock, so that a failure is not seen while the node still takes commands.
                self.inbox.close();
            }
        });
    }

    /// Completes once the member is halted.
    pub async fn halted(&self) {
        self.until(|progress| progress.is_halted).await;
    }

    /// Completes once the condition holds.
    pub async fn until(&self, condition: impl Fn(&Progress) -> bool) {
        // The sender is a part of `self`, so it cannot be gone.
        let _ = self.changed_async.subscribe().wait_for(|()| condition(&self.progress())).await;
    }

    /// Blocks until the condition holds or the timeout is over. The caller must not keep the guard.
    pub fn wait(
        &self,
        timeout: Duration,
        condition: impl Fn(&Progress) -> bool,
    ) -> MutexGuard<'_, Progress> {
        let waited = self.changed.wait_timeout_while(self.progress(), timeout, |p| !condition(p));
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Blocks until the member has stopped or failed.
    pub fn wait_for_end(&self) -> Result<End, Fatal> {
        let progress = self.wait(Duration::MAX, |progress| progress.is_halted);
        progress.fatal.clone().map_or(Ok(progress.end.unwrap_or(End::Stopped)), Err)
    }

    /// The progress now. The caller must not keep the guard.
    pub fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress());
        self.changed.notify_all();
        self.changed_async.send_replace(());
    }

    /// Starts a thread that the member needs: its panic is fatal, and so is its end before the
    /// member's. The result of `body` is dropped after the thread counts as finished, so a slow
    /// drop does not delay waiters.
    pub fn spawn<T>(
        self: &Arc<Self>,
        name: &str,
        body: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<Finished> {
        let lifecycle = Arc::clone(self);
        let thread = name.to_owned();
        let (running, finished) = mpsc::channel();
        // Deeply nested transactions are checked, applied and dropped recursively.
        let builder = thread::Builder::new().name(name.into()).stack_size(etch_state::txn::STACK);
        let spawned = self.threads.spawn_with(builder, move || {
            let result = panic::catch_unwind(AssertUnwindSafe(body));
            if let Err(panic) = &result {
                let text = panic.downcast_ref::<String>().map(String::as_str);
                let why = text.or_else(|| panic.downcast_ref::<&str>().copied());
                let why = why.unwrap_or("unknown");
                log_error!(lifecycle.log, "a thread panicked", "thread" => thread, "panic" => why);
                lifecycle.fail(Fatal::Panicked(format!("{thread}: {why}")));
            } else if !lifecycle.progress().is_ending() {
                lifecycle.fail(Fatal::ThreadEnded(thread));
            }
            drop(running);
        });
        spawned.map(|_| Finished(finished)).map_err(|e| anyhow!("cannot start a thread: {e}"))
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;
    use crate::inbox::{Command, answer_channel};

    fn lifecycle() -> Arc<Lifecycle> {
        Lifecycle::new(&Arc::default(), &Logger::discard())
    }

    #[test]
    fn a_failure_drops_the_commands_before_and_after_it() {
        let lifecycle = lifecycle();
        let ask = || {
            let (sender, answer) = answer_channel();
            lifecycle.inbox.push(Command::Status(sender));
            answer
        };
        let mut before = ask();
        assert_eq!(before.try_recv().err(), Some(TryRecvError::Empty));
        lifecycle.fail(Fatal::Storage("first".into()));
        lifecycle.fail(Fatal::Storage("second".into()));
        for mut answer in [before, ask()] {
            assert_eq!(answer.try_recv().err(), Some(TryRecvError::Closed));
        }
        assert_eq!(lifecycle.progress().fatal, Some(Fatal::Storage("first".into())));
    }

    #[test]
    fn a_panic_is_fatal() {
        let lifecycle = lifecycle();
        lifecycle.spawn::<()>("node", || panic!("broken")).unwrap().wait();
        assert_eq!(lifecycle.progress().fatal, Some(Fatal::Panicked("node: broken".into())));
    }

    #[test]
    fn the_end_of_a_thread_is_fatal_unless_the_member_stops() {
        let running = lifecycle();
        let stopping = lifecycle();
        stopping.request_end(End::Stopped);
        for lifecycle in [&running, &stopping] {
            lifecycle.spawn("wal", || {}).unwrap().wait();
        }
        assert_eq!(running.progress().fatal, Some(Fatal::ThreadEnded("wal".into())));
        assert_eq!(stopping.progress().fatal, None);
    }
}
