//! Keeps the members of one `--initial-cluster` from serving as separate clusters.
//!
//! A member is a cluster of its own, although its flags list other members, if it has once run without
//! settings, or was restored without the member flags. Before such a member serves, it asks the listed
//! members. It answers their requests meanwhile, so of two members that start together, at least one sees the other.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

use anyhow::bail;
use bytes::Bytes;
use etch_config::{Config, urls};
use etch_net::InitialCluster;
use etch_os::logging::Logger;
use etch_state::members::Member as MemberRow;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{Response, Uri};

use super::addresses::{NameResolver, SystemResolver};
use super::ask::{self, Peers, RunningCluster};
use crate::Member;
use crate::cluster::routes::MEMBERS;

/// How long the listed members may take to answer. A member that creates a cluster answers only after its own check.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The check of a sole voter that the other members in its flags do not run as another cluster.
pub struct ListCheck<'a> {
    config: &'a Config,
    member: &'a Member,
    /// The member and its learners.
    rows: &'a [MemberRow],
    /// The path of the requests. Its random query lets the member recognize a request that reaches the member itself.
    path: String,
}

impl<'a> ListCheck<'a> {
    /// Prepares the check for a member that is the only voter of its cluster. Returns `None` if the flags cannot list
    /// another member.
    pub fn new(config: &'a Config, member: &'a Member, rows: &'a [MemberRow]) -> Option<Self> {
        let mut listed = etch_net::ListEntry::split(&config.initial_cluster);
        let has_others =
            !config.discovery.srv.is_empty() || listed.any(|entry| entry.name != config.name);
        let path = format!("{MEMBERS}?asker={:x}", RandomState::new().hash_one(()));
        has_others.then_some(Self { config, member, rows, path })
    }

    /// Answers a GET request of another member that starts at the same time.
    pub fn answer(&self, uri: &Uri) -> Option<Response<Bytes>> {
        if uri.path() != MEMBERS || uri.path_and_query()?.as_str() == self.path {
            return None;
        }
        let rows = serde_json::to_vec(self.rows).ok()?;
        let cluster = format!("{:x}", self.member.identity.cluster);
        Response::builder().header("x-etcd-cluster-id", cluster).body(rows.into()).ok()
    }

    /// Asks the listed members that the stored cluster does not have.
    ///
    /// # Errors
    /// One of them answers for a cluster in which this member has never run.
    pub async fn run(&self) -> anyhow::Result<()> {
        // The connections of this check die with its runtime, so the member's own client must not pool them.
        let client = self.member.peers.client.without_connections();
        let log = &self.member.log;
        check(self.config, self.rows, (&client, &self.path), &SystemResolver, log).await
    }
}

/// Returns the members in the flags or in DNS, if this member is one of them. A member with data needs no list, so a
/// list that cannot be read refuses nothing.
pub(super) async fn read(
    config: &Config,
    names: &impl NameResolver,
    log: &Logger,
) -> Option<InitialCluster> {
    let listed = tokio::time::timeout(TIMEOUT, super::initial_cluster(config, names, log)).await;
    // The default list has an entry `default`, whatever the name of the member is.
    listed.ok()?.ok().filter(|listed| listed.urls_of(&config.name).is_ok())
}

/// See [`ListCheck::run`]. `stored` are the members in the data directory.
pub(super) async fn check(
    config: &Config,
    stored: &[MemberRow],
    (peers, path): (&impl Peers, &str),
    names: &impl NameResolver,
    log: &Logger,
) -> anyhow::Result<()> {
    let Some(listed) = read(config, names, log).await else { return Ok(()) };
    let own = listed.urls_of(&config.name).unwrap_or_default();
    let own = [urls::strings(own), urls::strings(&config.initial_advertise_peer_urls)].concat();
    let mut others = listed.urls_of_others(&config.name);
    others.retain(|url| !stored.iter().any(|row| row.is_learner && row.peer_urls.contains(url)));
    let ask = |url| ask::members_at(peers, url, path, TIMEOUT);
    let mut requests: FuturesUnordered<_> = others.chunks(1).map(ask).collect();
    let has_served = stored.iter().any(|row| !row.is_learner && row.has_run());
    let mut strangers = 0;
    while let Some(answer) = requests.next().await {
        let Some(other) = answer.ok().filter(|it| !has_run_in(it, &config.name, &own)) else {
            continue;
        };
        strangers += 1;
        // Members that wait to create a cluster get no quorum later, because further founders exit beside a member that
        // has served alone.
        let is_waiting =
            !other.members.iter().any(MemberRow::has_run) && strangers <= other.members.len() / 2;
        if !(is_waiting && has_served) {
            bail!(
                "the members of --initial-cluster would serve as separate clusters: the data in {} is a cluster of \
                 this member alone, but {} runs in cluster {:x}, in which this member has never run. To keep the data \
                 of this member, stop the other members, start this one, and add the others with `etchctl member add`. \
                 If a restore lacked --name and --initial-cluster, repeat it on all members. To use the other cluster, \
                 add this member there, and give it a new data directory. If the clusters are meant to be separate, \
                 correct --initial-cluster",
                config.data_dir,
                other.source_url,
                other.cluster,
            );
        }
    }
    Ok(())
}

/// Whether the member with this name and these peer URLs has run in `cluster`.
fn has_run_in(cluster: &RunningCluster, name: &str, urls: &[String]) -> bool {
    let is_us = |row: &&MemberRow| {
        // The only member of a cluster is the one that answers. It may have stored the default URL, which may be ours.
        let has_url = cluster.members.len() > 1 && row.peer_urls.iter().any(|u| urls.contains(u));
        has_url || (row.name == name && name != Config::default().name)
    };
    cluster.members.iter().filter(is_us).any(MemberRow::has_run)
}
