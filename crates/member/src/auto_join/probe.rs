//! Asks peer ports what runs behind them. Not here: what follows from the answers (`etch_membership`).

use std::time::Duration;

use bytes::Bytes;
use etch_config::Config;
use etch_membership::{Answer, Roster, STATUS_PATH};
use etch_peer::{CallLimits, Client};
use futures_util::future::join_all;
use http::{Request, StatusCode};

use crate::join::ask;

/// The shortest timeout of a probe. It leaves time for a TLS handshake on a busy machine.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks these peer URLs for their status, all at once. The answers have the same order.
pub async fn probe(peers: &Client, urls: &[String], config: &Config) -> Vec<Answer> {
    let timeout = Duration::from_millis(config.election_timeout).max(MIN_TIMEOUT);

    let answers = join_all(urls.iter().map(|url| status(peers, url, timeout))).await;
    answers.into_iter().map(|answer| answer.unwrap_or_else(Answer::Silent)).collect()
}

async fn status(peers: &Client, url: &str, timeout: Duration) -> Result<Answer, String> {
    let request = Request::get(STATUS_PATH).body(Bytes::new()).map_err(|why| why.to_string())?;
    let limits = CallLimits { time: timeout, ..CallLimits::default() };
    let answer = peers.call(&[url.to_owned()], request, limits).await;
    let answer = answer.map_err(|why| why.to_string())?;
    match answer.status() {
        StatusCode::OK => serde_json::from_slice(answer.body())
            .map(Answer::Etch)
            .map_err(|why| format!("{url}{STATUS_PATH}: {why}")),
        StatusCode::NOT_FOUND => {
            let running = ask::members(peers, url, timeout).await.map_err(|(_, why)| why)?;
            Ok(Answer::Etcd(Roster { cluster: running.cluster, members: running.members }))
        }
        other => Err(format!("{url}{STATUS_PATH}: {other}")),
    }
}
