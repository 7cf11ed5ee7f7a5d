//! The background tasks of watches and leases: one for each set of call options, running while it has work.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tracing::Instrument;

use super::CallOptions;

type Senders<C> = HashMap<CallOptions, UnboundedSender<C>>;

/// The command queues of the running tasks, by call options.
pub(crate) struct Hub<C>(Mutex<Senders<C>>);

impl<C> Default for Hub<C> {
    fn default() -> Hub<C> {
        Hub(Mutex::default())
    }
}

impl<C> Hub<C> {
    fn lock(&self) -> MutexGuard<'_, Senders<C>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a command to the task of these options, which starts in this span if needed. Streams ignore the timeout.
    pub fn send<R, F>(
        &self,
        options: CallOptions,
        span: &'static str,
        run: impl FnOnce(CallOptions, UnboundedReceiver<C>) -> F,
        send: impl FnOnce(&UnboundedSender<C>) -> R,
    ) -> R
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let options = CallOptions { timeout: None, ..options };
        let mut tasks = self.lock();
        // A task whose runtime has ended has not unregistered.
        tasks.retain(|_, sender| !sender.is_closed());
        let sender = tasks.entry(options.clone()).or_insert_with(|| {
            let (sender, commands) = unbounded_channel();
            let span = tracing::debug_span!("etch_client.stream", of = span);
            tokio::spawn(run(options, commands).instrument(span));
            sender
        });
        send(sender)
    }

    /// Unregisters an idle task. False if a command has just arrived.
    pub fn unregister(&self, options: &CallOptions, commands: &mut UnboundedReceiver<C>) -> bool {
        // Commands are sent under this lock.
        let mut tasks = self.lock();
        if !commands.is_empty() {
            return false;
        }
        commands.close();
        tasks.remove(options);
        true
    }
}
