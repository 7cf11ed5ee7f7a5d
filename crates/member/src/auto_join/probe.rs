//! Probes peer ports to find out whether etch or etcd runs there, and in which cluster.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use bytes::Bytes;
use etch_cluster::{ProbeResult, Roster, STATUS_PATH};
use etch_config::{Config, Mode};
use etch_raft_transport::{CallLimits, Client};
use futures_util::future::join_all;
use http::{HeaderMap, Request, StatusCode};

use crate::join::ask;

/// The shortest timeout of a probe. It leaves time for a TLS handshake on a busy machine.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The header in which a process with `--auto-join` names its own peer URL.
const FROM: &str = "x-etch-peer-url";
/// How long the sender of a probe is remembered, and the maximum number of remembered senders.
const PROBER_TIMEOUT: Duration = Duration::from_secs(10);
const PROBERS_MAX: usize = 16;

/// The processes that have recently probed this process, because their member lists name it. They
/// may belong to a cluster that this process's own list does not mention.
#[derive(Default)]
pub struct Probers(BTreeMap<String, Instant>);

impl Probers {
    /// Remembers the sender of a request, if it is a probe.
    pub fn note(&mut self, headers: &HeaderMap) {
        let Some(url) = headers.get(FROM).and_then(|url| url.to_str().ok()) else { return };
        self.0.retain(|known, at| known != url && at.elapsed() < PROBER_TIMEOUT);
        if self.0.len() < PROBERS_MAX {
            self.0.insert(url.to_owned(), Instant::now());
        }
    }

    /// Returns the peer URLs of the processes that have recently sent a probe.
    pub fn recent(&self) -> Vec<String> {
        let recent = self.0.iter().filter(|(_, at)| at.elapsed() < PROBER_TIMEOUT);
        recent.map(|(url, _)| url.clone()).collect()
    }
}

/// Asks these peer URLs for their status, all at once. The answers have the same order.
pub async fn probe(peers: &Client, urls: &[String], config: &Config) -> Vec<ProbeResult> {
    let timeout = Duration::from_millis(config.election_timeout).max(MIN_TIMEOUT);

    let answers = join_all(urls.iter().map(|url| status(peers, url, timeout, config))).await;
    let silent = |why: anyhow::Error| ProbeResult::Silent(why.to_string());
    answers.into_iter().map(|answer| answer.unwrap_or_else(silent)).collect()
}

async fn status(
    peers: &Client,
    url: &str,
    timeout: Duration,
    config: &Config,
) -> anyhow::Result<ProbeResult> {
    let mut request = Request::get(STATUS_PATH);
    if let Some(own) =
        config.initial_advertise_peer_urls.first().filter(|_| config.mode() == Mode::AutoJoin)
    {
        request = request.header(FROM, own.to_string());
    }
    let request = request.body(Bytes::new())?;
    let limits = CallLimits { time: timeout, ..CallLimits::default() };
    let urls = [url.to_owned()];
    let answer = peers.call(&urls, request, limits).await?;
    match answer.status() {
        StatusCode::OK => serde_json::from_slice(answer.body())
            .map(ProbeResult::Etch)
            .map_err(|why| anyhow!("{url}{STATUS_PATH}: {why}")),
        StatusCode::NOT_FOUND => {
            let running = ask::members(peers, &urls, timeout).await.map_err(|(_, why)| why)?;
            Ok(ProbeResult::Etcd(Roster { cluster: running.cluster, members: running.members }))
        }
        other => Err(anyhow!("{url}{STATUS_PATH}: {other}")),
    }
}
