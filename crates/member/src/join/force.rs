//! Before `--force-new-cluster` removes the other members, it asks them whether their cluster still
//! works: the flag would make them stop, and lose the writes that only they have.
//!
//! It asks for `/downgrade/enabled`, the one page of the peer port that etcd answers after a
//! linearizable read. The check cannot protect a cluster that has no quorum without this member,
//! and `etchutl recover` does not make it.

use std::time::Duration;

use anyhow::bail;
use etch_config::Config;
use etch_os::log_info;
use etch_os::logging::Logger;
use etch_state::members::Member;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::ask::{self, Peers};
use crate::cluster::routes::DOWNGRADE;

/// See [`super::check_no_leader`].
pub(super) async fn check_no_leader(
    config: &Config,
    peers: &impl Peers,
    cluster: u64,
    others: &[Member],
    log: &Logger,
) -> anyhow::Result<()> {
    if others.is_empty() {
        return Ok(());
    }
    // Long enough for an election: this member may have been their leader.
    let timeout = Duration::from_millis(config.request_timeout_ms());
    log_info!(log, "asking the other members for a leader before forcing a new cluster", "timeout" => timeout);
    let urls = others.iter().flat_map(|member| &member.peer_urls);
    let ask = |url| async move { (url, finds_leader(peers, url, cluster, timeout).await) };
    let mut asked: FuturesUnordered<_> = urls.map(String::as_str).map(ask).collect();
    while let Some((url, has_leader)) = asked.next().await {
        if has_leader {
            bail!(
                "--force-new-cluster is refused: {url} is a member of cluster {cluster:x}, which has a leader, and \
                 the flag would remove and stop its members. Start without it (ETCD_FORCE_NEW_CLUSTER). To give \
                 that cluster up, stop its members first; to make a separate cluster of a copy of the data, run \
                 `etchutl recover {}`",
                config.data_dir
            );
        }
    }
    Ok(())
}

/// Whether the server at `url` is in this cluster, and reaches a leader with a quorum in time.
async fn finds_leader(peers: &impl Peers, url: &str, cluster: u64, timeout: Duration) -> bool {
    let urls = [url.to_owned()];
    let search = async {
        while ask::members(peers, &urls, timeout).await.is_ok_and(|found| found.cluster == cluster)
        {
            // This is the only peer endpoint that needs a linearizable read. An election can make
            // it fail.
            if peers.get(&urls, DOWNGRADE, timeout).await.is_ok() {
                return true;
            }
            tokio::time::sleep(ask::RETRY_INTERVAL).await;
        }
        false
    };
    tokio::time::timeout(timeout, search).await.unwrap_or(false)
}
