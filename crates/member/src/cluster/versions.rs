//! A leader's checks of its members' versions. The node sets the cluster's version by the lowest
//! one, and a downgrade is complete when all members have the lower version.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::membershippb::DowngradeInfoSetRequest;
use etch_os::{log_info, log_warn};
use etch_raft_transport::CallLimits;
use etch_state::version::{ETCD, Version};
use futures_util::future::join_all;
use http::Request;
use prost::Message as _;
use serde::Deserialize;

use crate::Member;
use crate::inbox::Command;

/// How often the members are asked for their versions. A new leader asks at once.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// The answer of `/version`.
#[derive(Deserialize)]
struct Versions {
    etcdserver: String,
}

/// Reports the lowest version of all members to the node, for as long as this member leads.
pub async fn monitor_versions(member: Arc<Member>) {
    let mut silent = BTreeSet::new();
    loop {
        let _ =
            tokio::time::timeout(VERSION_CHECK_INTERVAL, member.leader_changed.notified()).await;
        if member.is_leader() {
            let lowest = server_versions(&member, &mut silent).await.into_iter().min().flatten();
            member.inbox.push(Command::LowestVersion(lowest.map(Version::cluster)));
        }
    }
}

/// The version that each member runs; `None` for one that does not answer. `silent` holds the members that failed last
/// time, so that each failure is logged once.
async fn server_versions(member: &Member, silent: &mut BTreeSet<u64>) -> Vec<Option<Version>> {
    let mut versions = vec![Some(ETCD)];
    let ask = |(id, urls): (u64, Vec<String>)| async move {
        (id, server_version(member, id, &urls).await)
    };
    for (id, version) in join_all(member.other_members().map(ask)).await {
        if version.is_ok() {
            silent.remove(&id);
        }
        if let Err(error) = &version
            && silent.insert(id)
        {
            log_warn!(
                member.log,
                "failed to get version",
                "remote-member-id" => format!("{id:x}"),
                "error" => error,
            );
        }
        versions.push(version.ok());
    }
    versions
}

async fn server_version(member: &Member, id: u64, urls: &[String]) -> anyhow::Result<Version> {
    // A member whose machine is off must not delay the initial cluster version for long.
    let is_connected = member.peers.transport.active_since(id).is_some();
    let ms = if is_connected { member.request_timeout_ms } else { member.election_ms };
    let limits = CallLimits { time: Duration::from_millis(ms), ..CallLimits::default() };
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = http::Uri::from_static("/version");
    let answer = member.peers.client.call(urls, request, limits).await?;
    let versions: Versions = serde_json::from_slice(answer.body())?;
    versions.etcdserver.parse().map_err(|()| anyhow!("{:?}", versions.etcdserver))
}

/// Ends a downgrade once every member runs the target version.
pub async fn monitor_downgrade(member: Arc<Member>, interval: Duration) {
    if interval.is_zero() {
        return;
    }
    let mut silent = BTreeSet::new();
    loop {
        tokio::time::sleep(interval).await;
        let downgrade = member.members().downgrade().clone();
        if !member.is_leader() || !downgrade.enabled {
            continue;
        }
        let target: Option<Version> = downgrade.target_version.parse().ok();
        let versions = server_versions(&member, &mut silent).await;
        if versions.iter().any(|version| version.map(Version::cluster) != target) {
            continue;
        }
        log_info!(
            member.log,
            "the cluster has been downgraded",
            "cluster-version" => downgrade.target_version.as_str(),
        );
        let done = DowngradeInfoSetRequest { enabled: false, ver: String::new() };
        let body = done.encode_to_vec().into();
        if let Err(error) = member.propose(RequestKind::DowngradeInfoSet, body).await {
            log_warn!(member.log, "failed to cancel downgrade", "error" => error.message());
        }
    }
}
