//! One HTTP/2 connection to an endpoint, and the task that runs it and sends its pings.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use etch_rpc::client::Channel;
use tokio::task::{AbortHandle, spawn_local};
use tokio::time::sleep;

use crate::grpc::config::UpstreamConfig;

/// A connection counts as dead if it shows no activity for this time while the proxy waits for the
/// response to a health check or a ping.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(4);
/// How often a connection is checked for activity while the proxy waits for the response to a
/// health check or a ping.
const SILENCE_STEP: Duration = Duration::from_millis(250);
/// The interval of pings on a connection that accepts no new calls, and therefore gets no health
/// checks. etcd allows a ping every 5 s.
const DRAINING_PING_INTERVAL: Duration = Duration::from_secs(6);
const NO_PONG: &str = "no answer to a ping in time";

/// A running connection. After it is dropped, it closes as soon as its calls have finished.
pub(super) struct Connection {
    pub(super) channel: Channel,
    task: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.channel.retire();
    }
}

impl Connection {
    /// Runs a new channel's `driver` until the connection ends, or does not answer a ping.
    pub(super) fn spawn(
        (channel, driver): (Channel, impl Future<Output = ()> + 'static),
        config: &Arc<UpstreamConfig>,
    ) -> Self {
        let pinged = channel.clone();
        let config = Arc::clone(config);
        let task = spawn_local(async move {
            // Pinned here, so that the calls fail with the reason below before the driver is dropped.
            let mut driver = pin!(driver);
            tokio::select! {
                biased;
                () = &mut driver => {}
                () = ping_as_configured(&pinged, &config) => pinged.close(NO_PONG),
                () = ping_while_draining(&pinged) => pinged.close(NO_PONG),
            }
            if pinged.spent().await.is_for_pings() {
                config.ping_doublings.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { channel, task: task.abort_handle() }
    }

    /// Closes the connection, and fails its calls with this reason.
    pub(super) fn close(&self, why: &str) {
        self.channel.close(why);
        self.task.abort();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }
}

/// Completes when the connection has shown no activity for `limit`. A response that waits behind
/// other data is late, but the connection is alive.
pub(super) async fn silence(channel: &Channel, limit: Duration) {
    // Count the sleeps instead of reading the clock, so that a pause of this process does not count
    // as inactivity of the connection.
    let mut silent = Duration::ZERO;
    while silent < limit {
        let before = channel.activity();
        sleep(SILENCE_STEP).await;
        silent = if channel.activity() == before { silent + SILENCE_STEP } else { Duration::ZERO };
    }
}

async fn answers_ping(channel: &Channel, limit: Duration) -> bool {
    tokio::select! {
        () = channel.ping() => true,
        () = silence(channel, limit) => false,
    }
}

/// Sends the pings of `--dial-keepalive-time`, and returns when a ping is not answered.
async fn ping_as_configured(channel: &Channel, config: &UpstreamConfig) {
    let Some((interval, limit)) = config.keepalive else { return pending().await };
    loop {
        let factor = 2_u32.saturating_pow(config.ping_doublings.load(Ordering::Relaxed));
        sleep(interval.saturating_mul(factor)).await;
        let is_due = config.permit_without_stream || channel.is_busy();
        if is_due && !answers_ping(channel, limit).await {
            return;
        }
    }
}

/// Pings a connection once it accepts no new calls, and returns when a ping is not answered. After
/// a load balancer's GOAWAY, watches can stay on such a connection for days.
async fn ping_while_draining(channel: &Channel) {
    channel.spent().await;
    loop {
        silence(channel, DRAINING_PING_INTERVAL).await;
        if !answers_ping(channel, SILENCE_MAX).await {
            return;
        }
    }
}
