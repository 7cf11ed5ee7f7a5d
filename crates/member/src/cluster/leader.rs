//! Forwards requests that only the leader can answer: the renewal and TTL of leases, and the
//! promotion of learners.

use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::{etcdserverpb as pb, leasepb};
use etch_raft_node::CallState;
use etch_raft_transport::{CallLimits, Exclusive};
use futures_util::stream::{self, StreamExt as _};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use prost::Message as _;
use tokio::time::timeout;

use super::routes::{
    CAUGHT_UP, LEASE_BATCH, LEASES, LEASES_INTERNAL, PROMOTE, RELAY, RENEW_SINGLY, decode_integers,
    encode_integers,
};
use crate::{CALL, Member};

/// The pause before a retry: the leader may just have changed.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of concurrent requests when a replica's batch of lease renewals is split into single
/// renewals, for a leader that does not support batches.
const SPLIT_RENEWALS_MAX: usize = 16;
/// A batch that is split is answered once no renewal has finished for this time. The replica repeats
/// the unfinished renewals singly.
const SPLIT_STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The largest response, which may list all keys of a lease.
const MAX_RESPONSE_BYTES: usize = 100 << 20;

/// Sends a request to the leader, and retries until `done` accepts a response or the request timeout is over.
async fn forward<T>(
    member: &Member,
    request: &Request<Bytes>,
    done: impl Fn(&Response<Bytes>) -> Option<Result<T, Error>>,
) -> Result<T, Error> {
    let deadline = member.clock.now_ms() + member.request_timeout_ms;
    loop {
        let left = deadline.saturating_sub(member.clock.now_ms());
        let leader = member.view.leader();
        let urls = member.leader_urls();
        if left == 0 {
            return Err(if urls.is_empty() { Error::NoLeader } else { Error::Timeout });
        }
        if !urls.is_empty() {
            let answer = tokio::select! {
                answer = call(member, &urls, request.clone(), left) => answer,
                () = leader_replaced(member, leader, &urls), if is_repeatable(request) => None,
            };
            if let Some(done) = answer.as_ref().and_then(&done) {
                return done;
            }
        }
        // If this member has become the leader, it can answer the request itself.
        if member.is_leader() {
            return Err(Error::LeaderChanged);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        // invariant I13: a promotion is a write.
        match CALL.try_with(|call| call.state()).unwrap_or_default() {
            CallState::Waiting => {}
            CallState::HungUp { .. } => return Err(Error::NoLeader),
            CallState::Ended => return Err(Error::Canceled),
        }
    }
}

/// Whether a request may be sent again before its response. A promotion that the leader has begun
/// would be refused the second time.
fn is_repeatable(request: &Request<Bytes>) -> bool {
    !request.uri().path().starts_with(PROMOTE)
}

async fn call(
    member: &Member,
    urls: &[String],
    mut request: Request<Bytes>,
    timeout_ms: u64,
) -> Option<Response<Bytes>> {
    if !member.mode.is_member() {
        request.headers_mut().insert(RELAY, HeaderValue::from_static("1"));
    }
    if !is_repeatable(&request) {
        request.extensions_mut().insert(Exclusive);
    }
    let limits = CallLimits { time: Duration::from_millis(timeout_ms), body: MAX_RESPONSE_BYTES };
    member.peers.client.call(urls, request, limits).await.ok()
}

/// Passes a replica's request on towards the leader, once. The replica retries.
pub async fn relay(member: &Member, mut request: Request<Bytes>) -> Option<Response<Bytes>> {
    request.headers_mut().remove(RELAY);
    let leader = member.view.leader();
    let urls = member.leader_urls();
    let batch = (request.uri().path() == LEASE_BATCH).then(|| request.body().clone());
    let answer = tokio::select! {
        answer = call(member, &urls, request, member.request_timeout_ms) => answer?,
        () = leader_replaced(member, leader, &urls) => return None,
    };
    // If the leader does not know batches, split the batch here, near the leader. The replica may
    // be so distant that leases would expire while it renews them singly.
    let must_split = answer.status() == StatusCode::NOT_FOUND && !member.view.is_replica();
    match batch.filter(|_| must_split).and_then(|body| decode_integers(&body)) {
        Some(ids) => Some(Response::new(encode_integers(&renew_each(member, ids).await).into())),
        None => Some(answer),
    }
}

/// Renews leases with one request each, and returns what the leader would answer to a batch.
async fn renew_each(member: &Member, ids: Vec<i64>) -> Vec<i64> {
    let mut ttls = vec![RENEW_SINGLY; ids.len()];
    let mut renewals = stream::iter(ids.into_iter().enumerate())
        .map(async |(position, id)| (position, renew(member, id).await))
        .buffer_unordered(SPLIT_RENEWALS_MAX);
    while let Ok(Some((position, renewed))) = timeout(SPLIT_STALL_TIMEOUT, renewals.next()).await {
        ttls[position] = renewed.unwrap_or(RENEW_SINGLY);
    }
    ttls
}

/// Returns once a member other than `leader` leads. The old leader may have stopped or be cut off, and waiting for its
/// response would cost a client a lease that it has renewed in time.
async fn leader_replaced(member: &Member, leader: u64, urls: &[String]) {
    // A replica's route to the leader also changes with its source.
    let is_same_way = |now: Vec<String>| now.is_empty() || now == urls;
    while [0, leader].contains(&member.view.leader()) && is_same_way(member.leader_urls()) {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn post(path: &str, body: Bytes) -> Request<Bytes> {
    let mut request = Request::new(body);
    *request.method_mut() = Method::POST;
    *request.uri_mut() = path.parse().unwrap_or_default();
    let kind = HeaderValue::from_static("application/protobuf");
    request.headers_mut().insert(CONTENT_TYPE, kind);
    request
}

/// Renews a lease and returns its TTL in seconds; 0 if it does not exist.
pub async fn renew(member: &Member, id: i64) -> Result<i64, Error> {
    let request = post(LEASES, pb::LeaseKeepAliveRequest { id }.encode_to_vec().into());
    forward(member, &request, |answer| match answer.status() {
        StatusCode::OK => {
            let answer = pb::LeaseKeepAliveResponse::decode(answer.body().clone());
            answer.ok().map(|answer| Ok(answer.ttl))
        }
        StatusCode::NOT_FOUND => Some(Ok(0)),
        _ => None,
    })
    .await
}

/// Renews many leases with one request, and returns the response of [`LEASE_BATCH`]. Returns `None` if
/// the leader does not know the request, because it runs etcd.
pub async fn renew_batch(member: &Member, ids: &[i64]) -> Result<Option<Vec<i64>>, Error> {
    let request = post(LEASE_BATCH, encode_integers(ids).into());
    forward(member, &request, |answer| match answer.status() {
        StatusCode::OK => {
            Some(Ok(decode_integers(answer.body()).filter(|ttls| ttls.len() == ids.len())))
        }
        status if status.is_server_error() => None,
        _ => Some(Ok(None)),
    })
    .await
}

/// The TTL of a lease; `None` if it does not exist.
pub async fn time_to_live(
    member: &Member,
    asked: pb::LeaseTimeToLiveRequest,
) -> Result<Option<pb::LeaseTimeToLiveResponse>, Error> {
    let body = leasepb::LeaseInternalRequest { lease_time_to_live_request: Some(asked) };
    let request = post(LEASES_INTERNAL, body.encode_to_vec().into());
    forward(member, &request, |answer| match answer.status() {
        StatusCode::OK => {
            let answer = leasepb::LeaseInternalResponse::decode(answer.body().clone());
            answer.ok().map(|answer| Ok(answer.lease_time_to_live_response))
        }
        StatusCode::NOT_FOUND => Some(Ok(None)),
        _ => None,
    })
    .await
}

/// Promotes a learner to a voter, on behalf of the client with this token.
pub async fn promote(member: &Member, id: u64, token: Option<&str>) -> Result<(), Error> {
    let mut request = post(&format!("{PROMOTE}{id}"), Bytes::new());
    if let Some(token) = token.and_then(|token| HeaderValue::from_str(token).ok()) {
        request.headers_mut().insert(AUTHORIZATION, token);
    }
    forward(member, &request, promotion_result).await
}

/// Asks whether a learner can be promoted, and fails as a promotion would. False if the leader does
/// not have this endpoint, because it runs etcd.
pub async fn check_learner(member: &Member, id: u64) -> Result<bool, Error> {
    let mut request = post(&format!("{CAUGHT_UP}{id}"), Bytes::new());
    *request.method_mut() = Method::GET;
    forward(member, &request, |answer| {
        if answer.body().starts_with(b"404 page not found") {
            return Some(Ok(false));
        }
        promotion_result(answer).map(|checked| checked.map(|()| true))
    })
    .await
}

/// Interprets the leader's response to a promotion; `None` means retry.
fn promotion_result(answer: &Response<Bytes>) -> Option<Result<(), Error>> {
    let error = Error::within(&String::from_utf8_lossy(answer.body()));
    let among = |errors: &[Error]| error.filter(|error| errors.contains(error)).map(Err);
    match answer.status() {
        StatusCode::OK => Some(Ok(())),
        StatusCode::NOT_FOUND => Some(Err(Error::MemberNotFound)),
        StatusCode::REQUEST_TIMEOUT => Some(Err(Error::Timeout)),
        StatusCode::PRECONDITION_FAILED => {
            among(&[Error::LearnerNotReady, Error::MemberNotLearner])
        }
        // A retry would get this refusal again, so it is returned. etcd's response does not include the reason.
        _ => among(&[Error::MemberNotEnoughStarted, Error::InvalidAuthToken]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leaders_refusal_of_a_promotion_becomes_its_error() {
        for (status, body, means) in [
            (StatusCode::OK, "[]", Some(Ok(()))),
            (StatusCode::NOT_FOUND, "", Some(Err(Error::MemberNotFound))),
            (
                StatusCode::PRECONDITION_FAILED,
                "membership: can only promote a learner member",
                Some(Err(Error::MemberNotLearner)),
            ),
            (
                StatusCode::PRECONDITION_FAILED,
                "etcdserver: can only promote a learner member which is in sync with leader",
                Some(Err(Error::LearnerNotReady)),
            ),
            (
                StatusCode::INTERNAL_SERVER_ERROR,
                r#"{"message":"etcdserver: re-configuration failed due to not enough started members"}"#,
                Some(Err(Error::MemberNotEnoughStarted)),
            ),
            (StatusCode::INTERNAL_SERVER_ERROR, r#"{"message":"Internal Server Error"}"#, None),
            (StatusCode::SERVICE_UNAVAILABLE, "", None),
        ] {
            let mut answer = Response::new(Bytes::from(body));
            *answer.status_mut() = status;
            assert_eq!(promotion_result(&answer), means, "{status}: {body}");
        }
    }
}
