//! The `Watcher` implementation that calls the server.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::stream::{Command, New, Task};
use super::{WatchSpec, WatchStream, Watcher};
use crate::call::hub::Hub;
use crate::call::{CallOptions, Core};
use crate::error::{Error, Result};
use crate::kv::BoxFuture;

/// The innermost `Watcher` layer, which sends calls to the server.
pub(crate) struct CoreWatcher {
    core: Arc<Core>,
    hub: Arc<Hub<Command>>,
}

impl CoreWatcher {
    pub fn new(core: Arc<Core>) -> CoreWatcher {
        CoreWatcher { core, hub: Arc::default() }
    }

    fn send(
        &self,
        options: CallOptions,
        command: impl FnOnce(&mpsc::UnboundedSender<Command>) -> Command,
    ) {
        // A member without a leader gets no events, so the stream must end there.
        let options = CallOptions { seeks_leader: true, ..options };
        let core = self.core.clone();
        let hub = self.hub.clone();
        let run = |options, commands| Task::new(core, hub, options, commands).run();
        self.hub.send(&self.core, options, "watches", run, |sender| {
            let _ = sender.send(command(sender));
        });
    }
}

impl Watcher for CoreWatcher {
    fn watch(&self, options: CallOptions, spec: WatchSpec) -> BoxFuture<Result<WatchStream>> {
        let limit = options.timeout;
        let (made, waiting) = oneshot::channel();
        self.send(options, |commands| {
            Command::Watch(Box::new(New { spec, made, commands: commands.clone() }))
        });
        let core = self.core.clone();
        Box::pin(async move {
            core.within(limit, async { waiting.await.unwrap_or(Err(Error::Closed)) }).await
        })
    }

    fn request_progress(&self, options: CallOptions) -> BoxFuture<Result<()>> {
        self.send(options, |_| Command::Progress);
        Box::pin(async { Ok(()) })
    }
}
