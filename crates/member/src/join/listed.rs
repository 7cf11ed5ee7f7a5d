//! Keeps the members of one `--initial-cluster` from serving as separate clusters.
//!
//! A member is a cluster of its own, although its flags list other members, if it has once run without
//! settings, or was restored without the member flags. Before such a member serves, it asks the listed
//! members. It answers their requests meanwhile, so of two members that start together, at least one sees the other.
//!
//! The list of a cluster that has removed members is only old, and other clusters may run at its addresses by now.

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
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// The check of a sole voter that the other members in its flags do not run as another cluster.
pub struct ListCheck<'a> {
    config: &'a Config,
    member: &'a Member,
    /// The member and its learners.
    rows: &'a [MemberRow],
    /// Whether a recovery has just removed the other members. Only another survivor of the same cluster counts then.
    is_recovered: bool,
    /// The path of the requests. Its random query lets the member recognize a request that reaches the member itself.
    path: String,
}

impl<'a> ListCheck<'a> {
    /// Prepares the check for a member that is the only voter of its cluster. Returns `None` if the flags cannot list
    /// another member.
    pub fn new(
        config: &'a Config,
        member: &'a Member,
        rows: &'a [MemberRow],
        is_recovered: bool,
    ) -> Option<Self> {
        let path = format!("{MEMBERS}?asker={:x}", RandomState::new().hash_one(()));
        lists_others(config).then_some(Self { config, member, rows, is_recovered, path })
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
        let only = self.is_recovered.then_some(self.member.identity.cluster);
        check(self.config, (self.rows, only), (&client, &self.path), &SystemResolver, log).await
    }
}

/// Whether the flags list this member among others, or leave the list to DNS.
pub fn lists_others(config: &Config) -> bool {
    let names = || etch_net::ListEntry::split(&config.initial_cluster).map(|entry| entry.name);
    let is_listed = names().any(|name| name == config.name);
    !config.discovery.srv.is_empty() || is_listed && names().any(|name| name != config.name)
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

/// See [`ListCheck::run`]. `stored` are the members in the data directory. With `only`, the answers of all clusters
/// with another id are ignored.
pub(super) async fn check(
    config: &Config,
    (stored, only): (&[MemberRow], Option<u64>),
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
        let answer = answer.ok().filter(|it| only.is_none_or(|id| id == it.cluster));
        let Some(other) = answer.filter(|it| !has_run_in(it, &config.name, &own)) else {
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
                 this member alone, but {} runs in cluster {:x} without this member. To keep the data \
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
