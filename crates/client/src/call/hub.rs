//! The registry of the background tasks that run watch and keep-alive streams. There is one task
//! for each set of call options and epoch of the cluster, and a task exits when it has no work left.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tracing::Instrument;

use super::{CallOptions, Core};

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

    /// Calls `send` with the command queue of the task for `options`. If there is no such task,
    /// first spawns `run` in a tracing span labelled `span`. The timeout in `options` is ignored,
    /// because streams have no timeout.
    pub fn send<R, F>(
        &self,
        core: &Core,
        options: CallOptions,
        span: &'static str,
        run: impl FnOnce(CallOptions, UnboundedReceiver<C>) -> F,
        send: impl FnOnce(&UnboundedSender<C>) -> R,
    ) -> R
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let epoch = core.cluster.epoch();
        let options = CallOptions { timeout: None, trace_context: None, epoch, ..options };
        let mut tasks = self.lock();
        // Remove tasks that were dropped with their runtime, and so could not unregister.
        tasks.retain(|_, sender| !sender.is_closed());
        let sender = tasks.entry(options.clone()).or_insert_with(|| {
            let (sender, commands) = unbounded_channel();
            let span = tracing::debug_span!("etch_client.stream", of = span);
            core.runtime.spawn(run(options, commands).instrument(span));
            sender
        });
        send(sender)
    }

    /// Unregisters an idle task. Returns false if a command has just arrived, in which case the
    /// task must keep running.
    pub fn unregister(&self, options: &CallOptions, commands: &mut UnboundedReceiver<C>) -> bool {
        // Senders hold this lock, so no new work can arrive between the check and the removal.
        let mut tasks = self.lock();
        if !commands.is_empty() {
            return false;
        }
        commands.close();
        tasks.remove(options);
        true
    }
}
