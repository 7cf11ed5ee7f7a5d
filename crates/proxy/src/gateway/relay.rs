//! A proxied connection: both directions until both have ended, and how a thread ends its
//! connections at shutdown.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::flow::{Buffers, Flow};
use super::worker::ConnectionGuard;

/// A future that forwards bytes in both directions between a client and an endpoint.
pub(super) struct Relay {
    client: TcpStream,
    server: TcpStream,
    up: Flow,
    down: Flow,
    buffers: Rc<Buffers>,
    traffic: Rc<Traffic>,
    _one: ConnectionGuard,
}

/// The activity of one proxied connection. At shutdown, the gateway reads it to find idle
/// connections.
#[derive(Default)]
pub(super) struct Traffic {
    moved: Cell<u64>,
    holds: Cell<bool>,
}

impl Traffic {
    /// Bytes received in both directions.
    pub(super) fn moved(&self) -> u64 {
        self.moved.get()
    }

    /// Whether bytes wait for a slow receiver.
    pub(super) fn holds(&self) -> bool {
        self.holds.get()
    }
}

impl Relay {
    pub(super) fn new(
        client: TcpStream,
        server: TcpStream,
        buffers: Rc<Buffers>,
        one: ConnectionGuard,
    ) -> Self {
        let traffic = Rc::default();
        let up = Flow::default();
        let down = Flow::default();
        Self { client, server, up, down, buffers, traffic, _one: one }
    }

    pub(super) fn traffic(&self) -> Rc<Traffic> {
        Rc::clone(&self.traffic)
    }
}

impl Future for Relay {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let Relay { client, server, up, down, buffers, traffic, .. } = &mut *self;
        let upward = up.poll(cx, client, server, buffers);
        let downward = down.poll(cx, server, client, buffers);
        traffic.moved.set(up.moved + down.moved);
        traffic.holds.set(up.holds() || down.holds());
        match (upward, downward) {
            (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => Poll::Ready(()),
            (Poll::Ready(Err(_)), _) | (_, Poll::Ready(Err(_))) => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }
}

/// The relays of one thread.
#[derive(Default)]
pub(super) struct Relays {
    running: RefCell<HashMap<u64, Running>>,
    next: Cell<u64>,
}

struct Running {
    traffic: Rc<Traffic>,
    abort: AbortHandle,
}

/// At shutdown, a connection is closed once it has been idle for this time.
const DRAIN_IDLE: Duration = Duration::from_millis(250);
/// After this time, a drain closes all remaining connections. Clients cannot renew their leases
/// until the next gateway runs, and a service manager starts it only after this one has exited.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
const DRAIN_POLL: Duration = Duration::from_millis(50);

impl Relays {
    /// Runs a relay on this thread, until it ends by itself or the thread stops.
    pub(super) fn run(self: &Rc<Self>, relay: Relay) {
        let number = self.next.get();
        self.next.set(number + 1);
        let traffic = relay.traffic();
        let gone = Registration(Rc::clone(self), number);
        let task = tokio::task::spawn_local(async move {
            let _gone = gone;
            relay.await;
        });
        let running = Running { traffic, abort: task.abort_handle() };
        self.running.borrow_mut().insert(number, running);
    }

    /// Closes the thread's connections at shutdown: each as soon as it has been idle for
    /// `DRAIN_IDLE`, and all remaining ones after `DRAIN_TIMEOUT`.
    pub(super) async fn drain(&self) {
        let began = Instant::now();
        let mut seen: HashMap<u64, (u64, Instant)> = HashMap::new();
        while !self.running.borrow().is_empty() {
            let now = Instant::now();
            for (number, running) in &*self.running.borrow() {
                let moved = running.traffic.moved();
                let last = seen.entry(*number).or_insert((moved, now));
                if last.0 != moved || running.traffic.holds() {
                    *last = (moved, now);
                }
                if now - last.1 >= DRAIN_IDLE || now - began >= DRAIN_TIMEOUT {
                    running.abort.abort();
                }
            }
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }
}

/// Unregisters a relay on drop.
struct Registration(Rc<Relays>, u64);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.running.borrow_mut().remove(&self.1);
    }
}
