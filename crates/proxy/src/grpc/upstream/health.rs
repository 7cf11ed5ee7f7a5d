//! The health check of a link: a status request and a linearizable member list, neither with a
//! token.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::Method;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::pb::etcdserverpb::{
    MemberListRequest, MemberListResponse, ResponseHeader, StatusResponse, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use etch_rpc::client::{Channel, Failed, Metadata};
use etch_rpc::{Code, Status};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::connection::{SILENCE_MAX, silence};
use super::link::Link;
use super::{Request, front, is_members_fault, is_no_leader, start};
use crate::grpc::metadata;
use crate::grpc::watch::Caller;

/// A member counts as lagging if the linearizable read of a health check takes longer than this.
const LAG_MAX: Duration = Duration::from_secs(2);
/// How long a member counts as `Busy` while its health check is late. Other data on the connection
/// can explain such a delay. After this time, the member counts as `Lagging`.
const BUSY_MAX: Duration = Duration::from_secs(20);

/// How well a member serves, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::grpc) enum Health {
    Serving,
    /// The health check is late, perhaps because it waits behind other data.
    Busy,
    /// The member answers, but more than `LAG_MAX` behind its leader. It may also be defragmenting.
    Lagging,
    /// The member is a learner, or refuses calls.
    Down,
    /// The member has no leader, so none of its writes can take effect.
    Leaderless,
}

/// What is behind an endpoint, according to the IDs in its response headers.
#[derive(Clone, Copy, Default)]
pub(super) struct Identity {
    member: Member,
    /// The latest cluster ID, if a header has had one.
    pub(super) cluster_id: Option<u64>,
    /// The latest revision, or 0 if no header has had one.
    pub(super) revision: i64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Member {
    /// No response with a header has arrived yet.
    #[default]
    Unknown,
    One(u64),
    /// A load balancer spreads the calls over several members.
    Several,
}

impl Identity {
    /// Whether a response with this header is from another member than all earlier responses, or from
    /// another cluster.
    pub(super) fn excludes(self, header: Option<ResponseHeader>) -> bool {
        header.is_some_and(|header| {
            matches!(self.member, Member::One(id) if id != header.member_id)
                || self.cluster_id.is_some_and(|id| id != header.cluster_id)
        })
    }

    fn with(self, header: Option<ResponseHeader>) -> Self {
        let Some(header) = header else { return self };
        let member = match self.member {
            Member::Unknown => Member::One(header.member_id),
            Member::One(id) if id != header.member_id => Member::Several,
            same => same,
        };
        let cluster_id = Some(header.cluster_id).filter(|id| *id != 0).or(self.cluster_id);
        // The member list has no revision.
        let is_kept = header.revision == 0 && cluster_id == self.cluster_id;
        Self { member, cluster_id, revision: if is_kept { self.revision } else { header.revision } }
    }
}

/// Why a health check has not passed.
pub(super) enum Problem {
    /// The connection has shown no activity for `SILENCE_MAX`.
    Silent,
    /// The connection has ended or got a GOAWAY before the check reached the member.
    NotAsked,
    Lagging,
    Down(String),
    Leaderless,
}

impl From<Failed> for Problem {
    fn from(failed: Failed) -> Self {
        match failed {
            Failed::Unseen(_) => Self::NotAsked,
            Failed::Refused(status) if is_no_leader(&status) => Self::Leaderless,
            failed => Self::Down(Status::from(failed).to_string()),
        }
    }
}

/// Whether a member has refused a call for its missing token, or by a limit. Since a member reports
/// a missing leader first, such a refusal shows that the member serves.
fn is_denial(status: &Status) -> bool {
    // Some releases of etcd send the errors of their `auth` package without a code.
    status.message.starts_with("auth: ")
        || matches!(
            status.code,
            Code::InvalidArgument
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::ResourceExhausted
        )
}

async fn ask<A: Message + Default>(
    channel: &Channel,
    metadata: &Metadata,
    method: Method,
    message: Bytes,
) -> Result<A, Failed> {
    let call = start(channel, &Request::own(method, metadata, &message));
    while call.responded().await == Err(Failed::Interrupted) {}
    let answer = call.answer(usize::MAX, usize::MAX).await?;
    Ok(A::decode(&front(&answer)[..]).unwrap_or_default())
}

/// Asks for a member's status. Returns `None` if the member denies the call.
async fn ask_status(
    channel: &Channel,
    metadata: &Metadata,
) -> Result<Option<StatusResponse>, Failed> {
    match ask(channel, metadata, Method::Status, Bytes::new()).await {
        Err(Failed::Refused(status)) if is_denial(&status) => Ok(None),
        answer => answer.map(Some),
    }
}

/// Returns a response header that names the member, also if the member denies its status.
pub(super) async fn identify(
    channel: &Channel,
    metadata: &Metadata,
) -> Result<Option<ResponseHeader>, Failed> {
    match ask_status(channel, metadata).await? {
        Some(status) => Ok(status.header),
        None => identify_by_watch(channel, metadata).await,
    }
}

/// Requests a watch on an empty range. Every member refuses that watch in a response with a header,
/// also without a token.
async fn identify_by_watch(
    channel: &Channel,
    metadata: &Metadata,
) -> Result<Option<ResponseHeader>, Failed> {
    let key = Bytes::from_static(b"a");
    let create = WatchCreateRequest { key: key.clone(), range_end: key, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let call = channel.call(Method::Watch.path(), metadata, None);
    call.send(request.encode_to_vec().into());
    loop {
        let response = match call.next(usize::MAX).await {
            Ok(message) => message.and_then(|message| WatchResponse::decode(message).ok()),
            Err(Failed::Refused(status)) if is_denial(&status) => None,
            Err(failed) => return Err(failed),
        };
        // A notice can come first, and its header has no revision.
        if response.as_ref().is_none_or(|response| response.created) {
            return Ok(response.and_then(|response| response.header));
        }
    }
}

impl Link {
    /// Checks the member, and updates the link's health.
    pub(super) async fn check(&self) -> Result<(), Problem> {
        let channel = self.main();
        let late = async {
            sleep(LAG_MAX).await;
            self.worsen(Health::Busy);
            sleep(BUSY_MAX).await;
            self.worsen(Health::Lagging);
            pending().await
        };
        let checked = tokio::select! {
            biased;
            checked = self.ask_member(&channel) => checked,
            () = self.until_dead(&channel) => Err(Problem::Silent),
            never = late => never,
        };
        match checked {
            Ok(()) => self.set_health(Health::Serving),
            Err(Problem::NotAsked) => {}
            Err(Problem::Lagging) => self.set_health(Health::Lagging),
            Err(Problem::Silent | Problem::Down(_)) => self.set_health(Health::Down),
            Err(Problem::Leaderless) => self.set_health(Health::Leaderless),
        }
        checked
    }

    async fn until_dead(&self, channel: &Channel) {
        silence(channel, SILENCE_MAX).await;
        // etcd answers no health check while it defragments its database. So do not count the
        // connection as dead while a `Defragment` call through this proxy is running.
        while Arc::strong_count(&self.config.defragmenting) > 1 {
            self.worsen(Health::Lagging);
            silence(channel, SILENCE_MAX).await;
        }
    }

    async fn ask_member(&self, channel: &Channel) -> Result<(), Problem> {
        self.check_status(channel).await?;
        let mut read = pin!(self.check_read(channel));
        if let Ok(checked) = timeout(LAG_MAX, &mut read).await {
            return checked;
        }
        // The linearizable read is late, so send another status request. If that is answered first,
        // the connection is not congested, and the member itself lags.
        tokio::select! {
            biased;
            checked = read => checked,
            checked = self.check_status(channel) => checked.and(Err(Problem::Lagging)),
        }
    }

    async fn check_status(&self, channel: &Channel) -> Result<(), Problem> {
        let status = ask_status(channel, &metadata::for_checks()).await;
        // A member without a leader refuses the check, but its cluster ID counts too.
        if matches!(status, Ok(None) | Err(Failed::Refused(_)))
            && self.identity.get().member == Member::Unknown
            && let Ok(header) = identify(channel, &metadata::shared(&Caller::default())).await
        {
            self.identity.update(|identity| identity.with(header));
        }
        let Some(status) = status? else { return Ok(()) };
        self.identity.update(|identity| identity.with(status.header));
        self.version.replace(status.version);
        if status.leader == 0 {
            return Err(Problem::Leaderless);
        }
        if status.is_learner {
            return Err(Problem::Down("the member is a learner".to_owned()));
        }
        Ok(())
    }

    /// Makes a linearizable read with `MemberList`, which waits for the read index before it checks
    /// authentication, and reads no key.
    async fn check_read(&self, channel: &Channel) -> Result<(), Problem> {
        let message = MemberListRequest { linearizable: true }.encode_to_vec().into();
        let metadata = metadata::for_checks();
        match ask::<MemberListResponse>(channel, &metadata, Method::MemberList, message).await {
            Ok(list) => self.identity.update(|identity| identity.with(list.header)),
            Err(Failed::Refused(status)) if !is_members_fault(&status) => {}
            Err(failed) => return Err(failed.into()),
        }
        Ok(())
    }
}
