//! Probes measure a peer's round-trip time and clock drift, and keep a connection warm.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{anyhow, bail};
use etch_net::http_client::CallLimits;
use http::{Method, StatusCode};

use crate::date;
use crate::event::Event;
use crate::peer::Peer;
use crate::transport::Transport;

/// The interval between probes of a peer. It is less than the 5 seconds after which a peer closes
/// an idle connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// A warning is logged if a peer's clock differs from ours by more than this.
const DRIFT_MAX: Duration = Duration::from_secs(1);
/// A persistent failure is logged again after this many probes, about 30 s, because monitoring
/// tools read only recent log lines.
const PROBES_PER_LOG_LINE: u32 = 8;

/// Probes a peer until it is removed.
pub(crate) async fn run(transport: Arc<Transport>, peer: Arc<Peer>) {
    let member = peer.id;
    let mut failures = 0_u32;
    let mut drifts = 0_u32;
    loop {
        let began = Instant::now();
        match transport.probe(&peer).await {
            Ok(now) => {
                failures = 0;
                let round_trip = began.elapsed();
                peer.record_response();
                peer.counters.observe_round_trip(round_trip);
                let drift = drift(now, round_trip);
                drifts = if drift > DRIFT_MAX { drifts.wrapping_add(1) } else { 0 };
                if drifts % PROBES_PER_LOG_LINE == 1 {
                    transport.log(Event::ClockDrift { member, drift, round_trip });
                }
            }
            Err(error) => {
                failures = failures.wrapping_add(1);
                // The first failure is not logged: the peer may be starting.
                if failures % PROBES_PER_LOG_LINE == 2 {
                    transport.log(Event::Unhealthy { member, error: error.to_string() });
                }
            }
        }
        tokio::time::sleep(PROBE_INTERVAL.saturating_sub(began.elapsed())).await;
    }
}

/// A lower bound of the clock drift: the peer has read its clock at some time within the round trip.
fn drift(now: SystemTime, round_trip: Duration) -> Duration {
    let ours = SystemTime::now() - round_trip / 2;
    let apart = ours.duration_since(now).unwrap_or_else(|error| error.duration());
    apart.saturating_sub(round_trip / 2)
}

impl Transport {
    /// Sends a probe request, and returns the wall-clock time that the peer reports.
    async fn probe(&self, peer: &Peer) -> anyhow::Result<SystemTime> {
        let Some((url, _)) = peer.url() else { bail!("the peer has no URL") };
        let request = self.request(Method::GET, "/raft/probing", "", Default::default());
        let limits = CallLimits { time: self.settings().read_timeout, body: 4096 };
        let answer = self.client.ask(&url, &request, limits).await?;
        let text = String::from_utf8_lossy(answer.body());
        if answer.status() != StatusCode::OK || !text.contains("\"OK\":true") {
            bail!("{url}: unexpected answer to a probe ({})", answer.status());
        }
        let now = text.split_once("\"Now\":\"").and_then(|(_, now)| now.split_once('"'));
        now.and_then(|(now, _)| date::read(now))
            .ok_or_else(|| anyhow!("{url}: no time in {text:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_answer_is_no_drift() {
        let now = SystemTime::now();
        let locked = Duration::from_secs(10);
        let fast = Duration::from_millis(1);
        assert!(drift(now - locked, locked) < DRIFT_MAX);
        assert!(drift(now, locked) < DRIFT_MAX);
        assert!(drift(now - locked, fast) > DRIFT_MAX);
        assert!(drift(now + locked, fast) > DRIFT_MAX);
    }
}
