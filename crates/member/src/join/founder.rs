//! Keeps a sole voter from beginning a cluster at a peer URL that belongs to a working cluster.
//!
//! That happens if a member has lost its data, and is installed again without its settings, or is restored from a
//! snapshot while the other members run. Not here: listening for the calls of those members (`ports::founder` in
//! `etch_server`).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use etch_config::{Config, urls};
use etch_os::logging::Logger;
use etch_raft_node::Identity;
use etch_raft_transport::Client;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::addresses::{NameResolver, SystemResolver};
use super::ask::{self, Peers};
use super::listed;
use crate::cluster::outsider::Caller;
use crate::cluster::routes::DOWNGRADE;

/// A member that is the only voter of a cluster that has had no leader yet.
pub struct SoleFounder {
    /// The ids of the member and of its new cluster.
    pub identity: Identity,
    /// True if the member starts without data, and false if its data was restored from a snapshot.
    pub is_empty: bool,
    /// Whether the data was restored for this peer URL, and the flags list no other member. Installers such as RKE2
    /// restore like this while the other members run.
    pub(crate) is_deliberate: bool,
    /// A client without open connections.
    pub(crate) client: Client,
}

impl SoleFounder {
    /// Whether the caller's cluster already contains this member. A cluster that was created or
    /// restored with several members has a different cluster id, but the same id for this member.
    /// That match counts only for an empty member, since the two clusters refuse each other's messages.
    pub fn is_known_to(&self, caller: &Caller, config: &Config) -> bool {
        let Identity { member, cluster } = self.identity;
        if self.is_empty {
            return caller.cluster == cluster || caller.target == Some(member);
        }
        caller.cluster == cluster && !config.force_new_cluster
    }

    /// Asks the members that have called this one, and those in the flags.
    ///
    /// # Errors
    /// One of them has a leader, and a member at the peer URL of this member.
    pub async fn check_url_is_free(
        &self,
        config: &Config,
        callers: &[Caller],
        log: &Logger,
    ) -> anyhow::Result<()> {
        if self.is_deliberate {
            return Ok(());
        }
        check_url_is_free(config, self.is_empty, callers, &self.client, &SystemResolver, log).await
    }
}

/// See [`SoleFounder::check_url_is_free`].
pub(super) async fn check_url_is_free(
    config: &Config,
    is_empty: bool,
    callers: &[Caller],
    peers: &impl Peers,
    names: &impl NameResolver,
    log: &Logger,
) -> anyhow::Result<()> {
    let mut others: BTreeSet<&str> = callers.iter().flat_map(|it| it.urls.split(',')).collect();
    let list = listed::read(config, names, log).await.unwrap_or_default();
    let listed_others = list.urls_of_others(&config.name);
    others.extend(listed_others.iter().map(String::as_str));
    let own = urls::strings(list.urls_of(&config.name).unwrap_or_default());
    let timeout = Duration::from_millis(config.request_timeout_ms());
    let ask = async |url: &str| {
        let url = [url.to_owned()];
        let running = ask::members(peers, &url, listed::TIMEOUT).await.ok()?;
        // A call shows which member's peer URL leads here, however that URL is spelled.
        let us = running.members.iter().find(|row| {
            callers.iter().any(|it| (it.cluster, it.target) == (running.cluster, Some(row.id)))
                || row.peer_urls.iter().any(|url| own.contains(url))
        })?;
        let found = (us.id, running.cluster, running.source_url);
        tokio::time::timeout(timeout, wait_for_leader(peers, &url, timeout)).await.ok()?;
        Some(found)
    };
    let mut requests: FuturesUnordered<_> = others.into_iter().map(ask).collect();
    while let Some(answer) = requests.next().await {
        let Some((id, cluster, url)) = answer else { continue };
        let (data, way_on) = if is_empty {
            ("has no data", "To begin a new cluster instead, stop the other members first")
        } else {
            (
                "has a restored cluster of this member alone",
                "To return to the snapshot instead, stop all members, and restore it on each with --name, \
                 --initial-cluster and --initial-advertise-peer-urls",
            )
        };
        bail!(
            "this member would serve as a second cluster: {} {data}, but its peer URL belongs to member {id:x} of \
             cluster {cluster:x}, which runs at {url} and has a leader. To join that cluster, remove member {id:x}, add \
             it again, and start it on an empty directory with --initial-cluster-state=existing. {way_on}",
            config.data_dir
        );
    }
    Ok(())
}

/// Returns once a quorum has confirmed the leader of the member at `urls`. The page of downgrades needs a linearizable
/// read, in etcd too. The request is repeated because the cluster may be electing a successor of this member.
async fn wait_for_leader(peers: &impl Peers, urls: &[String], timeout: Duration) {
    while peers.get(urls, DOWNGRADE, timeout).await.is_err() {
        tokio::time::sleep(ask::RETRY_INTERVAL).await;
    }
}
