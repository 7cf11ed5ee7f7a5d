//! Serves the peer ports during startup checks, before the member's threads run. Also runs the
//! checks in which members that start at the same time must answer each other.

use std::future::{pending, ready};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use etch_config::Config;
use etch_member::Member;
use etch_member::cluster::corruption;
use etch_member::cluster::routes::HASH;
use etch_member::start::{StartError, Stopped};
use etch_os::logging::Logger;
use etch_rpc::stop::{Clients, StopLimits};
use etch_transcode::{Http1Limits, serve_http1};
use futures_util::stream::{self, StreamExt as _};
use http::header::{CONNECTION, HeaderValue};
use http::{Method, Request, Response, StatusCode};

use super::accept::{self, Listener};
use super::connection::{Established, Opener};
use super::peer;
use super::port::PortKind;
use crate::http::error;

/// How long an accepted connection may still take to finish its request after the startup check has
/// ended.
const REQUEST_GRACE: Duration = Duration::from_secs(1);

/// Asks the other members in the flags, if the member is the only voter of its cluster.
///
/// # Errors
/// Another member in the flags runs as a separate cluster.
pub fn check_listed(stopped: &Stopped<'_>, listeners: &[Arc<Listener>]) -> anyhow::Result<()> {
    let Some(check) = stopped.list_check() else { return Ok(()) };
    let handler = |request: Request<Bytes>| ready(check.answer(request.uri()));
    serve_during(check.run(), listeners, &stopped.member.log, handler)?
}

/// Runs the initial corruption check, if it is on. Members that start at the same time wait for each other's hashes, so
/// this one answers with its own meanwhile.
///
/// # Errors
/// The hashes differ.
pub fn check_hashes(
    config: &Config,
    member: &Member,
    listeners: &[Arc<Listener>],
) -> Result<(), StartError> {
    if member.members().len() <= 1 || !config.feature_gates.enabled("InitialCorruptCheck") {
        return Ok(());
    }
    // A member with a damaged database cannot compute a hash, and needs no comparison to know of
    // the damage.
    if member.backend.is_damaged() {
        return Ok(());
    }
    let handler = |request: Request<Bytes>| async move {
        let (head, body) = request.into_parts();
        if head.method != Method::GET || head.uri.path() != HASH {
            return None;
        }
        Some(peer::hash(member, &head, &body).await)
    };
    let check = corruption::check_at_start(
        member,
        config.mode().joins_by_itself() && config.integrity.is_on(),
    );
    serve_during(check, listeners, &member.log, handler)?
}

/// Blocks until `task` is done, and passes the requests of other members to `handler` meanwhile. Those that it does not
/// answer get status 503.
pub(super) fn serve_during<T, F: Future<Output = Option<Response<Bytes>>>>(
    task: impl Future<Output = T>,
    listeners: &[Arc<Listener>],
    log: &Logger,
    handler: impl Fn(Request<Bytes>) -> F,
) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|why| anyhow!("cannot start a runtime: {why}"))?;
    let respond = async |request| {
        let starting = || error(StatusCode::SERVICE_UNAVAILABLE, "the member is starting");
        let mut response = handler(request).await.unwrap_or_else(starting);
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        response
    };
    let protocol = async |Established { io, peer, .. }, _, _| {
        let limits = Http1Limits::default();
        let answer = async |head, body| {
            let whole = async |body| respond(Request::from_parts(head, body)).await;
            limits.with_whole_body(body, whole).await
        };
        // Ignore connection errors, since the peer retries.
        let _ = serve_http1(io, &limits, &peer.stop, answer).await;
    };
    Ok(runtime.block_on(async {
        let peers = listeners.iter().filter(|l| l.port.kind == PortKind::Peer).cloned().collect();
        let clients = Clients::new(StopLimits::default());
        let (accepting, mut accepted) = accept::without_member(peers, log.clone(), clients);
        let opener = Opener::new(log);
        let connections = stream::poll_fn(|context| accepted.poll_recv(context))
            .for_each_concurrent(None, |accepted| opener.serve(accepted, false, &protocol));
        let mut connections = pin!(connections);
        let serving = async {
            tokio::join!(accepting, &mut connections);
            pending().await
        };
        let result = tokio::select! {
            result = task => result,
            never = serving => never,
        };
        // Later connections wait in the backlog, until the next check or the member accepts them.
        let _ = tokio::time::timeout(REQUEST_GRACE, connections).await;
        result
    }))
}
