//! The source's side of a replication link: authenticates the replica, sends it a copy of the
//! database, and relays messages between the two nodes.
//!
//! A link is one POST request on the peer port, whose request and response bodies both stay open.

use std::future::poll_fn;
use std::rc::Rc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::etcdserverpb::AuthenticateRequest;
use etch_member::Member;
use etch_member::peers::frames::{self, CLUSTER, Frame, UPSTREAM, Welcome};
use etch_member::peers::replicas::{OpenLink, Outbox};
use etch_member::serving::Serving;
use etch_os::{log_info, log_warn};
use etch_raft_node::replica::{End, Message};
use etch_raft_transport::SnapshotSource as _;
use etch_raft_transport::duplex::{self, Receiver, Sender};
use etch_rpc::{Peer, PlainBody};
use etch_state::auth::ROOT;
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use tokio::time::timeout;

use super::operator::PASSWORD_PAUSE;
use crate::calls::NetThreadState;
use crate::http::{error, whole};
use crate::process::role::Role;
use crate::services::auth::check_password;
use crate::shared::Shared;

/// The maximum number of replicas that follow one source directly. Further replicas must follow
/// another replica.
const FEEDS_MAX: usize = 128;
/// How long a source that ends a link waits for the replica's last proposals.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a replica may take to read the last frames of a link that has ended.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// The refusal of a server with `--replica-feed=off`.
const FEED_IS_OFF: &str = "it feeds no replicas (--replica-feed=off)";

/// Answers a replica's `GET` probe, which asks whether this process can currently serve as its
/// source.
pub(super) fn page(role: &Role, shared: Option<&Shared>, headers: &HeaderMap) -> Response<Bytes> {
    if let Role::AutoJoin(join) = role {
        join.current().searching_replicas.note(headers);
    }
    let member = shared.map(|shared| &shared.member);
    let obstacle = shared.map_or_else(|| Some("it has no data to give".into()), obstacle);
    let replica = role.replica();
    let has_withdrawn = replica.is_some_and(|replica| replica.current().has_withdrawn);
    let status = if has_withdrawn { StatusCode::CONFLICT } else { StatusCode::SERVICE_UNAVAILABLE };
    let refusal = |why: String| error(status, &why);
    let mut response = obstacle.map(refusal).unwrap_or_default();
    let is_waiting = replica.is_some() && member.is_none_or(|member| member.view.leader() == 0);
    let cluster = if is_waiting { Some(0) } else { member.map(|member| member.identity.cluster) };
    if let Some(cluster) = cluster {
        response.headers_mut().insert(CLUSTER, cluster.into());
    }
    let ids = replica.map(|replica| replica.current().upstream.clone()).unwrap_or_default();
    if let Ok(ids) = HeaderValue::from_str(&serde_json::json!(ids).to_string()) {
        response.headers_mut().insert(UPSTREAM, ids);
    }
    response
}

/// Returns the reason why this member accepts no new replica, or `None` if it accepts one.
fn obstacle(shared: &Shared) -> Option<String> {
    const WRONG_DATA: &str = "its data is damaged, or differs from that of other members";
    let member = &shared.member;
    Some(match member.serving() {
        _ if shared.source.is_off => FEED_IS_OFF.into(),
        Serving::Starting | Serving::Stopping | Serving::Removed => {
            "it is starting or stopping".into()
        }
        Serving::Joining => "it is joining the cluster".into(),
        Serving::Leaderless => "it has no leader".into(),
        Serving::Outvoted | Serving::Damaged => WRONG_DATA.into(),
        // A damaged member keeps its clients if no intact voter can take them.
        Serving::Ready if check_data(member).is_err() => WRONG_DATA.into(),
        Serving::Ready if member.peers.links.feeds() >= FEEDS_MAX => {
            format!("it has {FEEDS_MAX} replicas already; follow one of those")
        }
        Serving::Ready => return None,
    })
}

fn check_data(member: &Member) -> Result<(), End> {
    if member.serving() == Serving::Outvoted {
        // This member's data differs from the cluster's, so the replica's copy differs too.
        return Err(End::Differs);
    }
    match member.backend.is_damaged() || member.view.is_stalled() {
        true => Err("the source's database is damaged".into()),
        false => Ok(()),
    }
}

/// How a replica was authorized. A replica can read all data and write as any user.
enum ReplicaAuthorization {
    /// The replica has a peer certificate with an allowed name. With `--replica-feed=any-peer`, every
    /// verified certificate counts.
    Certificate,
    /// The replica has the rights of a root client: it knows the root password with this hash, or
    /// authentication is off (`None`).
    Client(Option<Vec<u8>>),
}

/// Returns the hash of the root password, or `None` while authentication is off.
fn root_hash(member: &Member) -> Option<Vec<u8>> {
    let view = member.auth.view();
    let hash = || view.user(ROOT).map(|root| root.password_hash().to_vec()).unwrap_or_default();
    view.is_enabled().then(hash)
}

impl ReplicaAuthorization {
    /// Authenticates a replica. On failure, returns the frame to send to the replica.
    async fn of(
        net: &Rc<NetThreadState>,
        peer: &Peer,
        password: Option<String>,
    ) -> Result<Self, Frame> {
        const CERTIFICATE: &str = "a peer certificate with an allowed name (--certs-dir or \
            --peer-cert-allowed-cn on the source)";
        let refuse = |why: &str| Err(Frame::Untrusted(format!("{why} {CERTIFICATE}")));
        let source = &net.shared.source;
        let address = peer.remote.map(|remote| remote.ip());
        match peer.common_name {
            Some(_) if net.shared.role.process().tls.trusts_all_peers => {
                return Ok(Self::Certificate);
            }
            // The certificate may be a user's, so the replica also needs the password.
            Some(_) => {}
            None if net.shared.needs_certificates => {
                return refuse("clients need certificates, so a replica needs");
            }
            None if !source.is_open_to(address) => {
                return refuse("only local clients are served, so this replica needs");
            }
            None => {}
        }
        let wrong_password =
            || Frame::Untrusted("--auto-join-password-file does not have root's password".into());
        let Some(hash) = root_hash(&net.member) else {
            if source.is_open {
                return Ok(Self::Client(None));
            }
            return match is_in_password_file(&net.shared, password).await {
                Some(true) => Ok(Self::Client(None)),
                Some(false) => Err(wrong_password()),
                None => refuse(
                    "authentication is off, so the source needs --replica-feed=any-peer, or a replica needs",
                ),
            };
        };
        let Some(password) = password else {
            return refuse(
                "authentication is on, so a replica needs root's password in --auto-join-password-file, or",
            );
        };
        let login = AuthenticateRequest { name: ROOT.into(), password };
        match check_password(net, address, &login).await {
            Ok(_) => Ok(Self::Client(Some(hash))),
            Err(status) if hash.is_empty() || status == Error::AuthFailed.into() => {
                Err(wrong_password())
            }
            Err(status) => Err(end(End::Failed(status.message.into_owned()))),
        }
    }

    /// Checks that the replica is still authorized and that this member's data is intact. Entries
    /// are sent only after they are applied, so the replica gets no entry that follows a change of
    /// the root password.
    fn check(&self, member: &Member) -> Result<(), End> {
        match self {
            Self::Client(hash) if root_hash(member).is_some_and(|now| Some(now) != *hash) => {
                Err("authentication was turned on, or root's password has changed".into())
            }
            _ => check_data(member),
        }
    }
}

/// Compares a replica's password with this process's `--auto-join-password-file`, which has root's
/// password while authentication is off. Returns `None` if this process has no password.
async fn is_in_password_file(shared: &Shared, given: Option<String>) -> Option<bool> {
    let known = shared.role.credentials()?.password().await.ok()??;
    let _turn = shared.source.password_check.lock().await;
    let given = given.unwrap_or_default();
    let matches = verify_slices_are_equal(known.as_bytes(), given.as_bytes()).is_ok();
    if !matches {
        tokio::time::sleep(PASSWORD_PAUSE).await;
    }
    Some(matches)
}

fn end(why: End) -> Frame {
    Frame::Node(Message::End(why))
}

/// Answers a replica's `POST`, and spawns the task that serves the replication link.
pub(super) fn open(
    net: &Rc<NetThreadState>,
    peer: &Rc<Peer>,
    body: PlainBody,
) -> Response<PlainBody> {
    if net.shared.source.is_off {
        return error(StatusCode::SERVICE_UNAVAILABLE, FEED_IS_OFF).map(whole);
    }
    let net = Rc::clone(net);
    let peer = Rc::clone(peer);
    let (to, response) = duplex::outgoing();
    tokio::task::spawn_local(async move {
        let mut from = Receiver::new(body);
        let log = &net.member.log;
        let hello = timeout(
            Duration::from_millis(net.member.request_timeout_ms),
            frames::receive_first(&mut from),
        );
        let Ok(Ok(Frame::Hello { name, password })) = hello.await else { return };
        let remote = peer.remote.map(|address| address.to_string()).unwrap_or_default();
        match admit(&net, &peer, password).await {
            Ok(trust) => {
                log_info!(log, "a replica has connected", "replica" => name, "remote" => remote);
                let why = serve(&net, &trust, &mut from, to).await;
                log_info!(log, "a replica has disconnected", "replica" => name, "reason" => why.to_string());
                linger(&net.member, from).await;
            }
            Err(refusal) => {
                if let Frame::Untrusted(why) = &refusal {
                    log_warn!(log, "refused a replica", "replica" => name, "remote" => remote, "error" => why);
                }
                let _ = frames::send(&to, [refusal]).await;
            }
        }
    });
    Response::new(Box::pin(response))
}

/// Discards the replica's frames until the replica hangs up. Closing a socket with unread input would
/// send a TCP reset, and the replica would lose the frames that are still on their way.
async fn linger(member: &Member, mut from: Receiver) {
    let discarding = async { while frames::receive(&mut from).await.is_ok() {} };
    tokio::select! {
        _ = timeout(LINGER_TIMEOUT, discarding) => {}
        () = member.lifecycle.until(|progress| progress.is_ending()) => {}
    }
}

async fn admit(
    net: &Rc<NetThreadState>,
    peer: &Peer,
    password: Option<String>,
) -> Result<ReplicaAuthorization, Frame> {
    net.member.linearize().await.map_err(|why| end(why.message().into()))?;
    let trust = ReplicaAuthorization::of(net, peer, password).await?;
    obstacle(&net.shared).map_or(Ok(trust), |why| Err(end(End::Failed(why))))
}

async fn serve(
    net: &NetThreadState,
    trust: &ReplicaAuthorization,
    from: &mut Receiver,
    to: Sender,
) -> End {
    let member = &net.member;
    let shared = &net.shared;
    let (link, outbox) = member.peers.links.open(&member.inbox, None);
    // Count the replica as a client, so that shutdown keeps the raft transport running for its last
    // proposals.
    let _client = shared.clients.add();
    let mut receiving = std::pin::pin!(receive(member, trust, &link, from));
    let why = tokio::select! {
        biased;
        Err(why) = &mut receiving => return why,
        Err(why) = send(net, trust, outbox, &to) => why,
        () = member.lifecycle.until(|progress| progress.is_ending()) => "the source stops".into(),
    };
    // On a narrow link, the reason waits behind other frames for longer than `CLOSE_TIMEOUT`. The peer
    // port's write timeout ends this task if the replica stops reading.
    let (sender, reason) = (to.clone(), end(why.clone()));
    tokio::task::spawn_local(async move { frames::send(&sender, [reason]).await });
    let closing = async {
        let _ = receiving.await;
        drop(to);
        // The read index request travels behind the replica's last proposals, so this waits until
        // they have reached the leader.
        member.linearize().await
    };
    let _ = timeout(CLOSE_TIMEOUT, closing).await;
    why
}

async fn receive(
    member: &Member,
    trust: &ReplicaAuthorization,
    link: &OpenLink,
    from: &mut Receiver,
) -> Result<!, End> {
    loop {
        match frames::receive(from).await? {
            // Drop the proposal if the link is no longer trusted. The next heartbeat closes the
            // link and tells the replica why.
            Frame::Node(Message::Propose { .. }) if trust.check(member).is_err() => {}
            Frame::Node(message) => link.deliver(message),
            Frame::Report(mut replicas) => {
                // On a slow link, the replica underestimates its lag because it does not know of
                // the newest entries. Each missing revision is at least one missing entry.
                let first = replicas.first().filter(|first| first.revision > 0);
                let unheard = first.map_or(0, |first| {
                    let behind =
                        u64::try_from(member.store.revision() - first.revision).unwrap_or(0);
                    behind.saturating_sub(first.lag_entries)
                });
                replicas
                    .iter_mut()
                    .for_each(|r| r.lag_entries = r.lag_entries.saturating_add(unheard));
                link.set_report(replicas);
            }
            _ => return Err("the replica has sent a source's frame".into()),
        }
    }
}

/// The settings that a replica passes on from its own source: the quota, and whether clients need certificates.
fn inherited(net: &NetThreadState) -> (i64, bool) {
    let shared = &net.shared;
    let of_source = shared.role.replica().is_some_and(|us| us.current().source_needs_certificates);
    (shared.quota(), of_source || shared.source.welcome.needs_certificates)
}

async fn send(
    net: &NetThreadState,
    trust: &ReplicaAuthorization,
    mut outbox: Outbox,
    to: &Sender,
) -> Result<!, End> {
    let member = &net.member;
    let mut batch = Vec::new();
    let (quota_bytes, needs_certificates) = inherited(net);
    let welcome = Welcome {
        database_bytes: member.sizes().0,
        quota_bytes,
        needs_certificates,
        position: Some(member.position()),
        ..net.shared.source.welcome.clone()
    };
    frames::send(to, [Frame::Welcome(welcome)]).await?;
    loop {
        outbox.recv_many(&mut batch, frames::BATCH_MAX).await;
        trust.check(member)?;
        if inherited(net) != (quota_bytes, needs_certificates) {
            return Err("the settings of its source have changed".into());
        }
        if batch.pop_if(|message| matches!(message, Message::Copy)).is_some() {
            // If the replica stops reading, the peer port's write timeout aborts the transfer.
            tokio::select! {
                sent = send_database(net, trust, to) => sent?,
                Some(Message::End(why)) = outbox.recv() => return Err(why),
            }
        } else {
            let sent = frames::send(to, batch.drain(..).map(Frame::Node)).await?;
            member.metrics.replica.sent_bytes.add(sent);
        }
    }
}

async fn send_database(
    net: &NetThreadState,
    trust: &ReplicaAuthorization,
    to: &Sender,
) -> Result<(), End> {
    let member = &net.member;
    let _permit = net
        .shared
        .source
        .copies
        .try_acquire()
        .map_err(|_| "it sends its database to other replicas")?;
    // A compaction that has just finished may have deletes that are not committed yet.
    let committed = member.commit_everything().await;
    committed.map_err(|why| End::Failed(format!("it cannot commit its database: {why}")))?;
    let mut database = member.read_database();
    while let Some(piece) = poll_fn(|cx| database.poll_next(cx)).await {
        let piece =
            piece.map_err(|why| End::Failed(format!("it cannot read its database: {why}")))?;
        trust.check(member)?;
        member.metrics.replica.sent_bytes.add(frames::send(to, [Frame::Piece(piece)]).await?);
        // Yield between pieces, since this thread also handles raft messages.
        tokio::task::yield_now().await;
    }
    frames::send(to, [Frame::Piece(Bytes::new())]).await.map(drop)
}
