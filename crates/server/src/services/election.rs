//! `v3electionpb.Election`: the candidate with the oldest key leads, and the key's value is its
//! proclamation.

use std::rc::Rc;

use bytes::Bytes;
use etch_api::decode::{decode, decode_streamed};
use etch_api::pb::etcdserverpb::ResponseHeader;
use etch_api::pb::mvccpb::KeyValue;
use etch_api::pb::mvccpb::event::EventType;
use etch_api::pb::v3electionpb as pb;
use etch_api::range::prefix_end;
use etch_api::{Code, Status, lock_queue};
use etch_rpc::{MessageStream, StreamSender};
use prost::Message as _;

use super::lock_queue::{Caller, Failure, LocalWatch, plain, revision};
use crate::calls::NetThreadState;
use crate::calls::stream::StreamCall;
use crate::usage::budgets::PermitKind;

const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const NO_LEADER_KEY: &str = "\"leader\" field must be provided";
/// The error for a candidate whose key is gone. etcd's own service would report it as elected.
const EXPIRED: &str = "election: session is expired";

fn refused(why: &'static str) -> Status {
    Status::new(Code::Unknown, why)
}

/// `Campaign`: answers once the caller leads.
pub async fn campaign(caller: Caller, message: &Bytes) -> Result<Bytes, Status> {
    let request: pb::CampaignRequest = decode(message)?;
    Ok(run_campaign(caller, request).await?)
}

async fn run_campaign(caller: Caller, request: pb::CampaignRequest) -> Result<Bytes, Failure> {
    let lease = caller.lease(request.lease).await?;
    let granted = caller.acquire(&request.name, lease, Some(request.value)).await?;
    let grant = granted.ok_or_else(|| refused(EXPIRED))?;
    let leader = pb::LeaderKey { name: request.name, key: grant.key, rev: grant.created, lease };
    Ok(pb::CampaignResponse { header: grant.written, leader: Some(leader) }.encode_to_vec().into())
}

/// `Proclaim`: sets a new value, if the caller still leads.
pub async fn proclaim(caller: Caller, message: &Bytes) -> Result<Bytes, Status> {
    let request: pb::ProclaimRequest = decode(message)?;
    let leader = request.leader.ok_or_else(|| refused(NO_LEADER_KEY))?;
    let lease = caller.lease(leader.lease).await?;
    let announce = lock_queue::proclaim(&leader.key, leader.rev, request.value, lease);
    let answer = caller.txn(&announce).await?;
    if !answer.succeeded {
        return Err(refused(NOT_LEADER));
    }
    Ok(pb::ProclaimResponse { header: answer.header }.encode_to_vec().into())
}

/// `Resign`: the next candidate becomes the leader. For a caller that does not lead, this is not an error.
pub async fn resign(caller: Caller, message: &Bytes) -> Result<Bytes, Status> {
    let request: pb::ResignRequest = decode(message)?;
    let leader = request.leader.ok_or_else(|| refused(NO_LEADER_KEY))?;
    let leave = lock_queue::leave(&leader.key, leader.rev);
    let answer = caller.txn(&leave).await?;
    Ok(pb::ResignResponse { header: answer.header }.encode_to_vec().into())
}

/// `Leader`: the current leader's key and value.
pub async fn leader(caller: Caller, message: &Bytes) -> Result<Bytes, Status> {
    let request: pb::LeaderRequest = decode(message)?;
    let head = lock_queue::head(&lock_queue::prefix(&request.name));
    let read = caller.range(&head).await.map_err(plain)?;
    let kv = read.kvs.into_iter().next().ok_or_else(|| refused(NO_LEADER))?;
    Ok(encoded(read.header, kv))
}

fn encoded(header: Option<ResponseHeader>, kv: KeyValue) -> Bytes {
    pb::LeaderResponse { header, kv: Some(kv) }.encode_to_vec().into()
}

/// `Observe`: streams the current leader and each later one, with their proclaimed values.
pub async fn observe(
    net: Rc<NetThreadState>,
    call: &StreamCall,
    mut messages: MessageStream,
    sender: StreamSender,
) -> Status {
    let (request, len) = match messages.single(decode_streamed).await {
        Ok(single) => single,
        Err(status) => return status,
    };
    call.received(len);
    let Err(failure) = follow(&net, call, &request, len, &sender).await;
    failure.into()
}

/// Streams leaders until an error occurs. `len` is the size of the request.
async fn follow(
    net: &Rc<NetThreadState>,
    call: &StreamCall,
    request: &pb::LeaderRequest,
    len: usize,
    sender: &StreamSender,
) -> Result<!, Failure> {
    let prefix = lock_queue::prefix(&request.name);
    call.set_keys(&prefix, &prefix_end(&prefix));
    let claim = call.claim();
    let caller = Caller::new(net, &claim, &call.info, Rc::default());
    let mut permits = None;
    loop {
        let read = caller.range_across_elections(&lock_queue::head(&prefix)).await?;
        if permits.is_none() {
            // The read has succeeded, so the caller has permission, as `admit_call` requires.
            let taken = call.admit_call(&claim, len, || Some(PermitKind::Watchers)).await;
            permits = Some(taken.map_err(Failure::Refused)?);
        }
        let from = revision(read.header.as_ref()) + 1;
        let Some(kv) = read.kvs.into_iter().next() else {
            wait_for_candidate(&caller, &prefix, from).await?;
            continue;
        };
        let key = kv.key.clone();
        send(call, sender, encoded(read.header, kv)).await?;
        stream_proclamations(&caller, &key, from, call, sender).await?;
    }
}

async fn send(call: &StreamCall, sender: &StreamSender, message: Bytes) -> Result<(), Status> {
    let len = message.len();
    sender.send(message).await?;
    call.sent(1, len);
    Ok(())
}

/// Waits until a candidate's key is written, or the watcher is canceled.
async fn wait_for_candidate(caller: &Caller, prefix: &Bytes, from: i64) -> Result<(), Failure> {
    let mut watch = LocalWatch::new(caller);
    watch.range(prefix, &prefix_end(prefix), from)?;
    loop {
        for response in watch.next().await? {
            if response.canceled || response.events.iter().any(|e| e.r#type() == EventType::Put) {
                return Ok(());
            }
        }
    }
}

/// Sends the leader's proclamations until its key is deleted or the watcher is canceled.
async fn stream_proclamations(
    caller: &Caller,
    key: &Bytes,
    from: i64,
    call: &StreamCall,
    sender: &StreamSender,
) -> Result<(), Failure> {
    let mut watch = LocalWatch::new(caller);
    watch.key(key, from)?;
    loop {
        for response in watch.next().await? {
            // The caller may have lost its permission meanwhile.
            caller.check_watch(key, &[])?;
            if response.canceled {
                return Ok(());
            }
            for event in response.events {
                if event.r#type() == EventType::Delete {
                    return Ok(());
                }
                if let Some(kv) = event.kv {
                    send(call, sender, encoded(response.header, kv)).await?;
                }
            }
        }
    }
}
