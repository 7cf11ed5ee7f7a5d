//! A thread of the gateway: takes accepted connections, connects each to an endpoint and relays.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_rpc::stop::{Client, Clients, Stage};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::{LocalSet, spawn_local};

use super::cut_off::Routes;
use super::flow::Buffers;
use super::relay::Relay;
use super::remotes::{RemoteId, Remotes};
use super::serving::{Serving, is_health_check, refuse_health_check};
use crate::sockets;

const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the gateway tries the endpoints that are marked as failed, before it forwards a client
/// to an endpoint that is reachable but cannot serve requests.
const LAST_RESORT_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of accepted connections that are queued for one worker thread. While the
/// queue is full, the gateway accepts no further connections.
const QUEUE_MAX: usize = 1024;

/// The state that all threads share.
pub(super) struct Shared {
    pub(super) remotes: Remotes,
    pub(super) serving: Serving,
    pub(super) routes: Routes,
    pub(super) retry: Duration,
    /// The time between two log lines about an endpoint that stays down.
    pub(super) log_interval: Duration,
    pub(super) clients: Arc<Clients>,
    pub(super) log: Logger,
}

impl Shared {
    async fn dial(&self, remote_id: RemoteId) -> Result<TcpStream, etch_net::Error> {
        let target = self.remotes.target(remote_id);
        sockets::dial(&target.host, target.port, DIAL_TIMEOUT).await
    }

    /// Connects to an inactive endpoint, and activates it if that succeeds.
    pub(super) async fn activate(&self, remote_id: RemoteId) -> Result<TcpStream, etch_net::Error> {
        let stream = self.dial(remote_id).await?;
        if self.remotes.mark_active(remote_id) {
            log_info!(self.log, "activated", "address" => self.remotes.address(remote_id));
        }
        Ok(stream)
    }
}

/// The handle of a worker thread.
pub(super) struct Worker {
    sender: mpsc::Sender<(std::net::TcpStream, ConnectionGuard)>,
    connections: Arc<AtomicUsize>,
}

impl Worker {
    /// Starts a thread with a limit of open pipes. The thread runs until the process exits.
    pub(super) fn start(number: usize, pipes: usize, shared: Arc<Shared>) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let connections = Arc::new(AtomicUsize::new(0));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        thread::Builder::new().name(format!("gateway-{number}")).spawn(move || {
            let state = WorkerState { shared, buffers: Rc::new(Buffers::new(pipes)) };
            LocalSet::new().block_on(&runtime, Rc::new(state).run(receiver));
        })?;
        Ok(Self { sender, connections })
    }

    /// The thread's connections, including queued ones.
    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Passes an accepted client connection to this worker thread.
    pub(super) async fn send(
        &self,
        socket: TcpStream,
        permit: Option<OwnedSemaphorePermit>,
        client: Client,
    ) {
        let Ok(socket) = socket.into_std() else { return };
        self.connections.fetch_add(1, Ordering::Relaxed);
        let connections = Arc::clone(&self.connections);
        let guard = ConnectionGuard { connections, client, _permit: permit };
        // The send fails only if the worker thread has panicked.
        let _ = self.sender.send((socket, guard)).await;
    }
}

/// The state of one worker thread.
struct WorkerState {
    shared: Arc<Shared>,
    buffers: Rc<Buffers>,
}

impl WorkerState {
    async fn run(
        self: Rc<Self>,
        mut receiver: mpsc::Receiver<(std::net::TcpStream, ConnectionGuard)>,
    ) {
        spawn_local(etch_os::allocator::keep_releasing(tokio::time::sleep));
        while let Some((socket, guard)) = receiver.recv().await {
            let state = Rc::clone(&self);
            // A separate task, so that the memory for dialing is freed afterwards.
            spawn_local(async move {
                let relay = tokio::select! {
                    biased;
                    relay = state.connect(socket, &guard.client) => relay,
                    () = guard.client.signal.reached(Stage::Finishing) => None,
                };
                if let Some((remote_id, relay)) = relay {
                    spawn_local(async move {
                        let _route = state.shared.routes.add(remote_id, &guard.client.signal);
                        relay.run(&guard.client.signal).await;
                        drop(guard);
                    });
                }
            });
        }
    }

    /// Connects a new client with an endpoint.
    async fn connect(
        &self,
        socket: std::net::TcpStream,
        client: &Client,
    ) -> Option<(RemoteId, Relay)> {
        let socket = TcpStream::from_std(socket).ok()?;
        sockets::tune(&socket);
        if !client.admit(&socket).await {
            return None;
        }
        if self.shared.clients.is_stopping() && is_health_check(&socket).await {
            refuse_health_check(socket).await;
            return None;
        }
        let (remote_id, server) = self.reach().await?;
        Some((remote_id, Relay::new(socket, server, Rc::clone(&self.buffers))))
    }

    /// Connects to an endpoint for a new client. Tries the endpoints in turn, and marks each
    /// unreachable endpoint as inactive.
    async fn reach(&self) -> Option<(RemoteId, TcpStream)> {
        let Shared { remotes, serving, retry, log, .. } = &*self.shared;
        let mut failed = Vec::new();
        let mut unavailable = serving.unavailable();
        while let Some(remote_id) = remotes.pick(&unavailable) {
            let address = || remotes.address(remote_id);
            match self.shared.dial(remote_id).await {
                Ok(stream) if serving.check(remote_id, remotes.target(remote_id)).await => {
                    return Some((remote_id, stream));
                }
                Ok(_) => unavailable.push(remote_id),
                Err(error) if error.is_out_of_files() => {
                    log_warn!(
                        log,
                        "failed to connect to endpoint",
                        "address" => address(),
                        "error" => error.to_string(),
                    );
                    return None;
                }
                Err(error) => {
                    failed.push(remote_id);
                    if remotes.mark_inactive(remote_id) {
                        log_warn!(
                            log,
                            "deactivated endpoint",
                            "address" => address(),
                            "interval" => *retry,
                            "error" => error.to_string(),
                        );
                    }
                }
            }
        }
        failed.extend(&unavailable);
        let others = self.reach_inactive(&failed);
        if unavailable.is_empty() {
            return others.await;
        }
        if let Ok(Some(reached)) = tokio::time::timeout(LAST_RESORT_DELAY, others).await {
            return Some(reached);
        }
        // As a last resort, use an endpoint whose probe has failed. Without a quorum all probes
        // fail, but each member still answers requests that need only its local state.
        fastrand::shuffle(&mut unavailable);
        for remote_id in unavailable {
            if let Ok(stream) = self.shared.dial(remote_id).await {
                return Some((remote_id, stream));
            }
        }
        None
    }

    /// Dials all endpoints concurrently, except those in `failed`: after a rolling restart all are
    /// marked inactive although they are running. Returns the first connection. The other attempts
    /// continue and reactivate their endpoints, so that later clients are balanced again.
    async fn reach_inactive(&self, failed: &[RemoteId]) -> Option<(RemoteId, TcpStream)> {
        let (sender, mut receiver) = mpsc::channel(1);
        for remote_id in self.shared.remotes.ids().filter(|remote_id| !failed.contains(remote_id)) {
            let shared = Arc::clone(&self.shared);
            let sender = sender.clone();
            spawn_local(async move {
                if let Ok(stream) = shared.activate(remote_id).await {
                    let _ = sender.try_send((remote_id, stream));
                }
            });
        }
        drop(sender);
        receiver.recv().await
    }
}

/// A guard that counts a client connection towards its worker's load and the gateway's connection
/// limit, until the guard is dropped.
struct ConnectionGuard {
    connections: Arc<AtomicUsize>,
    client: Client,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
