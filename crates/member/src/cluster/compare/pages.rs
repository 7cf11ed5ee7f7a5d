//! Both sides of the requests with which members compare digests and find the rows that differ.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_cluster::{STATUS_PATH, Status};
use etch_raft_node::comparison::{self, Search};
use etch_raft_transport::CallLimits;
use etch_state::digest::{self, Digest, RowName};
use http::{Request, StatusCode, Uri};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::Member;
use crate::cluster::corruption::{get, read_store};
use crate::cluster::routes::{DIGEST, DIGEST_NAMES};

/// How long a responder waits to apply the index or revision that a request names.
const APPLY_TIMEOUT: Duration = Duration::from_millis(250);
const APPLIED_POLL_INTERVAL: Duration = Duration::from_millis(2);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A comparison request with the ids of its recipient. The ids prevent a new member that reuses
/// the URL of a removed member from answering in that member's place.
#[derive(Serialize, Deserialize)]
struct AddressedRequest<T> {
    cluster: u64,
    from: u64,
    to: u64,
    question: T,
}

/// The reason why a member has not answered a comparison request.
pub(super) enum Unanswered {
    /// The endpoint does not exist: the member runs etcd, or an etch release without this digest
    /// version.
    NoPage,
    Failed,
}

pub(super) fn urls(member: &Member, id: u64) -> Vec<String> {
    member.members().get(id).map(|row| row.peer_urls.clone()).unwrap_or_default()
}

async fn ask<A: DeserializeOwned>(
    member: &Member,
    to: u64,
    (path, time): (&'static str, Duration),
    question: impl Serialize,
) -> Result<A, Unanswered> {
    let cluster = member.identity.cluster;
    let from = member.identity.member;
    let body =
        serde_json::to_vec(&AddressedRequest { cluster, from, to, question }).unwrap_or_default();
    let mut request = Request::new(Bytes::from(body));
    *request.uri_mut() = Uri::from_static(path);
    let limits = CallLimits { time, ..CallLimits::default() };
    let answer = member.peers.client.call(&urls(member, to), request, limits).await;
    let answer = answer.map_err(|_| Unanswered::Failed)?;
    match answer.status() {
        StatusCode::OK => serde_json::from_slice(answer.body()).map_err(|_| Unanswered::Failed),
        StatusCode::NOT_FOUND => Err(Unanswered::NoPage),
        _ => Err(Unanswered::Failed),
    }
}

pub(super) async fn ask_digests(
    member: &Member,
    to: u64,
    digests: &[Digest],
) -> Result<comparison::ComparisonResponse, Unanswered> {
    let time = APPLY_TIMEOUT + Duration::from_millis(member.election_ms);
    ask(member, to, (DIGEST, time), digests).await
}

/// This member's users, roles and leases, with their hashes.
pub(super) async fn named_rows(member: &Member) -> Option<Vec<(RowName, u64)>> {
    let auth = member.auth.view();
    let lessor = Arc::clone(&member.lessor);
    tokio::task::spawn_blocking(move || digest::named_rows(&auth, &lessor)).await.ok()
}

/// Computes this member's sums of row hashes for one step of the search for rows that differ between two
/// members. `path` selects the rows: users, roles and leases for `DIGEST_NAMES`, and keys otherwise.
async fn sums(member: &Member, path: &str, search: &Search) -> Option<Vec<u32>> {
    if path == DIGEST_NAMES {
        return Some(search.sum_names(&named_rows(member).await?));
    }
    let search = search.clone();
    read_store(&member.store, move |store, canceled| search.sum_keys(store, canceled)).await
}

/// Searches for the rows that differ between this member and the member `other`, by comparing sums of row
/// hashes step by step. `path` selects either keys, or users, roles and leases. Returns `None` if a step
/// fails.
pub(super) async fn search(member: &Member, other: u64, path: &'static str) -> Option<Search> {
    let mut search = Search::new(member.store.revision());
    while !search.is_done() {
        let sums = sums(member, path, &search).await?;
        search = search.ask(sums);
        let slots: Vec<usize> = ask(member, other, (path, SEARCH_TIMEOUT), &search).await.ok()?;
        search.narrow(&slots);
    }
    Some(search)
}

/// Whether the learner must not be promoted because its data is unverified or differs. A learner
/// that does not report its status has no objection.
pub async fn objects_to_promotion(member: &Member, learner: u64) -> bool {
    // A sole voter that started with damage may have applied entries without seeing a damaged key.
    // It cannot be compared with the learner until the damage is gone.
    if member.comparison.started_damaged
        && member.backend.is_damaged()
        && member.view.is_sole_voter()
    {
        return true;
    }
    let objection = async {
        let page = get(member, &urls(member, learner), STATUS_PATH).await?;
        serde_json::from_slice::<Status>(&page).ok()?.member?.integrity?.objection
    };
    matches!(timeout(Duration::from_millis(member.election_ms), objection).await, Ok(Some(_)))
}

/// The HTTP status and message of a refused request.
type Refused = (StatusCode, &'static str);

const DAMAGED: Refused = (StatusCode::SERVICE_UNAVAILABLE, "the database is damaged");

fn open<T: DeserializeOwned>(member: &Member, body: &[u8]) -> Result<T, Refused> {
    let AddressedRequest { cluster, from, to, question } = serde_json::from_slice(body)
        .map_err(|_| (StatusCode::BAD_REQUEST, "error unmarshalling request"))?;
    // After a recovery, a removed member may have other entries at the same indexes.
    if (cluster, to) != (member.identity.cluster, member.identity.member)
        || member.members().is_removed(from)
    {
        return Err((StatusCode::PRECONDITION_FAILED, "cluster or member ID mismatch"));
    }
    Ok(question)
}

async fn briefly_until(is_reached: impl Fn() -> bool) {
    let wait = async {
        while !is_reached() {
            sleep(APPLIED_POLL_INTERVAL).await;
        }
    };
    let _ = timeout(APPLY_TIMEOUT, wait).await;
}

/// The JSON that answers a request for [`DIGEST`], or a step of a search.
pub async fn answer(member: &Member, path: &str, body: &[u8]) -> Result<Vec<u8>, Refused> {
    let shared = &member.comparison;
    let json = if path == DIGEST {
        let mut question: Vec<Digest> = open(member, body)?;
        let index = question.first().map_or(0, |digest| digest.index);
        briefly_until(|| shared.digests.latest().index >= index).await;
        if member.backend.is_damaged() {
            // A damaged member's hashes may be wrong. But a sole voter's revision is authoritative,
            // so still report a learner whose revision differs.
            let has_left = |theirs: &Digest| {
                shared.digests.at(theirs.index).is_some_and(|ours| ours.revision != theirs.revision)
            };
            question.retain(|theirs| member.view.is_sole_voter() && has_left(theirs));
            if question.is_empty() {
                return Err(DAMAGED);
            }
        }
        let mut answer = comparison::respond(&question, &shared.digests, &shared.origin);
        answer.is_outvoted = shared.judge().is_outvoted();
        serde_json::to_vec(&answer)
    } else if member.backend.is_damaged() {
        return Err(DAMAGED);
    } else {
        let search: Search = open(member, body)?;
        briefly_until(|| member.store.revision() >= search.revision).await;
        let _alone = shared.search.lock().await;
        let slots = sums(member, path, &search).await.map(|sums| search.answer(&sums));
        serde_json::to_vec(&slots.ok_or((StatusCode::CONFLICT, "the revision cannot be read"))?)
    };
    Ok(json.unwrap_or_default())
}
