//! The requests of a starting member to the peer ports of the others: for the members of the
//! cluster, and their versions.

use std::time::Duration;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_raft_transport::CallLimits;
use etch_state::members::Member;
use etch_state::version::{ETCD, MIN_CLUSTER, Version};
use futures_util::future::join_all;
use http::{Request, StatusCode};
use serde::Deserialize;
use tokio::time::Instant;

use crate::cluster::routes::MEMBERS;

/// The pause before a request is repeated.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The answer to a GET with status 200.
pub(crate) struct Page {
    /// The value of `X-Etcd-Cluster-ID`.
    pub(super) cluster: Option<String>,
    /// The body.
    pub(super) body: Bytes,
}

/// Sends HTTP GET requests to peer ports.
pub(crate) trait Peers {
    /// Gets `path` from the member that has these peer URLs.
    async fn get(&self, urls: &[String], path: &str, timeout: Duration) -> anyhow::Result<Page>;
}

impl Peers for etch_raft_transport::Client {
    async fn get(&self, urls: &[String], path: &str, timeout: Duration) -> anyhow::Result<Page> {
        let request = Request::get(path).body(Bytes::new())?;
        let limits = CallLimits { time: timeout, ..CallLimits::default() };
        let answer =
            self.call_until(urls, request, limits, |status| status == StatusCode::OK).await?;
        if answer.status() != StatusCode::OK {
            bail!("{}{path}: {}", urls.join(","), answer.status());
        }
        let cluster = answer.headers().get("X-Etcd-Cluster-ID").and_then(|id| id.to_str().ok());
        Ok(Page { cluster: cluster.map(str::to_owned), body: answer.into_body() })
    }
}

/// A cluster as one of its members describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RunningCluster {
    /// The cluster's id.
    pub(crate) cluster: u64,
    /// All members.
    pub(crate) members: Vec<Member>,
    /// The peer URLs that were asked, with commas between them.
    pub(super) source_url: String,
}

/// Asks one member for the cluster.
pub(crate) async fn members(
    peers: &impl Peers,
    urls: &[String],
    timeout: Duration,
) -> Result<RunningCluster, (&'static str, anyhow::Error)> {
    members_at(peers, urls, MEMBERS, timeout).await
}

/// Like [`members`], with a `path` that may have a query.
pub(super) async fn members_at(
    peers: &impl Peers,
    urls: &[String],
    path: &str,
    timeout: Duration,
) -> Result<RunningCluster, (&'static str, anyhow::Error)> {
    let page = peers.get(urls, path, timeout).await;
    let page = page.map_err(|why| ("failed to get cluster response", why))?;
    let members: Vec<Member> = serde_json::from_slice(&page.body)
        .map_err(|why| ("failed to unmarshal cluster response", why.into()))?;
    let id = page.cluster.unwrap_or_default();
    let cluster = u64::from_str_radix(&id, 16).map_err(|why| {
        ("failed to parse cluster ID", anyhow!("X-Etcd-Cluster-ID {id:?}: {why}"))
    })?;
    Ok(RunningCluster { cluster, members, source_url: urls.join(",") })
}

/// The part of `/version` that is used.
#[derive(Deserialize)]
struct Versions {
    #[serde(rename = "etcdcluster", default)]
    cluster: String,
}

/// Checks that a member of this program's version may join: at least one other member has to report the cluster
/// version, and none may report an unsupported one. All are asked concurrently, since those that are down take until
/// the timeout.
pub(crate) async fn check_versions(
    peers: &impl Peers,
    others: &[Member],
    timeout: Duration,
    log: &Logger,
) -> anyhow::Result<()> {
    let answers = cluster_versions(peers, others, timeout, log).await;
    // Ask the members that have just answered first.
    let (up, down): (Vec<_>, Vec<_>) =
        others.iter().zip(&answers).partition(|(_, answer)| answer.is_some());
    let likely: Vec<&Member> = up.into_iter().chain(down).map(|(other, _)| other).collect();
    let (min, max) = if is_downgrading(peers, &likely, timeout, log).await {
        let above = Version { minor: ETCD.minor + 1, ..ETCD.cluster() };
        (above, above)
    } else {
        (MIN_CLUSTER, ETCD.cluster())
    };
    let refused = |why: String| anyhow!("incompatible with current running cluster: {why}");
    let mut known = false;
    for (other, version) in others.iter().zip(answers) {
        let Some(version) = version else { continue };
        if version < min || version > max {
            return Err(refused(format!(
                "member {:x} has cluster version {version}, and this member can join from {min} to {max}",
                other.id
            )));
        }
        known = true;
    }
    if known { Ok(()) } else { Err(refused("no member has told its cluster version".to_owned())) }
}

/// The cluster version that each member reports. A new cluster has none until its first leader has set it, so the
/// requests are repeated, up to the timeout, while members answer and none has one.
async fn cluster_versions(
    peers: &impl Peers,
    others: &[Member],
    timeout: Duration,
    log: &Logger,
) -> Vec<Option<Version>> {
    let read = |page: &Page| Some(serde_json::from_slice::<Versions>(&page.body).ok()?.cluster);
    let deadline = Instant::now() + timeout;
    loop {
        let ask = |other| fetch(peers, other, "/version", timeout, log, read);
        let texts = join_all(others.iter().map(ask)).await;
        let is_undecided = texts.iter().any(Option::is_some)
            && texts.iter().flatten().all(|text| text == "not_decided");
        if !is_undecided || Instant::now() >= deadline {
            return others
                .iter()
                .zip(texts)
                .map(|(other, text)| parse(other, &text?, log))
                .collect();
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn parse(other: &Member, text: &str, log: &Logger) -> Option<Version> {
    let version = text.parse();
    if version.is_err() {
        log_warn!(
            log,
            "failed to parse cluster version of remote member",
            "remote-member-id" => format!("{:x}", other.id),
            "remote-member-cluster-version" => text,
        );
    }
    version.ok()
}

/// Whether a downgrade is in progress. The first answer is enough, since it comes from a linearizable read.
async fn is_downgrading(
    peers: &impl Peers,
    others: &[&Member],
    timeout: Duration,
    log: &Logger,
) -> bool {
    let read = |page: &Page| match &page.body[..] {
        b"true" => Some(true),
        b"false" => Some(false),
        _ => None,
    };
    for other in others {
        if let Some(is) = fetch(peers, other, "/downgrade/enabled", timeout, log, read).await {
            return is;
        }
    }
    false
}

/// Gets `path` from another member, and returns what `read` finds in the response. Logs a failure.
async fn fetch<T>(
    peers: &impl Peers,
    other: &Member,
    path: &str,
    timeout: Duration,
    log: &Logger,
    read: impl Fn(&Page) -> Option<T>,
) -> Option<T> {
    let (message, why) = match peers.get(&other.peer_urls, path, timeout).await {
        Ok(page) => match read(&page) {
            Some(found) => return Some(found),
            None => {
                let start = &page.body[..page.body.len().min(200)];
                ("failed to unmarshal response", anyhow!("{}", start.escape_ascii()))
            }
        },
        Err(why) => ("failed to reach the peer URL", why),
    };
    log_warn!(
        log,
        message,
        "address" => format!("{}{path}", other.peer_urls.join(",")),
        "remote-member-id" => format!("{:x}", other.id),
        "error" => why,
    );
    None
}
