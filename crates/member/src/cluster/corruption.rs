//! Checks whether all members have the same keys. Their hashes at the same revision are compared:
//! at a start, at intervals, and after compactions.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::alarm_request::AlarmAction;
use etch_api::pb::etcdserverpb::{AlarmRequest, AlarmType};
use etch_os::logging::Logger;
use etch_os::{log_error, log_info, log_warn};
use etch_raft_node::corruption::{
    CompactionCheck, MemberHash, PeerHash, Witnesses, compare, corrupt_members, differing,
    has_compared, unchecked,
};
use etch_raft_transport::{BoxError, CallLimits, Client};
use etch_state::mvcc::{HashKv, IsCanceled, ReadError, Store};
use futures_util::future::join_all;
use http::{HeaderValue, Request, StatusCode};
use prost::Message as _;

use super::routes::{DOWNGRADE, HASH, HashRequest, HashResponse};
use crate::Member;
use crate::start_error::StartError;

/// The time that a member may take to hash a large database.
pub(super) const HASH_TIMEOUT: Duration = Duration::from_secs(300);

/// Requests hashes from other members.
pub(super) struct HashClient<'a> {
    pub client: &'a Client,
    pub cluster: u64,
    pub time: Duration,
    pub log: &'a Logger,
}

impl HashClient<'_> {
    /// The hashes of these members at a revision. They are asked concurrently, so that their timeouts do not add up.
    async fn fetch_all(&self, members: &[(u64, Vec<String>)], revision: i64) -> Vec<MemberHash> {
        let mut answers = Vec::new();
        let fetched = join_all(members.iter().map(|(_, urls)| self.fetch(urls, revision))).await;
        for ((id, _), answer) in members.iter().zip(fetched) {
            if let Err(error) = &answer {
                log_warn!(
                    self.log,
                    "failed hash kv request",
                    "requested-revision" => revision,
                    "remote-peer-id" => format!("{id:x}"),
                    "error" => error.to_string(),
                );
            }
            answers.push((*id, answer.ok()));
        }
        answers
    }

    /// Requests a member's hash at `revision`. If the response names an etcd error, the boxed error
    /// is an [`etch_api::Error`].
    pub(super) async fn fetch(&self, urls: &[String], revision: i64) -> Result<PeerHash, BoxError> {
        let mut request = Request::new(Bytes::from(serde_json::to_vec(&HashRequest { revision })?));
        *request.uri_mut() = http::Uri::from_static(HASH);
        let cluster = HeaderValue::from_str(&format!("{:x}", self.cluster))?;
        request.headers_mut().insert("x-etcd-cluster-id", cluster);
        let limits = CallLimits { time: self.time, ..CallLimits::default() };
        let answer = self.client.call(urls, request, limits).await?;
        if answer.status() != StatusCode::OK {
            let why = String::from_utf8_lossy(answer.body());
            return Err(
                etch_api::Error::within(&why).map_or_else(|| why.trim_end().into(), Into::into)
            );
        }
        let HashResponse { header, hash, compact_revision, .. } =
            serde_json::from_slice(answer.body())?;
        Ok(PeerHash { hash, compact_revision, current_revision: header.revision })
    }
}

/// Compares this member's keys with the others' before it serves (`InitialCorruptCheck`). In etcd any difference ends
/// the start. With `leaves_verdict` it does not: the continuous comparison then finds out which member is right.
///
/// # Errors
/// The hashes differ where they must be equal.
pub async fn check_at_start(member: &Member, leaves_verdict: bool) -> Result<(), StartError> {
    let log = &member.log;
    let us = member.identity.member;
    let client = hash_client(member);
    log_info!(
        log,
        "starting initial corruption check",
        "local-member-id" => format!("{us:x}"),
        "timeout" => client.time,
    );
    let store = Arc::clone(&member.store);
    let ours = tokio::task::spawn_blocking(move || store.hash_kv(0)).await;
    let ours = ours.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let others: Vec<_> = member.other_members().collect();
    let answers = client.fetch_all(&others, ours.current_revision).await;
    let differing = differing(&ours, &answers);
    for id in &differing {
        log_warn!(log, "found different hash values from remote peer", "remote-peer-id" => format!("{id:x}"));
    }
    if differing.is_empty() && has_compared(&ours, &answers) {
        log_info!(log, "initial corruption checking passed; no corruption", "local-member-id" => format!("{us:x}"));
        return Ok(());
    }
    member.comparison.owes_hash.store(true, Ordering::Relaxed);
    if differing.is_empty() {
        log_warn!(log, "initial corruption check could compare with no member", "local-member-id" => format!("{us:x}"));
    } else if !leaves_verdict {
        return Err(format!(
            "checkInitialHashKV failed: {us:x} found data inconsistency with peers"
        )
        .into());
    }
    Ok(())
}

/// Runs a long read on a blocking thread. It is canceled if the future is dropped.
pub(super) async fn read_store<T: Send + 'static>(
    store: &Arc<Store>,
    read: impl FnOnce(&Store, IsCanceled<'_>) -> Result<T, ReadError> + Send + 'static,
) -> Option<T> {
    let store = Arc::clone(store);
    let awaited = Arc::new(());
    let caller = Arc::downgrade(&awaited);
    tokio::task::spawn_blocking(move || read(&store, &|| caller.strong_count() == 0))
        .await
        .ok()?
        .ok()
}

pub(super) async fn hash(store: &Arc<Store>, revision: i64) -> Option<HashKv> {
    read_store(store, move |store, is_canceled| store.hash_kv_until(revision, is_canceled)).await
}

fn witnesses(member: &Member) -> Witnesses {
    let (voters, _) = member.members().voters_and_learners();
    let copies = member.comparison.copies().iter().copied().collect();
    Witnesses { us: member.identity.member, voters, copies }
}

/// Returns the body of a GET request to another member's peer port; `None` if the request fails.
pub(super) async fn get(member: &Member, urls: &[String], path: &'static str) -> Option<Bytes> {
    let mut request = Request::new(Bytes::new());
    *request.uri_mut() = http::Uri::from_static(path);
    let time = Duration::from_millis(member.request_timeout_ms);
    let limits = CallLimits { time, ..CallLimits::default() };
    let answer = member.peers.client.call(urls, request, limits).await.ok()?;
    (answer.status() == StatusCode::OK).then(|| answer.into_body())
}

/// Waits until another member has applied all that is committed now; `None` if the request fails.
pub(super) async fn linearize_peer(member: &Member, urls: &[String]) -> Option<()> {
    // This is the only peer endpoint that etcd answers after a linearizable read.
    get(member, urls, DOWNGRADE).await.map(drop)
}

/// Raises the alarm CORRUPT. False if that has failed; the next round finds the difference again.
pub(super) async fn raise(member: &Member, corrupt: u64) -> bool {
    log_error!(member.log, "found corruption", "corrupted-member-id" => format!("{corrupt:x}"));
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: corrupt,
        alarm: AlarmType::Corrupt.into(),
    };
    member.propose(RequestKind::Alarm, alarm.encode_to_vec().into()).await.is_ok()
}

pub(super) fn hash_client(member: &Member) -> HashClient<'_> {
    let time = Duration::from_millis(member.request_timeout_ms);
    HashClient {
        client: &member.peers.client,
        cluster: member.identity.cluster,
        time,
        log: &member.log,
    }
}

/// Compares the keys of all members from time to time, for as long as this member leads.
pub async fn monitor(member: Arc<Member>, interval: Duration) {
    log_info!(member.log, "enabled corruption checking", "interval" => interval);
    loop {
        tokio::time::sleep(interval).await;
        if !member.is_leader() {
            continue;
        }
        let Some(before) = hash(&member.store, 0).await else { continue };
        let others: Vec<_> = member.other_members().collect();
        let answers = hash_client(&member).fetch_all(&others, before.current_revision).await;
        if member.linearize().await.is_err() {
            continue;
        }
        let Some(after) = hash(&member.store, 0).await else { continue };
        if !others.is_empty() && !has_compared(&before, &answers) {
            log_warn!(member.log, "corruption check could compare with no member; will retry");
        }
        for corrupt in corrupt_members(&witnesses(&member), &before, &after, &answers) {
            raise(&member, corrupt).await;
        }
    }
}

/// Compares the hashes that compactions have computed, for as long as this member leads.
pub async fn monitor_compactions(member: Arc<Member>, interval: Duration) {
    log_info!(member.log, "enabled compaction hash checking", "interval" => interval);
    let mut checked = 0;
    loop {
        tokio::time::sleep(interval).await;
        if !member.is_leader() {
            continue;
        }
        let hashes = unchecked(&member.store, checked);
        let others: Vec<_> = member.other_members().collect();
        let mut compared = 0;
        for ours in hashes {
            compared += 1;
            let answers = hash_client(&member).fetch_all(&others, ours.hash_revision).await;
            match compare(&witnesses(&member), &ours, &answers) {
                CompactionCheck::Equal => checked = checked.max(ours.hash_revision),
                // Try the hash of an older compaction, which all members may still have.
                CompactionCheck::Incomplete => continue,
                CompactionCheck::Corrupt(members) => {
                    for corrupt in members {
                        raise(&member, corrupt).await;
                    }
                }
            }
            break;
        }
        log_info!(member.log, "finished compaction hash check", "number-of-hashes-checked" => compared);
    }
}
