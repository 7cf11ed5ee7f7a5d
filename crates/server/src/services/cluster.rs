//! `etcdserverpb.Cluster`: the member table, read and changed.

use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::decode::decode;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etchpb::SurveyResponse;
use etch_api::pb::raftpb::ConfChangeType;
use etch_api::{Code, Error, Status};
use etch_config::{peer_urls, urls};
use etch_member::auto_join::probe;
use etch_member::clock::unix_ms;
use etch_member::cluster::compare::objects_to_promotion;
use etch_member::cluster::leader;
use etch_member::inbox::Command;
use etch_os::log_warn;
use etch_raft_node::requests::Claim;
use etch_rpc::CallInfo;
use etch_state::members::{Admission, Member, Members};
use prost::Message;

use crate::calls::metadata::Metadata;
use crate::calls::{NetThreadState, claim, internal};
use crate::judgment;

/// Converts a member to its protobuf message.
fn to_proto(member: &Member) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

/// Returns the member list. Many clients take their endpoints from it, so a replica substitutes its
/// own client URLs to keep its clients off the voters.
fn members(net: &NetThreadState) -> Vec<pb::Member> {
    let mut members: Vec<_> = net.member.members().iter().map(to_proto).collect();
    if let Some(replica) = net.shared.role.replica() {
        for member in members.iter_mut().filter(|member| !member.client_ur_ls.is_empty()) {
            member.client_ur_ls = urls::strings(&replica.process.config.advertise_client_urls);
        }
    }
    members
}

/// The header of this service's responses has no revision, as in etcd.
fn header(net: &NetThreadState) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader {
        cluster_id: net.member.identity.cluster,
        member_id: net.member.identity.member,
        raft_term: net.member.view.term(),
        ..pb::ResponseHeader::default()
    })
}

fn encoded(response: &impl Message) -> Bytes {
    response.encode_to_vec().into()
}

/// Handles the `MemberList` RPC.
pub async fn list(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Bytes, Status> {
    let request: pb::MemberListRequest = decode(message)?;
    let mut claim = claim.clone();
    if request.linearizable {
        net.member.linearize().await?;
        claim::update(net, info, &mut claim);
    }
    net.frontend().require_user(&claim)?;
    Ok(encoded(&pb::MemberListResponse { header: header(net), members: members(net) }))
}

/// Handles the `MemberAdd` RPC.
pub async fn add(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Bytes, Status> {
    let request: pb::MemberAddRequest = decode(message)?;
    let parsed = parse_urls(&net.member.members(), &request.peer_ur_ls);
    let peer_urls = match parsed {
        Err(_) if is_listed_among_etchs(net, &request.peer_ur_ls).await => request.peer_ur_ls,
        parsed => parsed?,
    };
    claim::require_membership_admin(net, info, claim)?;
    let mut member = net.member.members().newcomer(&peer_urls, unix_ms() / 1000);
    member.is_learner = request.is_learner;
    admit(net, |admission| admission.check_add(&member))
        .map_err(|error| refused(net, "add", member.id, error))?;
    let kind = if member.is_learner {
        ConfChangeType::ConfChangeAddLearnerNode
    } else {
        ConfChangeType::ConfChangeAddNode
    };
    change(net, kind, member.id, member.change_context(false)).await?;
    let response = pb::MemberAddResponse {
        header: header(net),
        member: Some(to_proto(&member)),
        members: members(net),
    };
    Ok(encoded(&response))
}

/// Checks a membership change against this member's member table and peer connections. A replica
/// uses the connections of the member that feeds it.
fn admit<T>(net: &NetThreadState, check: impl FnOnce(&Admission<'_>) -> T) -> T {
    let member = &net.member;
    let root = member.view.source_heartbeat();
    check(&Admission {
        table: &member.members(),
        us: root
            .as_ref()
            .and_then(|root| root.path.first().copied())
            .unwrap_or(member.identity.member),
        is_strict: net.shared.limits.strict_reconfig_check,
        connected_for: &|id| match &root {
            Some(root) => Some(Duration::from_millis(
                root.connected_ms.iter().find(|(other, _)| *other == id)?.1,
            )),
            None => Some(member.peers.transport.active_since(id)?.elapsed()),
        },
    })
}

/// Handles the `MemberRemove` RPC.
pub async fn remove(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Bytes, Status> {
    let request: pb::MemberRemoveRequest = decode(message)?;
    claim::require_membership_admin(net, info, claim)?;
    admit(net, |admission| admission.check_remove(request.id))
        .map_err(|error| refused(net, "remove", request.id, error))?;
    change(net, ConfChangeType::ConfChangeRemoveNode, request.id, Bytes::new()).await?;
    Ok(encoded(&pb::MemberRemoveResponse { header: header(net), members: members(net) }))
}

/// Logs a refusal as etcd does, and converts it to a status.
fn refused(net: &NetThreadState, what: &str, member: u64, error: Error) -> Status {
    log_warn!(
        net.member.log,
        "rejecting member change request",
        "change" => what,
        "requested-member-id" => format!("{member:x}"),
        "error" => error.message(),
    );
    error.into()
}

/// Handles the `MemberUpdate` RPC.
pub async fn update(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Bytes, Status> {
    let request: pb::MemberUpdateRequest = decode(message)?;
    claim::require_membership_admin(net, info, claim)?;
    check_update(net, &request).map_err(|error| refused(net, "update", request.id, error))?;
    let member = Member { id: request.id, peer_urls: request.peer_ur_ls, ..Member::default() };
    let context = member.change_context(false);
    change(net, ConfChangeType::ConfChangeUpdateNode, request.id, context).await?;
    Ok(encoded(&pb::MemberUpdateResponse { header: header(net), members: members(net) }))
}

/// Validates the new peer URLs if other members will dial them. etcd accepts invalid peer URLs, and
/// its members then panic when they use one.
fn check_update(net: &NetThreadState, request: &pb::MemberUpdateRequest) -> Result<(), Error> {
    let table = net.member.members();
    let talked_to = table.len() > 1 && table.get(request.id).is_some();
    if talked_to {
        parse_urls(&table, &request.peer_ur_ls)?;
    }
    Ok(())
}

fn parse_urls(table: &Members, given: &[String]) -> Result<Vec<String>, Error> {
    let checked = peer_urls::check_new(given, table.iter().flat_map(|row| &row.peer_urls));
    checked.and_then(|()| urls::parse_peer_urls(given)).map_err(|_| Error::MemberBadUrls)
}

/// Whether `given` is a URL from the `--auto-join` list and all members report that they run etch.
/// Such a URL is accepted even if etcd could not parse it, so that a member that has removed its
/// old ID can rejoin.
async fn is_listed_among_etchs(net: &NetThreadState, given: &[String]) -> bool {
    let (Some(join), [url]) = (net.shared.role.join(), given) else { return false };
    if !join.list().has_url(url) {
        return false;
    }
    let others: Vec<String> = net.member.other_members().flat_map(|(_, urls)| urls).collect();
    let answers = probe(&net.member.peers.client, &others, &join.process.config).await;
    answers.iter().all(|answer| answer.status().is_some())
}

/// `Survey`, with which `etchctl cluster status` works without access to the peer ports. A survey opens connections to
/// all members, so the calls that arrive while one runs share its result.
pub async fn survey(net: &NetThreadState) -> Result<Bytes, Status> {
    let asked = Instant::now();
    let mut last = net.shared.last_survey.lock().await;
    let json = if let Some((_, json)) = last.as_ref().filter(|(ended, _)| *ended > asked) {
        json.clone()
    } else {
        let survey = judgment::survey(&net.shared, &net.shared.role.process().config).await;
        let json = serde_json::to_vec(&survey).map_err(|error| internal(&error.into()))?;
        last.insert((Instant::now(), json.into())).1.clone()
    };
    Ok(encoded(&SurveyResponse { header: header(net), json }))
}

const LEADER_IS_ETCD: &str = "the leader cannot check a learner for a user who is known by certificate; \
                              send the promotion to the leader, or log in with a password";

/// `MemberPromote`. Only the leader knows a learner's progress.
pub async fn promote(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    info: &CallInfo,
    message: &Bytes,
) -> Result<Bytes, Status> {
    let request: pb::MemberPromoteRequest = decode(message)?;
    claim::require_membership_admin(net, info, claim)?;
    let member = &net.member;
    let token = Metadata::of(info).token.clone();
    let promoted = loop {
        let promoted = if member.is_leader() {
            promote_as_leader(net, request.id).await
        } else if token.is_some() || !member.auth.is_enabled() {
            leader::promote(member, request.id, token.as_deref()).await
        } else {
            // A certificate cannot be forwarded, so this member, which has seen it, proposes the change itself.
            match leader::check_learner(member, request.id).await {
                Ok(true) => count_promotion(net, propose_promotion(net, request.id).await),
                Ok(false) => return Err(Status::new(Code::FailedPrecondition, LEADER_IS_ETCD)),
                Err(error) => Err(error),
            }
        };
        // Retry if the leader changed during the request.
        match promoted {
            Err(Error::NotLeader | Error::LeaderChanged) => {}
            promoted => break promoted,
        }
    };
    promoted?;
    // This member may not have applied the promotion yet.
    net.member.linearize().await?;
    Ok(encoded(&pb::MemberPromoteResponse { header: header(net), members: members(net) }))
}

/// On the leader: fails unless `id` is a learner that has caught up.
pub async fn check_learner(net: &NetThreadState, id: u64) -> Result<(), Error> {
    net.member.ask(|caller| Command::CheckLearner(id, caller)).await?;
    if objects_to_promotion(&net.member, id).await { Err(Error::LearnerNotReady) } else { Ok(()) }
}

/// On the leader: promotes a learner that has caught up.
pub async fn promote_as_leader(net: &NetThreadState, id: u64) -> Result<(), Error> {
    let promoted = match check_learner(net, id).await {
        Ok(()) => propose_promotion(net, id).await,
        Err(error) => Err(error),
    };
    count_promotion(net, promoted)
}

fn count_promotion(net: &NetThreadState, promoted: Result<(), Error>) -> Result<(), Error> {
    let metrics = &net.member.metrics.server;
    match promoted {
        Ok(()) => metrics.learner_promotions.add(1),
        Err(error) => metrics.learner_promotions_failed.add([error.message()], 1),
    }
    promoted
}

async fn propose_promotion(net: &NetThreadState, id: u64) -> Result<(), Error> {
    let context = admit(net, |admission| admission.check_promote(id))?;
    let kind = ConfChangeType::ConfChangeAddNode;
    net.member.ask(|caller| Command::ProposeChange(kind, id, context, caller)).await.map(drop)
}

async fn change(
    net: &Rc<NetThreadState>,
    kind: ConfChangeType,
    member: u64,
    context: Bytes,
) -> Result<(), Status> {
    let ask = |caller| Command::ProposeChange(kind, member, context, caller);
    Ok(net.member.ask(ask).await.map(drop)?)
}
