//! The console: a web page on ports of its own (`--listen-console-urls`), and the requests that it
//! sends. It uses the calls of the JSON API under `/v3/` that `access` allows, and a few routes
//! that only the console has (`api`). Every answer forbids the browser to load from other hosts or
//! to send data there.

mod access;
mod api;
mod browse;
mod cluster;
mod events;
mod files;
mod history;
mod previews;
mod summary;
mod top;

use std::rc::Rc;

use bytes::Bytes;
use etch_config::Config;
use etch_rpc::{Handler, Peer, PlainBody, Status};
use etch_transcode::origin::Hosts;
use etch_transcode::{JsonHandler, PREFIX, RequestBody};
use futures_util::future::join;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};

use self::cluster::Cluster;
use self::events::Events;
use self::history::History;
use crate::calls::NetThreadState;
use crate::http::{error, finish, not_found, own_hosts, page, whole, wrong_method};
use crate::shared::Shared;

/// The state that the console's connections share.
pub struct Console {
    hosts: Hosts,
    history: History,
    cluster: Cluster,
    events: Events,
}

impl Console {
    /// The console, if the configuration has a port for it.
    pub fn new(config: &Config) -> Option<Console> {
        if config.listen_console_urls.is_empty() {
            return None;
        }
        Some(Console {
            hosts: own_hosts(config),
            history: History::default(),
            cluster: Cluster::new(config),
            events: Events::default(),
        })
    }

    /// Records the member's load and the cluster's events, for as long as it is polled.
    pub async fn record(&self, shared: &Shared) {
        join(
            history::keep(&self.history, &shared.member),
            self.events.record(shared, &self.cluster),
        )
        .await;
    }
}

/// Answers a request on a port of the console.
pub async fn respond(
    console: &Console,
    net: &Rc<NetThreadState>,
    peer: &Peer,
    json: &JsonHandler<impl Handler>,
    mut head: Parts,
    body: PlainBody,
) -> Response<PlainBody> {
    let path = head.uri.path();
    let mut response = if let Some(refused) = access::refuse(&head, &console.hosts) {
        finish(&head, refused).map(whole)
    } else if path.starts_with(PREFIX) {
        match access::check_call(&head.method, path, net.member.auth.is_enabled()) {
            Ok(()) => json.respond(&mut head, body).await,
            Err(status) => failed(&status).map(whole),
        }
    } else {
        let body = json.body(&head, body, browse::body_limit(net));
        finish(&head, own(console, net, peer, &head, body).await).map(whole)
    };
    protect(response.headers_mut());
    response
}

/// Answers a request on a console port while no member runs, for the reason `why`. The page's files are served, so
/// that the page can show the reason, and can open its view as soon as the member serves clients.
pub fn waiting_page(head: &Parts, why: &str) -> Response<Bytes> {
    let mut response = match files::find(head.uri.path()) {
        Some(file) => file.response(&head.headers),
        None => {
            let text = format!(
                "The console of this member is not available at present.\n\n\
                 The reason: {why}.\n\n\
                 To see all members, open the console of another member, or run `etchctl cluster status`."
            );
            error(StatusCode::SERVICE_UNAVAILABLE, &text)
        }
    };
    // A browser shows the page in spite of this status, and a load balancer chooses another member.
    if head.uri.path() == "/" {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    protect(response.headers_mut());
    response
}

/// Answers requests for the console's static files, and for the API routes that only the console has.
async fn own(
    console: &Console,
    net: &Rc<NetThreadState>,
    peer: &Peer,
    head: &Parts,
    body: RequestBody,
) -> Response<Bytes> {
    let is_allowed = match browse::PATHS.contains(&head.uri.path()) {
        true => head.method == Method::POST,
        false => matches!(head.method, Method::GET | Method::HEAD),
    };
    if !is_allowed {
        return wrong_method();
    }
    if let Some(file) = files::find(head.uri.path()) {
        return file.response(&head.headers);
    }
    match api::answer(console, net, peer, head, body).await {
        Some(Ok(text)) => page("application/json", text),
        Some(Err(status)) => failed(&status),
        None => not_found(),
    }
}

/// An error in the form that the JSON API has.
fn failed(status: &Status) -> Response<Bytes> {
    let body = etch_transcode::json::error(status.code as u32, &status.message);
    let mut response = page("application/json", body);
    let code = StatusCode::from_u16(etch_transcode::json::http_status(status.code as u32));
    *response.status_mut() = code.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
}

/// The content security policy: no other origins, no inline scripts, no HTML from strings, no framing, no forms.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; \
     frame-ancestors 'none'; base-uri 'none'; form-action 'none'; require-trusted-types-for 'script'";

fn protect(headers: &mut HeaderMap) {
    const RESOURCES: HeaderName = HeaderName::from_static("cross-origin-resource-policy");
    for (name, value) in [
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
        (RESOURCES, "same-origin"),
        (CACHE_CONTROL, "no-store"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}
