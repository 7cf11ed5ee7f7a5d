//! Publishes this member's name and client URLs in the cluster, through the log. When that entry is applied, all
//! earlier acknowledged writes are applied too, so clients are served only after it.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use etch_config::Config;
use etch_disk::fs::Disk;
use etch_os::{log_info, log_warn};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use prost::Message as _;
use tokio::time::sleep_until;

use crate::Member;
use crate::inbox::Command;
use crate::metrics::Op;
use crate::report::{ignored_flags, may_run_at};

/// The delay before the first retry while no proposal is answered; it doubles each time. A proposal that a snapshot of
/// the leader already contains is never answered, and it is harmless to propose it again.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
/// The longest delay before the proposal that publishes this member's attributes is repeated.
const BACKOFF_MAX: Duration = Duration::from_secs(8);
const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Returns the name and client URLs that this member publishes.
pub(super) fn attributes(config: &Config) -> Attributes {
    Attributes {
        name: config.name.clone(),
        client_urls: etch_config::urls::strings(&config.advertise_client_urls),
    }
}

fn request(member: &Member, attributes: Attributes) -> Bytes {
    let member_id = member.identity.member;
    let member_attributes = Some(attributes);
    ClusterMemberAttrSetRequest { member_id, member_attributes }.encode_to_vec().into()
}

impl Member {
    /// Proposes this member's current name and client URLs again. The entry changes nothing, and
    /// even an observer may propose it.
    pub async fn publish_again(&self) -> Result<(), Error> {
        let us = self.members().get(self.identity.member).cloned().ok_or(Error::Stopped)?;
        let body = request(self, Attributes { name: us.name, client_urls: us.client_urls });
        self.propose(RequestKind::ClusterMemberAttrSet, body).await.map(drop)
    }
}

/// Returns once the member is published, or the node has stopped.
pub(super) async fn run(config: &Config, member: &Member, disk: Arc<dyn Disk>) {
    let body = request(member, attributes(config));
    let began = Instant::now();
    let mut proposals = FuturesUnordered::new();
    let mut next = tokio::time::Instant::now();
    let mut wait = BACKOFF_MIN;
    let mut are_flags_checked = false;
    loop {
        tokio::select! {
            () = sleep_until(next) => {
                (next, wait) = (next + wait, (wait * 2).min(BACKOFF_MAX));
                let kind = RequestKind::ClusterMemberAttrSet;
                let body = body.clone();
                proposals.push(member.ask(move |caller| Command::Propose(kind, body, caller)));
            }
            Some(answer) = proposals.next() => match answer {
                Ok(_) => break,
                Err(Error::Stopped) => return,
                Err(error) => {
                    log_warn!(
                        member.log,
                        "failed to publish local member to cluster through raft",
                        "error" => error.message(),
                    );
                    // New peer URLs that are only in the flags may be why there is no quorum.
                    if !mem::replace(&mut are_flags_checked, true) {
                        ignored_flags(config, member);
                    }
                }
            },
        }
    }
    member.metrics.ops.requested(Op::ClusterMemberAttrSet, true, began.elapsed());
    log_info!(member.log, "published local member to cluster through raft");
    if !are_flags_checked {
        ignored_flags(config, member);
    }
    wait_for_cluster_version(member).await;
    if config.integrity.is_on() {
        super::compare::before_serving(member).await;
    }
    end_recovery(config, member, disk).await;
    member.lifecycle.set_published();
}

/// Records that a recovered member has served, so that later starts do not ask the removed members again.
async fn end_recovery(config: &Config, member: &Member, disk: Arc<dyn Disk>) {
    // A start at another peer URL was not checked, so the first start at the stored URL must be.
    let us = member.members().get(member.identity.member).cloned().unwrap_or_default();
    if !may_run_at(config, &us.peer_urls) {
        return;
    }
    let dir = member.snap_dir.with_file_name("");
    let forget = move || etch_raft_node::forget_removed_peers(disk.as_ref(), &dir);
    if let Ok(Err(error)) = tokio::task::spawn_blocking(forget).await {
        log_warn!(member.log, "failed to remove file", "error" => error.to_string());
    }
}

/// Waits until the cluster version is set. Programs that start with a new cluster parse the first
/// answer of `/version`. The wait has a limit, since the member can serve without a version.
async fn wait_for_cluster_version(member: &Member) {
    let deadline = Instant::now() + Duration::from_millis(member.request_timeout_ms);
    while member.members().version().is_none() && Instant::now() < deadline {
        tokio::time::sleep(VERSION_POLL_INTERVAL).await;
    }
}
