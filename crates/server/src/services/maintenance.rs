//! `etcdserverpb.Maintenance`. Not here: snapshots (`snapshot`), hashing and the file itself (`etch_state`, `etch_disk`).

use std::io;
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
use etch_disk::backend::Backend;
use etch_host::log_info;
use etch_node::requests::{self, Claim};
use etch_state::Reply;
use etch_state::version::{ETCD, Version};
use prost::Message as _;

use super::internal;
use super::lazy::ROOT_AGE;
use crate::driver::inbox::Command;
use crate::net::Net;

fn reply(net: &Net, body: &impl prost::Message) -> Reply {
    Reply { revision: net.member.store.revision(), body: body.encode_to_vec().into() }
}

/// `Alarm`: through the log, also to list them, as in etcd.
pub async fn alarm(net: &Rc<Net>, claim: &Claim, message: &Bytes) -> Result<Reply, Status> {
    let request: pb::AlarmRequest = decode(message)?;
    match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => net.frontend().require_user(claim)?,
        _ => net.frontend().require_admin(claim)?,
    }
    check_alarm_type(net, &request)?;
    let body = canonical(&request, message.clone());
    Ok(net.member.propose_as(claim, RequestKind::Alarm, body).await?)
}

/// etcd 3.5 panics when it applies the activation of an alarm that it does not know. Later releases store it.
fn check_alarm_type(net: &Net, request: &pb::AlarmRequest) -> Result<(), Status> {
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

/// `Status`.
pub fn member_status(net: &Net) -> Reply {
    let member = &net.member;
    let (size, in_use) = member.sizes();
    let members = member.members();
    let mut errors = Vec::new();
    if member.view.leader() == 0 {
        errors.push(Error::NoLeader.message().to_owned());
    }
    errors.extend(member.alarms().list(pb::AlarmType::None).iter().map(alarm_text));
    let downgrade = members.downgrade();
    reply(
        net,
        &pb::StatusResponse {
            header: None,
            version: ETCD.to_string(),
            db_size: size as i64,
            leader: member.view.leader(),
            raft_index: member.view.committed(),
            raft_term: member.view.term(),
            raft_applied_index: member.view.applied(),
            errors,
            db_size_in_use: in_use as i64,
            is_learner: member.view.is_learner(),
            storage_version: members.storage_version().map_or_else(String::new, |v| v.to_string()),
            db_size_quota: member.limits.quota,
            downgrade_info: Some(pb::DowngradeInfo {
                enabled: downgrade.enabled,
                target_version: downgrade.target_version.clone(),
            }),
        },
    )
}

/// An alarm as Go prints the message: it is text that people read in `errors`.
fn alarm_text(alarm: &pb::AlarmMember) -> String {
    format!("memberID:{} alarm:{}", alarm.member_id, alarm_name(alarm.alarm))
}

/// An alarm's kind as Go prints it: its name, or its number if it has none.
pub fn alarm_name(kind: i32) -> String {
    let name = |kind: pb::AlarmType| kind.as_str_name().to_owned();
    pb::AlarmType::try_from(kind).map_or_else(|_| kind.to_string(), name)
}

/// What etcd says of a hand-over that does not come about.
const TRANSFER_TOO_LONG: &str = "etcdserver: request timed out, leader transfer took too long";
/// A hand-over is looked for this often.
const LOOK_FOR_LEADER: Duration = Duration::from_millis(100);

/// Pages moved in one step of a defragmentation: what a commit that comes meanwhile waits for at the most.
const SHRINK_PAGES: usize = 256;
/// The longest pause between two steps.
const SHRINK_PAUSE: Duration = Duration::from_millis(100);
/// So many steps in a row that do not make the file smaller end it.
const SHRINK_IDLE: u32 = 8;
/// What a step has moved comes free when those who read older roots have ended. Answers let go of theirs in time; who
/// reads for longer, as a snapshot does, is not waited for.
const SHRINK_READERS: Duration = ROOT_AGE.saturating_mul(2);
/// The pause between two steps while they are waited for. Not much is moved by then: what a snapshot keeps from coming
/// free makes it copy the rest of the file.
const SHRINK_WAIT: Duration = Duration::from_millis(250);

/// `Defragment`: the file shrinks while it serves; this only hurries it along, and waits.
pub async fn defragment(net: &Rc<Net>) -> Result<Bytes, Status> {
    log_info!(net.member.log, "starting defragment");
    let _elsewhere = net.member.health.defragment();
    // Deletes that wait make room first.
    net.member.commit_everything().await?;
    let backend = Arc::clone(&net.member.backend);
    let (began, disk) = (Instant::now(), &net.member.metrics.disk);
    disk.defrag_inflight.add(1);
    let shrunk = net.member.defragmenting.run(move || shrink_all(backend.as_ref())).await;
    disk.defrag_inflight.add(-1);
    disk.backend_defrag.observe(began.elapsed());
    match shrunk.flatten() {
        Ok(()) => {
            log_info!(net.member.log, "finished defragment");
            Ok(Bytes::new())
        }
        Err(error) => Err(internal(&error)),
    }
}

/// Steps until nothing more comes of them. A value over many pages at the end of the file may find no room in one
/// piece further down, and moves to and fro for ever. Between two steps the disk is the log's for as long as the
/// last one took: its flushes wait for those of a step.
pub fn shrink_all(backend: &dyn Backend) -> io::Result<()> {
    let (mut smallest, mut shrunk) = (backend.size(), Instant::now());
    // Steps since then: all of them, and those where no reader was in the way.
    let (mut steps, mut idle) = (0, 0);
    loop {
        let began = Instant::now();
        let step = backend.shrink(SHRINK_PAGES)?;
        let size = backend.size();
        (steps, idle) = (steps + 1, idle + u32::from(!step.held));
        if size < smallest {
            (smallest, shrunk, steps, idle) = (size, Instant::now(), 0, 0);
        }
        let goes_on = if step.held {
            shrunk.elapsed() < SHRINK_READERS
        } else {
            step.more && idle < SHRINK_IDLE
        };
        if !goes_on {
            return Ok(());
        }
        let waits = step.held && steps >= SHRINK_IDLE;
        std::thread::sleep(if waits { SHRINK_WAIT } else { began.elapsed().min(SHRINK_PAUSE) });
    }
}

/// `Hash`: of the whole file, with everything that is applied in it.
pub async fn hash(net: &Rc<Net>) -> Result<Reply, Status> {
    net.member.commit_everything().await?;
    let store = Arc::clone(&net.member.store);
    let began = Instant::now();
    let hashed = tokio::task::spawn_blocking(move || store.hash()).await;
    net.member.metrics.mvcc.hash.observe(began.elapsed());
    let hashed = hashed.map_err(|_| Error::Stopped)?;
    let (hash, revision) = hashed.map_err(|e| internal(&e))?;
    let body = pb::HashResponse { header: None, hash }.encode_to_vec().into();
    Ok(Reply { revision, body })
}

/// `HashKV`.
pub async fn hash_kv(net: &Rc<Net>, message: &Bytes) -> Result<Reply, Status> {
    let request: pb::HashKvRequest = decode(message)?;
    let store = Arc::clone(&net.member.store);
    let began = Instant::now();
    let hashed = tokio::task::spawn_blocking(move || requests::hash_kv(&store, request)).await;
    net.member.metrics.mvcc.hash_rev.observe(began.elapsed());
    Ok(hashed.map_err(|_| Error::Stopped)??)
}

/// `MoveLeader`. Only a voter of the cluster can lead, and only the leader hands over.
pub async fn move_leader(net: &Rc<Net>, message: &Bytes) -> Result<Bytes, Status> {
    let request: pb::MoveLeaderRequest = decode(message)?;
    let (sender, receiver) = tokio::sync::oneshot::channel();
    net.member.inbox.push(Command::TransferLeader(request.target_id, sender));
    receiver.await.unwrap_or(Err(Error::Stopped))?;
    let limits = &net.member.limits;
    let began = net.member.clock.now_ms();
    let deadline = began + limits.request_timeout_ms;
    let ids = (format!("{:x}", net.member.identity.member), format!("{:x}", request.target_id));
    log_info!(net.member.log, "leadership transfer starting", "current-leader-member-id" => ids.0, "transferee-member-id" => ids.1);
    while net.member.view.leader() != request.target_id {
        if net.member.clock.now_ms() >= deadline {
            return Err(Status::new(Code::Unknown, TRANSFER_TOO_LONG));
        }
        tokio::time::sleep(LOOK_FOR_LEADER).await;
    }
    let took = Duration::from_millis(net.member.clock.now_ms() - began);
    log_info!(net.member.log, "leadership transfer finished", "old-leader-member-id" => ids.0, "new-leader-member-id" => ids.1, "took" => took);
    Ok(Bytes::new())
}

/// `Downgrade`.
pub async fn downgrade(net: &Rc<Net>, message: &Bytes) -> Result<Reply, Status> {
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
            if net.member.members().downgrade().enabled {
                set_downgrade(net, false, String::new()).await?;
            }
        }
    }
    let version = current.map_or_else(String::new, |v| format!("{}.{}", v.major, v.minor));
    Ok(reply(net, &pb::DowngradeResponse { header: None, version }))
}

async fn validate_downgrade(net: &Rc<Net>, version: &str) -> Result<(), Error> {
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

async fn set_downgrade(net: &Rc<Net>, enabled: bool, ver: String) -> Result<(), Error> {
    let body = DowngradeInfoSetRequest { enabled, ver }.encode_to_vec().into();
    net.member.propose(RequestKind::DowngradeInfoSet, body).await.map(drop)
}

/// `3.6` or `3.6.x`: what counts is the first two numbers.
fn cluster_version(text: &str) -> Result<Version, Error> {
    let parsed = text.parse().or_else(|()| format!("{text}.0").parse());
    parsed.map(Version::cluster).map_err(|()| Error::WrongDowngradeVersionFormat)
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Mutex;

    use etch_disk::backend::{
        Batch, Bolt, Bucket, Committed, Options, Received, Replacement, Shrunk, Snapshot,
    };
    use etch_disk::fs::MemDisk;

    use super::*;

    /// A database of which an older root is read until some steps of shrinking are done.
    struct Read {
        bolt: Arc<Bolt>,
        /// One for each of these steps.
        readers: Mutex<Vec<Snapshot>>,
    }

    impl Backend for Read {
        fn snapshot(&self) -> Snapshot {
            self.bolt.snapshot()
        }
        fn commit(&self, batch: &mut Batch) -> io::Result<Committed> {
            self.bolt.commit(batch)
        }
        fn size(&self) -> u64 {
            self.bolt.size()
        }
        fn size_in_use(&self) -> u64 {
            self.bolt.size_in_use()
        }
        fn shrink(&self, pages: usize) -> io::Result<Shrunk> {
            let step = self.bolt.shrink(pages);
            drop(self.readers.lock().unwrap().pop());
            step
        }
        fn replace<'a>(&'a self, received: &'a Received) -> io::Result<Replacement<'a>> {
            self.bolt.replace(received)
        }
    }

    /// Under load there is always an answer under way that reads from the database.
    #[test]
    fn a_defragmentation_does_not_end_with_the_first_step_that_meets_a_reader() {
        let disk = Arc::new(MemDisk::new());
        let bolt = Bolt::open(disk, Path::new("/db"), Options::default()).unwrap();
        let mut batch = Batch::new();
        for key in 0..2_000_u64 {
            batch.put(Bucket::Key, key.to_be_bytes(), vec![1; 3_000].into());
        }
        bolt.commit(&mut batch).unwrap();
        for key in 0..1_800_u64 {
            batch.delete(Bucket::Key, key.to_be_bytes());
        }
        bolt.commit(&mut batch).unwrap();
        let full = bolt.size();
        let readers = Mutex::new(vec![bolt.snapshot(); 3]);
        let read = Read { bolt, readers };
        shrink_all(&read).unwrap();
        assert!(read.size() < full / 4, "{} of {full}", read.size());
    }
}
