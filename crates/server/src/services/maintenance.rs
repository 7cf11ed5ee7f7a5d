//! `etcdserverpb.Maintenance`, except `Defragment` and `Snapshot`.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::canonical::canonical;
use etch_api::decode::decode;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::etcdserverpb::alarm_request::AlarmAction;
use etch_api::pb::etcdserverpb::downgrade_request::DowngradeAction;
use etch_api::pb::membershippb::DowngradeInfoSetRequest;
use etch_api::{Code, Error, Status};
use etch_member::inbox::{Command, answer_channel};
use etch_os::log_info;
use etch_raft_node::Initiator;
use etch_raft_node::requests::{self, Claim};
use etch_state::Reply;
use etch_state::mvcc::DAMAGED;
use etch_state::version::{ETCD, Version};
use prost::Message as _;

use crate::calls::cold::run_blocking;
use crate::calls::{NetThreadState, internal};

fn reply(net: &NetThreadState, body: &impl prost::Message) -> Reply {
    Reply::new(net.member.store.revision(), body.encode_to_vec().into())
}

/// `Alarm`. As in etcd, even listing the alarms goes through the log, except on an observer.
pub async fn alarm(
    net: &Rc<NetThreadState>,
    claim: &Claim,
    message: &Bytes,
) -> Result<Reply, Status> {
    let request: pb::AlarmRequest = decode(message)?;
    match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => net.frontend().require_user(claim)?,
        _ => net.frontend().require_admin(claim)?,
    }
    if net.member.view.is_observer() && request.action == i32::from(AlarmAction::Get) {
        net.member.linearize().await?;
        let alarms = net.member.alarms().list(request.alarm);
        return Ok(reply(net, &pb::AlarmResponse { header: None, alarms }));
    }
    check_alarm_type(net, &request)?;
    let body = canonical(&request, message.clone());
    let answer = net.member.propose_as(claim, RequestKind::Alarm, body).await?;
    let is_for_all = request.member_id == 0 && request.alarm != i32::from(pb::AlarmType::None);
    if is_for_all && request.action == i32::from(AlarmAction::Deactivate) {
        return Ok(deactivate_all(net, claim, request, answer).await?);
    }
    Ok(answer)
}

/// Deactivates an alarm of each member that has it, and adds those alarms to `answer`. In etcd's API, the member ID 0
/// covers all members, but an entry with that ID deactivates only the alarm that names no member.
async fn deactivate_all(
    net: &NetThreadState,
    claim: &Claim,
    request: pb::AlarmRequest,
    mut answer: Reply,
) -> Result<Reply, Error> {
    let alarms = net.member.alarms().list(request.alarm);
    for pb::AlarmMember { member_id, .. } in alarms {
        let body = pb::AlarmRequest { member_id, ..request }.encode_to_vec().into();
        let more = net.member.propose_as(claim, RequestKind::Alarm, body).await?;
        answer = Reply::new(more.revision, [answer.body, more.body].concat().into());
    }
    Ok(answer)
}

/// etcd 3.5 panics when it applies the activation of an alarm that it does not know. Later releases store it.
fn check_alarm_type(net: &NetThreadState, request: &pb::AlarmRequest) -> Result<(), Status> {
    const TOLERANT: Version = Version { major: 3, minor: 6, patch: 0 };
    if request.action() == AlarmAction::Activate
        && pb::AlarmType::try_from(request.alarm).is_err()
        && net.member.members().version().is_none_or(|version| version < TOLERANT)
    {
        let why = format!("unknown alarm type {}: etcd 3.5 members cannot apply it", request.alarm);
        return Err(Status::new(Code::InvalidArgument, why));
    }
    Ok(())
}

/// Handles the `Status` RPC.
pub fn member_status(net: &NetThreadState) -> Reply {
    let member = &net.member;
    let damage = member.integrity().damage.as_ref().map(|why| format!("{DAMAGED}: {why}"));
    let (size, in_use) = member.sizes();
    let members = member.members();
    let mut errors = Vec::new();
    if member.view.leader() == 0 {
        errors.push(Error::NoLeader.message().to_owned());
    }
    errors.extend(member.alarms().list(pb::AlarmType::None).iter().map(alarm_text));
    errors.extend(damage);
    let downgrade = members.downgrade();
    // Read before the commit index, so that the applied index is never the higher one.
    let raft_applied_index = member.view.applied();
    reply(
        net,
        &pb::StatusResponse {
            header: None,
            version: ETCD.to_string(),
            db_size: size as i64,
            leader: member.view.leader(),
            raft_index: member.view.committed(),
            raft_term: member.view.term(),
            raft_applied_index,
            errors,
            db_size_in_use: in_use as i64,
            is_learner: member.view.is_learner(),
            storage_version: members.storage_version().map_or_else(String::new, |v| v.to_string()),
            db_size_quota: net.shared.quota(),
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: downgrade.enabled,
                target_version: downgrade.target_version.clone(),
            }),
        },
    )
}

/// An alarm as Go prints its message, for the `errors` field of `Status`.
fn alarm_text(alarm: &pb::AlarmMember) -> String {
    format!("memberID:{} alarm:{}", alarm.member_id, alarm_name(alarm.alarm))
}

/// An alarm's kind as Go prints it: its name, or its number if it has none.
pub fn alarm_name(kind: i32) -> String {
    let name = |kind: pb::AlarmType| kind.as_str_name().to_owned();
    pb::AlarmType::try_from(kind).map_or_else(|_| kind.to_string(), name)
}

/// etcd's error for a leadership transfer that times out.
const TRANSFER_TOO_LONG: &str = "etcdserver: request timed out, leader transfer took too long";
/// How often to poll whether a leadership transfer has finished.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// `Hash`: of the whole database, after committing everything that is applied.
pub async fn hash(net: &Rc<NetThreadState>) -> Result<Reply, Status> {
    net.member.commit_everything().await?;
    let store = Arc::clone(&net.member.store);
    let began = Instant::now();
    let hashed = tokio::task::spawn_blocking(move || store.hash()).await;
    net.member.metrics.mvcc.hash.observe(began.elapsed());
    let hashed = hashed.map_err(|_| Error::Stopped)?;
    let (hash, revision) = hashed.map_err(|e| internal(&e))?;
    let body = pb::HashResponse { header: None, hash }.encode_to_vec().into();
    Ok(Reply::new(revision, body))
}

/// Handles the `HashKV` RPC.
pub async fn hash_kv(net: &Rc<NetThreadState>, message: &Bytes) -> Result<Reply, Status> {
    let request: pb::HashKvRequest = decode(message)?;
    let store = Arc::clone(&net.member.store);
    let began = Instant::now();
    let hashed =
        run_blocking(move |is_canceled| requests::hash_kv(&store, request, is_canceled)).await;
    net.member.metrics.mvcc.hash_rev.observe(began.elapsed());
    Ok(hashed??)
}

/// `MoveLeader`. The target must be a voter, and this member the leader.
pub async fn move_leader(net: &Rc<NetThreadState>, message: &Bytes) -> Result<Bytes, Status> {
    let request: pb::MoveLeaderRequest = decode(message)?;
    let (sender, receiver) = answer_channel();
    net.member.inbox.push(Command::TransferLeader(request.target_id, Initiator::Client, sender));
    receiver.await.unwrap_or(Err(Error::Stopped))?;
    let began = net.member.clock.now_ms();
    let deadline = began + net.member.request_timeout_ms;
    let ids = (format!("{:x}", net.member.identity.member), format!("{:x}", request.target_id));
    log_info!(
        net.member.log,
        "leadership transfer starting",
        "current-leader-member-id" => ids.0,
        "transferee-member-id" => ids.1,
    );
    while net.member.view.leader() != request.target_id {
        if net.member.clock.now_ms() >= deadline {
            return Err(Status::new(Code::Unknown, TRANSFER_TOO_LONG));
        }
        tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
    }
    let took = Duration::from_millis(net.member.clock.now_ms() - began);
    log_info!(
        net.member.log,
        "leadership transfer finished",
        "old-leader-member-id" => ids.0,
        "new-leader-member-id" => ids.1,
        "took" => took,
    );
    Ok(Bytes::new())
}

/// Handles the `Downgrade` RPC.
pub async fn downgrade(net: &Rc<NetThreadState>, message: &Bytes) -> Result<Reply, Status> {
    let request: pb::DowngradeRequest = decode(message)?;
    let action = DowngradeAction::try_from(request.action)
        .map_err(|_| Status::new(Code::Unknown, "etcdserver: unknown method"))?;
    let current = net.member.members().version();
    if action != DowngradeAction::Cancel {
        validate_downgrade(net, &request.version).await?;
    }
    match action {
        DowngradeAction::Validate => {}
        DowngradeAction::Enable => {
            let target = cluster_version(&request.version)?;
            set_downgrade(net, true, target.to_string()).await?;
        }
        DowngradeAction::Cancel => {
            // This member may not have applied the downgrade yet.
            net.member.linearize().await?;
            if net.member.members().downgrade().enabled {
                set_downgrade(net, false, String::new()).await?;
            }
        }
    }
    let version = current.map_or_else(String::new, |v| format!("{}.{}", v.major, v.minor));
    Ok(reply(net, &pb::DowngradeResponse { header: None, version }))
}

async fn validate_downgrade(net: &Rc<NetThreadState>, version: &str) -> Result<(), Error> {
    let target = cluster_version(version)?;
    net.member.linearize().await?;
    let members = net.member.members();
    let current = members.version().ok_or(Error::ClusterVersionUnavailable)?;
    if current.one_minor_lower() != Some(target) {
        return Err(Error::InvalidDowngradeTargetVersion);
    }
    if members.downgrade().enabled {
        return Err(Error::DowngradeInProcess);
    }
    Ok(())
}

async fn set_downgrade(net: &Rc<NetThreadState>, enabled: bool, ver: String) -> Result<(), Error> {
    let body = DowngradeInfoSetRequest { enabled, ver }.encode_to_vec().into();
    net.member.propose(RequestKind::DowngradeInfoSet, body).await.map(drop)
}

/// Parses `3.6` or `3.6.x`, ignoring the patch version.
fn cluster_version(text: &str) -> Result<Version, Error> {
    let parsed = text.parse().or_else(|()| format!("{text}.0").parse());
    parsed.map(Version::cluster).map_err(|()| Error::WrongDowngradeVersionFormat)
}
