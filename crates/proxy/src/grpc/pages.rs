//! Plain HTTP: health, metrics and JSON calls.

use std::borrow::Cow;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::etcdserverpb::{RangeRequest, WatchCreateRequest};
use etch_os::{log_warn, profile};
use etch_rpc::{Peer, PlainBody};
use etch_transcode::JsonHandler;
use etch_transcode::origin::{self, Hosts, allow_origin, host_name};
use etch_transcode::page::{TEXT, error, not_in_api, packed, page, whole, wrong_method};
use http::request::Parts;
use http::{Method, Response, StatusCode, Uri, header};
use prost::Message as _;

use super::forward::Front;
use super::watch::Watches;
use super::{Proxy, metadata, relay, upstream};

/// The content type of metrics in Prometheus' text format.
const METRICS: &str = "text/plain; version=0.0.4";
/// The timeout of the health check's read.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of the read that finds out whether authentication is on.
const LOGIN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for creating the health check's watch.
const WATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Routes a request to the JSON gateway or to a page.
pub(super) async fn answer(
    front: &Rc<Front>,
    peer: &Rc<Peer>,
    mut head: Parts,
    body: PlainBody,
) -> Response<PlainBody> {
    if let Some(refused) = etch_transcode::refuse_path(&head) {
        return refused;
    }
    let proxy = &front.proxy;
    etch_transcode::modernize(&mut head);
    let config = &proxy.shared.config;
    let is_json = config.serves_json && etch_transcode::is_for_gateway(&head);
    if front.pages_only || !(is_json || head.uri.path() == "/version") {
        return respond(proxy, &head).await.map(whole);
    }
    if is_json && is_foreign(proxy, &head) && !requires_login(proxy).await {
        return origin::refusal().map(whole);
    }
    // Pass the `Host` header on as gRPC metadata, so that `MemberList` can return the address that
    // the client has used.
    if let Some(host) = head.headers.get(header::HOST).cloned() {
        head.headers.insert("grpc-metadata-host", host);
    }
    let mut response = if head.method == Method::OPTIONS {
        Response::new(whole(Bytes::new()))
    } else if !is_json {
        respond(proxy, &head).await.map(whole)
    } else {
        let common = Arc::clone(&proxy.shared.json);
        let json = JsonHandler::new(common, Rc::clone(front), Rc::clone(peer));
        json.respond(&mut head, body).await
    };
    allow_origin(&config.cors, &head, response.headers_mut());
    response
}

/// Whether a request comes from a web page of another site that `--cors` does not allow.
fn is_foreign(proxy: &Proxy, head: &Parts) -> bool {
    let config = &proxy.shared.config;
    let advertised = config.advertised.as_deref().and_then(|url| url.rsplit("://").next());
    let hosts = || Hosts::new(advertised.map(host_name));
    head.headers.contains_key(header::ORIGIN)
        && origin::is_foreign(head, config.listen_tls.is_some(), &hosts(), &config.cors)
}

/// Whether the cluster has authentication on: it refuses a read without a token. Returns false if
/// the cluster does not answer.
async fn requires_login(proxy: &Proxy) -> bool {
    let range =
        RangeRequest { key: Bytes::from_static(b"a"), serializable: true, ..<_>::default() };
    let (metadata, message) = (metadata::anonymous_json(), range.encode_to_vec().into());
    let asked =
        proxy.upstream.unary(upstream::Request::own(etch_api::Method::Range, &metadata, &message));
    let answer = tokio::time::timeout(LOGIN_CHECK_TIMEOUT, asked).await;
    matches!(answer, Ok(Err(status)) if Error::from_message(&status.message) == Some(Error::UserEmpty))
}

/// Serves the metrics, health, version and profiling pages.
async fn respond(proxy: &Proxy, Parts { method, uri, headers, .. }: &Parts) -> Response<Bytes> {
    match uri.path() {
        "/metrics" => {
            match relay::get(&proxy.shared, &proxy.shared.shown_endpoint(), "/metrics").await {
                Ok(text) => page(METRICS, text),
                Err(_) => error(StatusCode::INTERNAL_SERVER_ERROR, "Internal server error"),
            }
        }
        "/proxy/metrics" => packed(METRICS, super::metrics::text(proxy).into(), headers),
        "/health" | "/proxy/health" | "/livez" | "/readyz" | "/version"
            if method != Method::GET =>
        {
            wrong_method()
        }
        "/health" => health_page(proxy, check_health(proxy).await),
        "/proxy/health" => health_page(proxy, can_watch(proxy).await),
        "/livez" => page(TEXT, "ok\n"),
        "/readyz" => match can_watch(proxy).await {
            Ok(()) => page(TEXT, "ok\n"),
            Err(Unhealthy::Stopping) => {
                error(StatusCode::SERVICE_UNAVAILABLE, "[-]stopping failed: the proxy is stopping")
            }
            Err(why) => {
                error(StatusCode::SERVICE_UNAVAILABLE, &format!("[-]cluster failed: {why}"))
            }
        },
        "/version" => match version(proxy).await {
            Some(text) => page("application/json", text),
            None => error(StatusCode::SERVICE_UNAVAILABLE, "no endpoint tells its version"),
        },
        path if path.starts_with("/debug/pprof/") && proxy.shared.config.pprof => {
            profile(uri.clone()).await
        }
        path => not_in_api(path),
    }
}

/// Fetches `/version` from a connected member. If the member's port serves only gRPC, builds the
/// page from its last `Status` response.
async fn version(proxy: &Proxy) -> Option<Bytes> {
    let link = proxy.upstream.link().await.ok()?;
    let asked =
        tokio::time::timeout(HEALTH_TIMEOUT, relay::get(&proxy.shared, &link.address, "/version"));
    if let Ok(Ok(text)) = asked.await {
        return Some(text);
    }
    let server = link.version.borrow().clone();
    let mut numbers = server.split('.');
    let cluster = format!("{}.{}.0", numbers.next()?, numbers.next()?);
    Some(serde_json::json!({ "etcdserver": server, "etcdcluster": cluster }).to_string().into())
}

/// Serves a profiling page under `/debug/pprof/`.
async fn profile(uri: Uri) -> Response<Bytes> {
    let made = tokio::task::spawn_blocking(move || profile::answer(uri.path(), uri.query()));
    let Ok(made) = made.await else {
        return error(StatusCode::INTERNAL_SERVER_ERROR, "the proxy has stopped");
    };
    let mut response = page(made.kind, made.body);
    *response.status_mut() =
        StatusCode::from_u16(made.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// Why a health check of the proxy has failed. The health pages show the message.
#[derive(Debug, thiserror::Error)]
enum Unhealthy {
    #[error("GET ERROR:{0}")]
    ReadFailed(Cow<'static, str>),
    #[error("GET ERROR:context deadline exceeded")]
    ReadTimeout,
    #[error("WATCH ERROR:the member has no leader, or lags")]
    WatchLags,
    #[error("WATCH TIMEOUT")]
    WatchTimeout,
    #[error("STOPPING")]
    Stopping,
}

/// The health page, in etcd's format.
fn health_page(proxy: &Proxy, health: Result<(), Unhealthy>) -> Response<Bytes> {
    let value = |health: &str, reason: &str| {
        let health = serde_json::json!(health);
        let reason = serde_json::json!(reason);
        format!("{{\"health\":{health},\"reason\":{reason}}}")
    };
    match health {
        Ok(()) => page(TEXT, value("true", "")),
        Err(why) => {
            let text = value("false", &why.to_string());
            log_warn!(proxy.shared.log, "/health error", "output" => text, "status-code" => 503);
            error(StatusCode::SERVICE_UNAVAILABLE, &text)
        }
    }
}

/// Checks the proxy's health by reading a key from the cluster. A read that is denied for lack of a
/// token or permission counts as healthy.
async fn check_health(proxy: &Proxy) -> Result<(), Unhealthy> {
    if proxy.shared.clients.is_stopping() {
        return Err(Unhealthy::Stopping);
    }
    let range = RangeRequest { key: Bytes::from_static(b"a"), ..RangeRequest::default() };
    let metadata = metadata::for_checks();
    let message = range.encode_to_vec().into();
    let asked =
        proxy.upstream.unary(upstream::Request::own(etch_api::Method::Range, &metadata, &message));
    match tokio::time::timeout(HEALTH_TIMEOUT, asked).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) if is_denied(&status.message) => Ok(()),
        Ok(Err(status)) => Err(Unhealthy::ReadFailed(status.message)),
        Err(_) => Err(Unhealthy::ReadTimeout),
    }
}

/// Whether the proxy can read, and its shared watches are on a member that answers and has a leader.
async fn can_watch(proxy: &Proxy) -> Result<(), Unhealthy> {
    check_health(proxy).await?;
    let create = WatchCreateRequest { key: Bytes::from_static(b"a"), ..<_>::default() };
    let hub = &proxy.shared.hub;
    match tokio::time::timeout(WATCH_TIMEOUT, Watches::probe(hub, create)).await {
        Ok(Ok(())) if hub.is_current() => Ok(()),
        Ok(Ok(())) => Err(Unhealthy::WatchLags),
        _ => Err(Unhealthy::WatchTimeout),
    }
}

/// Returns whether the error message `text` reports a missing token or permission. With
/// authentication on, this is how a healthy cluster answers a health check.
fn is_denied(text: &str) -> bool {
    matches!(Error::from_message(text), Some(Error::PermissionDenied | Error::UserEmpty))
}
