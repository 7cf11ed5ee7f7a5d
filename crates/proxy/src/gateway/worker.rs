//! A thread of the gateway: takes accepted connections, connects each to an endpoint and relays. Not here:
//! accepting (`mod`), choosing the endpoint (`remotes`).

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use etch_host::logging::Logger;
use etch_host::{log_info, log_warn};
use tokio::net::TcpStream;
use tokio::runtime::Builder;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::LocalSet;

use super::flow::Lent;
use super::relay::{Relay, Relays};
use super::remotes::{Place, Remotes};
use super::serving::Serving;
use crate::sockets;

/// An endpoint has so long to take a connection.
const DIAL_WITHIN: Duration = Duration::from_secs(5);
/// How long inactive endpoints are tried before a client goes to one that does not serve.
const LAST_RESORT_DELAY: Duration = Duration::from_millis(500);
/// Connections that wait for their thread; beyond that, accepting waits.
const WAITING: usize = 1024;

/// What all threads know.
pub(super) struct Shared {
    pub(super) remotes: Remotes,
    pub(super) serving: Serving,
    pub(super) retry: Duration,
    pub(super) log: Logger,
}

impl Shared {
    async fn dial(&self, place: Place) -> Result<TcpStream, etch_net::Error> {
        let target = self.remotes.target(place);
        sockets::dial(&target.host, target.port, DIAL_WITHIN).await
    }

    /// Connects to an inactive endpoint, and activates it if that succeeds.
    pub(super) async fn activate(&self, place: Place) -> Result<TcpStream, etch_net::Error> {
        let stream = self.dial(place).await?;
        if self.remotes.take_back(place) {
            log_info!(self.log, "activated", "address" => self.remotes.address(place));
        }
        Ok(stream)
    }
}

/// The way to a thread.
pub(super) struct Worker {
    sender: mpsc::Sender<(std::net::TcpStream, One)>,
    connections: Arc<AtomicUsize>,
    thread: JoinHandle<()>,
}

impl Worker {
    /// Starts a thread that may open so many pipes. It ends when its worker is closed and its connections are over.
    pub(super) fn start(number: usize, pipes: usize, shared: Arc<Shared>) -> io::Result<Self> {
        let (sender, receiver) = mpsc::channel(WAITING);
        let connections = Arc::new(AtomicUsize::new(0));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let thread = thread::Builder::new().name(format!("gateway-{number}")).spawn(move || {
            let carrier =
                Carrier { shared, lent: Rc::new(Lent::new(pipes)), relays: Rc::default() };
            LocalSet::new().block_on(&runtime, Rc::new(carrier).run(receiver));
        })?;
        Ok(Self { sender, connections, thread })
    }

    /// How many connections the thread has, those on their way with them.
    pub(super) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Hands a connection over.
    pub(super) async fn send(&self, client: TcpStream, permit: Option<OwnedSemaphorePermit>) {
        let Ok(client) = client.into_std() else { return };
        self.connections.fetch_add(1, Ordering::Relaxed);
        let one = One { connections: Arc::clone(&self.connections), _permit: permit };
        // A thread that is gone has stopped, and so do we.
        let _ = self.sender.send((client, one)).await;
    }

    /// Takes no more connections and lets those that there are come to their end.
    pub(super) fn close(self) -> JoinHandle<()> {
        self.thread
    }
}

/// The thread's own things.
struct Carrier {
    shared: Arc<Shared>,
    lent: Rc<Lent>,
    relays: Rc<Relays>,
}

impl Carrier {
    async fn run(self: Rc<Self>, mut receiver: mpsc::Receiver<(std::net::TcpStream, One)>) {
        while let Some((client, one)) = receiver.recv().await {
            let carrier = Rc::clone(&self);
            // Its own task, so that what is only needed to reach an endpoint is gone afterwards.
            tokio::task::spawn_local(async move {
                let Ok(client) = TcpStream::from_std(client) else { return };
                sockets::tune(&client);
                if let Some(server) = carrier.reach().await {
                    carrier.relays.run(Relay::new(client, server, Rc::clone(&carrier.lent), one));
                }
            });
        }
        self.relays.drain().await;
    }

    /// Connects with an endpoint; each that fails is set aside.
    async fn reach(&self) -> Option<TcpStream> {
        let Shared { remotes, serving, retry, log } = &*self.shared;
        let (mut failed, mut unavailable) = (Vec::new(), serving.unavailable());
        while let Some(place) = remotes.pick(&unavailable) {
            let address = || remotes.address(place);
            match self.shared.dial(place).await {
                Ok(stream) if serving.check(place, remotes.target(place)).await => {
                    return Some(stream);
                }
                Ok(_) => unavailable.push(place),
                Err(error) if error.is_out_of_files() => {
                    log_warn!(log, "failed to connect to endpoint", "address" => address(), "error" => error.to_string());
                    return None;
                }
                Err(error) => {
                    failed.push(place);
                    if remotes.set_aside(place) {
                        log_warn!(log, "deactivated endpoint", "address" => address(), "interval" => *retry, "error" => error.to_string());
                    }
                }
            }
        }
        failed.extend(&unavailable);
        let others = self.reach_inactive(&failed);
        if unavailable.is_empty() {
            return others.await;
        }
        if let Ok(Some(stream)) = tokio::time::timeout(LAST_RESORT_DELAY, others).await {
            return Some(stream);
        }
        // Without a quorum no member serves, but each still answers local requests.
        fastrand::shuffle(&mut unavailable);
        for place in unavailable {
            if let Ok(stream) = self.shared.dial(place).await {
                return Some(stream);
            }
        }
        None
    }

    /// Tries all endpoints at once, but those that have just failed: after a rolling restart all are inactive, although
    /// they run. The first to answer gets the client. The other attempts go on, so that later clients are spread again.
    async fn reach_inactive(&self, failed: &[Place]) -> Option<TcpStream> {
        let (sender, mut receiver) = mpsc::channel(1);
        for place in self.shared.remotes.places().filter(|place| !failed.contains(place)) {
            let (shared, sender) = (Arc::clone(&self.shared), sender.clone());
            tokio::task::spawn_local(async move {
                if let Ok(stream) = shared.activate(place).await {
                    let _ = sender.try_send(stream);
                }
            });
        }
        drop(sender);
        receiver.recv().await
    }
}

/// Counts a connection for as long as it lives.
#[derive(Default)]
pub(super) struct One {
    connections: Arc<AtomicUsize>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Drop for One {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
