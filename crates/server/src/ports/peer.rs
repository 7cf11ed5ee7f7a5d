//! Answers requests of other members on the peer port that are not raft messages: leases,
//! promotions, hashes.

use std::rc::Rc;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::{etcdserverpb as pb, leasepb};
use etch_member::Member;
use etch_member::cluster::compare;
use etch_member::cluster::leader;
use etch_member::cluster::outsider::Caller;
use etch_member::cluster::routes::{
    CAUGHT_UP, DIGEST, DIGEST_KEYS, DIGEST_NAMES, DOWNGRADE, HASH, HashHeader, HashRequest,
    HashResponse, LEASE_BATCH, LEASES, LEASES_INTERNAL, PROMOTE, RELAY, decode_integers,
    encode_integers,
};
use etch_member::peers::frames;
use etch_rpc::{CallInfo, Peer, PlainBody};
use etch_state::mvcc::ReadError;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use prost::Message as _;

use super::feed;
use super::operator;
use super::peer_http::{read_body, wrong_method};
use crate::calls::cold::run_blocking;
use crate::calls::{NetThreadState, claim};
use crate::http::{error, member_list, whole};
use crate::services::{cluster, lease};

/// Answers the request, or gives it back if it is for another page.
pub async fn respond(
    net: &Rc<NetThreadState>,
    peer: &Rc<Peer>,
    head: Parts,
    body: PlainBody,
) -> Result<Response<PlainBody>, (Parts, PlainBody)> {
    let whole = |answer: Response<Bytes>| answer.map(whole);
    match head.uri.path() {
        frames::PATH if head.method == Method::POST => return Ok(feed::open(net, peer, body)),
        frames::PATH => {
            return Ok(whole(feed::page(&net.shared.role, Some(&net.shared), &head.headers)));
        }
        path if !net.member.mode.is_member() && (path.starts_with("/raft") || path == HASH) => {
            return Ok(whole(error(StatusCode::SERVICE_UNAVAILABLE, "a replica is no member")));
        }
        _ => {}
    }
    if matches!(head.uri.path(), "/raft" | "/raft/snapshot")
        && let Some(caller) = Caller::of(&head.headers, net.member.identity.member)
        && caller.is_outsider_to(&net.member)
    {
        if let Ok(message) = read_body(body).await {
            caller.stop_if_leader(&net.member, message);
        }
        return Ok(whole(error(StatusCode::NOT_FOUND, "error sender not found")));
    }
    if operator::has_page(head.uri.path()) {
        return Ok(whole(operator::respond(&net.shared.role, Some(net), peer, &head, body).await));
    }
    let (head, body) = match net.member.peers.transport.serve(head, body).await {
        Ok(response) => return Ok(response),
        Err(request) => request,
    };
    let path = head.uri.path().to_owned();
    let method = match path.as_str() {
        LEASES | LEASE_BATCH | LEASES_INTERNAL => Method::POST,
        HASH | DOWNGRADE | DIGEST | DIGEST_KEYS | DIGEST_NAMES => Method::GET,
        path if path.starts_with(CAUGHT_UP) => Method::GET,
        path if path.starts_with(PROMOTE) => Method::POST,
        _ => return Err((head, body)),
    };
    let answer = if head.method == method {
        match read_body(body).await {
            Ok(body) => answer(net, peer, &head, body).await,
            Err(status) => error(status, status.canonical_reason().unwrap_or_default()),
        }
    } else {
        wrong_method(&path, &method)
    };
    Ok(whole(answer))
}

async fn answer(
    net: &Rc<NetThreadState>,
    peer: &Rc<Peer>,
    head: &Parts,
    body: Bytes,
) -> Response<Bytes> {
    let is_for_leader = [LEASES, LEASE_BATCH, PROMOTE, CAUGHT_UP]
        .iter()
        .any(|path| head.uri.path().starts_with(path));
    if is_for_leader && head.headers.contains_key(RELAY) && !net.member.is_leader() {
        let relayed =
            leader::relay(&net.member, http::Request::from_parts(head.clone(), body)).await;
        return relayed
            .unwrap_or_else(|| error(StatusCode::BAD_GATEWAY, Error::NoLeader.message()));
    }
    match head.uri.path() {
        LEASES => renew(net, body).await,
        LEASE_BATCH => renew_batch(net, &body).await,
        LEASES_INTERNAL => time_to_live(net, body).await,
        HASH => hash(&net.member, head, &body).await,
        path @ (DIGEST | DIGEST_KEYS | DIGEST_NAMES) => {
            match compare::answer(&net.member, path, &body).await {
                Ok(answer) => json(answer),
                Err((status, why)) => error(status, why),
            }
        }
        DOWNGRADE => downgrade(net).await,
        path => promote(net, peer, head, path).await,
    }
}

fn protobuf(message: &impl prost::Message) -> Response<Bytes> {
    let mut response = Response::new(message.encode_to_vec().into());
    let kind = HeaderValue::from_static("application/protobuf");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

fn unknown_lease() -> Response<Bytes> {
    error(StatusCode::NOT_FOUND, "lease not found")
}

async fn renew(net: &Rc<NetThreadState>, body: Bytes) -> Response<Bytes> {
    let Ok(request) = pb::LeaseKeepAliveRequest::decode(body) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    match lease::renew_as_leader(net, request.id).await {
        Ok(0) => unknown_lease(),
        Ok(ttl) => protobuf(&pb::LeaseKeepAliveResponse { header: None, id: request.id, ttl }),
        Err(why) => error(StatusCode::BAD_REQUEST, why.message()),
    }
}

async fn renew_batch(net: &NetThreadState, body: &[u8]) -> Response<Bytes> {
    let Some(ids) = decode_integers(body) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    match lease::renew_batch_as_leader(net, &ids).await {
        Ok(ttls) => Response::new(encode_integers(&ttls).into()),
        Err(why) => error(StatusCode::SERVICE_UNAVAILABLE, why.message()),
    }
}

async fn time_to_live(net: &Rc<NetThreadState>, body: Bytes) -> Response<Bytes> {
    let request = leasepb::LeaseInternalRequest::decode(body).ok();
    let Some(request) = request.and_then(|request| request.lease_time_to_live_request) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    let answer = match lease::time_to_live_as_leader(net, &request).await {
        Ok(answer) => answer,
        Err(why) => return error(StatusCode::INTERNAL_SERVER_ERROR, why.message()),
    };
    if answer.ttl < 0 {
        return unknown_lease();
    }
    // etcd dereferences the header without checking for nil.
    let answer =
        pb::LeaseTimeToLiveResponse { header: Some(pb::ResponseHeader::default()), ..answer };
    protobuf(&leasepb::LeaseInternalResponse { lease_time_to_live_response: Some(answer) })
}

fn json(body: impl Into<Bytes>) -> Response<Bytes> {
    let mut response = Response::new(body.into());
    let kind = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}

/// Answers a request for the hash of the keys.
pub(super) async fn hash(member: &Member, head: &Parts, body: &Bytes) -> Response<Bytes> {
    let ours = format!("{:x}", member.identity.cluster);
    let theirs = head.headers.get("x-etcd-cluster-id").map(HeaderValue::as_bytes);
    if theirs.is_some_and(|theirs| theirs != ours.as_bytes()) {
        return error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
    }
    // Observers return an error instead of a hash. A mismatch would make the leader raise the
    // CORRUPT alarm for the whole cluster, whereas the leader skips a member that returns an error.
    if member.view.is_observer() {
        return error(StatusCode::SERVICE_UNAVAILABLE, "an observer compares its hash by itself");
    }
    let Ok(question) = serde_json::from_slice::<HashRequest>(body) else {
        return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
    };
    let store = std::sync::Arc::clone(&member.store);
    let hashed =
        run_blocking(move |is_canceled| store.hash_kv_until(question.revision, is_canceled)).await;
    let hashed = match hashed {
        Ok(Ok(hashed)) => hashed,
        Ok(Err(ReadError::Request(why))) => return error(StatusCode::BAD_REQUEST, &mvcc_text(why)),
        Ok(Err(ReadError::Io(why))) => {
            return error(StatusCode::INTERNAL_SERVER_ERROR, &why.to_string());
        }
        Err(_) => return error(StatusCode::INTERNAL_SERVER_ERROR, Error::Stopped.message()),
    };
    let answer = HashResponse {
        header: HashHeader { revision: hashed.current_revision },
        hash: hashed.hash,
        compact_revision: hashed.compact_revision,
        hash_revision: hashed.hash_revision,
    };
    let mut response = json(serde_json::to_vec(&answer).unwrap_or_default());
    if let Ok(ours) = HeaderValue::from_str(&ours) {
        response.headers_mut().insert("x-etcd-cluster-id", ours);
    }
    response
}

/// The store's own error text, without the `etcdserver:` prefix. etcd matches on it to tell a member that is behind
/// from one that is ahead.
fn mvcc_text(why: Error) -> String {
    why.message().replacen("etcdserver: ", "", 1)
}

async fn downgrade(net: &Rc<NetThreadState>) -> Response<Bytes> {
    match net.member.linearize().await {
        Ok(()) => {
            let mut response =
                Response::new(net.member.members().downgrade().enabled.to_string().into());
            let kind = HeaderValue::from_static("text/plain");
            response.headers_mut().insert(CONTENT_TYPE, kind);
            response
        }
        Err(why) => error(StatusCode::INTERNAL_SERVER_ERROR, why.message()),
    }
}

/// Promotes a learner, or only checks whether that is possible.
async fn promote(
    net: &Rc<NetThreadState>,
    peer: &Rc<Peer>,
    head: &Parts,
    path: &str,
) -> Response<Bytes> {
    let only_checks = path.starts_with(CAUGHT_UP);
    let id = &path[if only_checks { CAUGHT_UP } else { PROMOTE }.len()..];
    let Ok(id) = id.parse::<u64>() else {
        return error(StatusCode::NOT_FOUND, &format!("member {id} not found in cluster"));
    };
    let call = CallInfo::new(head.headers.clone(), Rc::clone(peer), None);
    let promoted = if only_checks {
        cluster::check_learner(net, id).await
    } else {
        match net.frontend().require_admin(&claim::of(net, &call)) {
            Ok(()) => cluster::promote_as_leader(net, id).await,
            Err(why) => Err(why),
        }
    };
    match promoted {
        Ok(()) => json(member_list(&net.member)),
        Err(why @ Error::MemberNotFound) => error(StatusCode::NOT_FOUND, why.message()),
        // etcd tells these two errors apart by their texts.
        Err(Error::MemberNotLearner) => {
            error(StatusCode::PRECONDITION_FAILED, "membership: can only promote a learner member")
        }
        Err(why @ Error::LearnerNotReady) => error(StatusCode::PRECONDITION_FAILED, why.message()),
        Err(why) => {
            let mut response = json(serde_json::json!({ "message": why.message() }).to_string());
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        }
    }
}
