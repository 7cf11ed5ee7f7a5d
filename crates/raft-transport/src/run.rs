//! The event loop that starts and stops the outgoing tasks: streams, requests, snapshots and probes.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;

use tokio::task::{AbortHandle, JoinSet};

use crate::peer::StreamKind;
use crate::transport::{Command, Transport};
use crate::{post, probe, stream};

/// The maximum number of concurrent POST requests with raft messages to one peer.
const POSTS_AT_ONCE: usize = 4;

/// The tasks of all peers.
#[derive(Default)]
struct Tasks {
    all: JoinSet<()>,
    by_peer: HashMap<u64, Vec<AbortHandle>>,
}

impl Tasks {
    fn spawn(&mut self, member: u64, task: impl Future<Output = ()> + 'static) {
        let handles = self.by_peer.entry(member).or_default();
        handles.retain(|handle| !handle.is_finished());
        handles.push(self.all.spawn_local(task));
    }

    fn abort(&mut self, member: u64) {
        self.by_peer.remove(&member).into_iter().flatten().for_each(|handle| handle.abort());
    }
}

impl Transport {
    /// Runs the outgoing tasks until [`Transport::stop`]. Call it once, within a `LocalSet`. A task's panic is
    /// propagated.
    pub async fn run(self: Arc<Self>) {
        let Some(mut inbox) = self.inbox.lock().take() else { return };
        let mut tasks = Tasks::default();
        loop {
            let command = tokio::select! {
                command = inbox.recv() => command,
                Some(ended) = tasks.all.join_next() => {
                    match ended {
                        Err(error) if error.is_panic() => {
                            std::panic::resume_unwind(error.into_panic())
                        }
                        _ => continue,
                    }
                }
            };
            match command {
                None | Some(Command::Stop) => return,
                Some(command) => self.follow(command, &mut tasks),
            }
        }
    }

    fn follow(self: &Arc<Self>, command: Command, tasks: &mut Tasks) {
        let transport = || Arc::clone(self);
        match command {
            Command::Post(peer) => {
                for _ in 0..POSTS_AT_ONCE {
                    tasks.spawn(peer.id, post::run(transport(), Arc::clone(&peer)));
                }
            }
            Command::Dial(peer) => {
                for kind in [StreamKind::Append, StreamKind::Message] {
                    tasks.spawn(peer.id, stream::run(transport(), Arc::clone(&peer), kind));
                }
                tasks.spawn(peer.id, probe::run(transport(), peer));
            }
            // If the peer was removed meanwhile, dropping `outgoing` reports the snapshot as not
            // delivered.
            Command::Snapshot(outgoing) => {
                if let Some(peer) = self.peer(outgoing.member()) {
                    tasks.spawn(peer.id, outgoing.send(transport(), peer));
                }
            }
            Command::Leave(member) => tasks.abort(member),
            Command::Stop => {}
        }
    }
}
