//! A proxied connection: forwards both directions until both have ended, or until the client is
//! dismissed.

use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use etch_rpc::stop::{GATEWAY_IDLE_TIME, Stage, StopSignal};
use rustix::net::{Shutdown, shutdown};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::flow::{Buffers, Flow};

/// The connections with a client and its endpoint.
pub(super) struct Relay {
    client: TcpStream,
    server: TcpStream,
    up: Flow,
    down: Flow,
    buffers: Rc<Buffers>,
}

impl Relay {
    pub(super) fn new(client: TcpStream, server: TcpStream, buffers: Rc<Buffers>) -> Self {
        Self { client, server, up: Flow::default(), down: Flow::default(), buffers }
    }

    /// Forwards bytes until the connection has ended.
    pub(super) async fn run(mut self, stop: &StopSignal) {
        tokio::select! {
            biased;
            () = poll_fn(|cx| self.poll(cx)) => return,
            () = stop.reached(Stage::Dismissed) => {}
        }
        // Boxed, so that the timers take no memory in each idle connection.
        Box::pin(self.dismiss(stop)).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Relay { client, server, up, down, buffers } = self;
        match (up.poll(cx, client, server, buffers), down.poll(cx, server, client, buffers)) {
            (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => Poll::Ready(()),
            (Poll::Ready(Err(_)), _) | (_, Poll::Ready(Err(_))) => Poll::Ready(()),
            _ => Poll::Pending,
        }
    }

    /// Ends the connection, preferably while it is idle.
    ///
    /// The gateway closes only its sending side towards the endpoint, and forwards the endpoint's last
    /// bytes. A member of etch then tells quiet watchers their revision, and tells a gRPC client which
    /// calls have not arrived.
    async fn dismiss(&mut self, stop: &StopSignal) {
        tokio::select! {
            () = self.until_idle() => {}
            _ = stop.streams_end() => {}
        }
        // Ignore errors, because the endpoint may have disconnected.
        let _ = shutdown(&self.server, Shutdown::Write);
        let Relay { client, server, down, buffers, .. } = self;
        tokio::select! {
            _ = poll_fn(|cx| down.poll(cx, server, client, buffers)) => {}
            _ = stop.calls_end() => {}
        }
        // Unread input would turn the close into a reset, which can discard the last bytes.
        let _ = client.try_read(&mut vec![0; 64 << 10]);
    }

    /// Forwards bytes until none have moved for [`GATEWAY_IDLE_TIME`], or the connection has ended.
    async fn until_idle(&mut self) {
        let mut idle = Box::pin(sleep(GATEWAY_IDLE_TIME));
        poll_fn(|cx| {
            let before = self.up.moved + self.down.moved;
            if self.poll(cx).is_ready() {
                return Poll::Ready(());
            }
            if self.up.moved + self.down.moved != before || self.up.holds() || self.down.holds() {
                idle.as_mut().reset(Instant::now() + GATEWAY_IDLE_TIME);
            }
            idle.as_mut().poll(cx)
        })
        .await;
    }
}
