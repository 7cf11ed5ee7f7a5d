//! The pages of the client, metrics and peer ports: which requests are accepted, the paths,
//! versions, metrics and members.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_config::{Config, ETCD_VERSION, release};
use etch_member::metrics::Metrics;
use etch_member::serving::Serving;
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_os::metrics::process::open_files;
use etch_raft_node::{Progress, RaftStatus};
use etch_transcode::PREFIX;
use etch_transcode::origin::{self, Hosts, authority, host_name};
use etch_transcode::page::{TEXT, error, not_found, not_in_api, packed, page, wrong_method};
use http::header::{CONTENT_LENGTH, LOCATION, ORIGIN};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use serde::Serialize;

use super::query;
use crate::memory::Memory;
use crate::process::role::Role;

/// The reason why a health check has failed. The message is part of the response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CheckError {
    /// The cluster has the alarm CORRUPT.
    #[error("alarm activated: CORRUPT")]
    CorruptAlarm,
    /// The member refuses clients because of the described damage.
    #[error("damaged: {0}")]
    Damaged(String),
    /// The member is a learner.
    #[error("not supported for learner")]
    Learner,
    /// A process with `--auto-join`, `--observer` or `--replica-of` waits for the given reason.
    #[error("{0}")]
    NotReady(String),
    /// The member cannot get a read index, for example because it has no leader.
    #[error("{}", .0.message())]
    NoReadIndex(etch_api::Error),
    /// The read of the local store has failed with the given message.
    #[error("{0}")]
    ReadFailed(String),
    /// The member is stopping.
    #[error("the member is stopping")]
    Stopping,
    /// The read has not finished in time.
    #[error("etcdserver: request timed out")]
    TimedOut,
}

/// An active alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alarm {
    /// The database has reached its quota.
    NoSpace,
    /// Members' data differ.
    Corrupt,
}

impl Alarm {
    /// The alarm's name in the queries and responses of `/health`.
    pub fn name(self) -> &'static str {
        match self {
            Alarm::NoSpace => "NOSPACE",
            Alarm::Corrupt => "CORRUPT",
        }
    }
}

/// A member, as `/members` shows it.
#[derive(Clone, Debug, Default, Serialize)]
pub struct MemberInfo {
    /// The member ID.
    pub id: u64,
    /// The URLs for other members.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner.
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    /// The member's name, which is empty until its first start.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The URLs for clients.
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

/// The member's state as the pages need it. Errors are messages for the user.
pub trait Member {
    /// The leader's id; 0 is none.
    fn leader(&self) -> u64;
    /// Whether this member is a learner.
    fn is_learner(&self) -> bool;
    /// Whether this member is an observer: a learner that serves reads.
    fn is_observer(&self) -> bool {
        false
    }
    /// Describes the corruption that the member has found in its database, if any.
    fn damage(&self) -> Option<String> {
        None
    }
    /// The member's serving state.
    fn serving(&self) -> Serving {
        Serving::Ready
    }
    /// The active alarms of all members.
    fn alarms(&self) -> Vec<Alarm>;
    /// Tries a read of the local store.
    fn serializable_read(&self) -> Result<(), CheckError>;
    /// Tries a linearizable read.
    fn linearizable_read(&self) -> impl Future<Output = Result<(), CheckError>>;
    /// The cluster's version (`3.7.0`), once there is one.
    fn cluster_version(&self) -> Option<String>;
    /// The storage's version (`3.7.0`), if it is known.
    fn storage_version(&self) -> Option<String>;
    /// The cluster's id.
    fn cluster_id(&self) -> u64;
    /// The members.
    fn members(&self) -> Vec<MemberInfo>;
    /// Whether auth is enabled.
    fn auth_is_on(&self) -> bool;
    /// Raft's term.
    fn term(&self) -> u64;
    /// Raft's state; none once the member has stopped.
    fn raft(&self) -> impl Future<Output = Option<RaftStatus>>;
}

/// The configuration of the pages.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The origins of `--cors`.
    pub cors: BTreeSet<String>,
    /// The host names under which a page counts as the member's own.
    pub hosts: Hosts,
    /// The accepted host names; `*` or an empty set allows any.
    pub host_whitelist: BTreeSet<String>,
    /// Whether `/debug/pprof/` answers (`--enable-pprof`, and at the log level of debug).
    pub pprof: bool,
    /// The timeout of a health check's read.
    pub read_timeout: Duration,
    /// The command line, without passwords.
    pub command_line: Vec<String>,
    /// Whether JSON requests are refused if the client's certificate has a common name, as in etcd.
    pub refuses_common_names: bool,
}

/// A request extension that describes its TLS connection. It is absent without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsInfo {
    /// The client has presented a certificate with a common name.
    pub named: bool,
}

impl TlsInfo {
    /// Wraps this value in HTTP request extensions.
    pub fn into_extensions(self) -> http::Extensions {
        let mut extensions = http::Extensions::new();
        extensions.insert(self);
        extensions
    }
}

impl Settings {
    /// Builds the page settings from the configuration.
    pub fn new(config: &Config) -> Settings {
        const READ_TIMEOUT: Duration = Duration::from_secs(5);
        let election = Duration::from_millis(config.election_timeout);
        Settings {
            cors: config.cors.clone(),
            hosts: own_hosts(config),
            host_whitelist: config.host_whitelist.clone(),
            pprof: cfg!(feature = "pprof") && (config.enable_pprof || config.log_level == "debug"),
            read_timeout: READ_TIMEOUT + 2 * election,
            command_line: config.command_line.clone(),
            refuses_common_names: config.client_tls.options.client_cert_auth
                && config.enable_grpc_gateway
                && config.certs_dir.is_empty(),
        }
    }

    /// The refusal of a request without TLS whose host is not allowed.
    pub fn refuse_host(&self, request: &Parts, log: &Logger) -> Option<Response<Bytes>> {
        let host = host_name(authority(request));
        let allowed = &self.host_whitelist;
        if allowed.is_empty() || allowed.contains("*") || allowed.contains(host) {
            return None;
        }
        log_warn!(
            log,
            "rejecting HTTP request to prevent DNS rebinding attacks",
            "host" => host
        );
        Some(error(StatusCode::MISDIRECTED_REQUEST, &wrong_host(host)))
    }
}

/// The names of `--host-whitelist`, and those that the member advertises or that its console listens on. Unlike in
/// [`Settings::refuse_host`], the default of the flag adds no name.
pub fn own_hosts(config: &Config) -> Hosts {
    let listed = &config.host_whitelist;
    if config.given.contains("host-whitelist") && (listed.is_empty() || listed.contains("*")) {
        return Hosts::ANY;
    }
    let urls = [&config.listen_console_urls, &config.advertise_client_urls];
    let own = urls.into_iter().flatten().filter_map(|url| Some(url.split_host()?.0));
    Hosts::new(own.chain(listed.iter().map(String::as_str)))
}

/// Which pages a port has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pages {
    /// None: the port serves only gRPC.
    None,
    /// All pages: client ports, and those of `--listen-client-http-urls`.
    Client,
    /// Metrics and health alone: `--listen-metrics-urls`.
    Metrics,
    /// The console, which handles all requests on its port: `--listen-console-urls`.
    Console,
    /// The requests between members, except for raft's.
    Peer,
}

/// The pages of one member.
pub struct Site<M> {
    pub(super) member: M,
    pub(super) metrics: Arc<Metrics>,
    pub(super) log: Logger,
    pub(super) settings: Settings,
    #[cfg_attr(not(feature = "pprof"), expect(dead_code, reason = "only profiles reserve memory"))]
    memory: Arc<Memory>,
    /// The role behind the `auto_join` or `replica` readiness check.
    pub role: Option<Role>,
}

/// How long `/members` waits for a linearizable read. Founding members wait a second for the response.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long `/debug/vars` waits for raft's state.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const JSON: &str = "application/json";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

/// The members as JSON.
pub fn member_list(member: &impl Member) -> String {
    let mut members = member.members();
    members.sort_by(|a, b| a.peer_urls.first().cmp(&b.peer_urls.first()));
    let text = serde_json::to_string(&members).unwrap_or_default();
    // Go's JSON encoder escapes these characters. They can only occur within strings.
    text.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026") + "\n"
}

impl<M: Member> Site<M> {
    /// The pages of this member.
    pub fn new(
        member: M,
        metrics: Arc<Metrics>,
        memory: Arc<Memory>,
        log: Logger,
        settings: Settings,
    ) -> Site<M> {
        Site { member, metrics, log, settings, memory, role: None }
    }

    /// Answers a request on a port with these pages.
    pub async fn respond(&self, pages: Pages, request: &Parts) -> Response<Bytes> {
        match pages {
            Pages::None | Pages::Console => finish(request, not_found()),
            Pages::Client => self.client(request).await,
            Pages::Metrics => self.metrics_port(request).await,
            Pages::Peer => self.peer(request).await,
        }
    }

    /// Refuses a JSON request whose client certificate has a common name, as etcd does. The refusal
    /// tells the client that the common name identifies a user only for gRPC.
    ///
    /// With `--certs-dir`, every certificate has a common name, so the request is not refused. That
    /// is safe because `etch_transcode` never uses the name as the user: only a token gives a JSON
    /// request any permissions.
    fn refuse_named(&self, request: &Parts) -> Option<Response<Bytes>> {
        const TEXT: &str = "CommonName of client sending a request against gateway will be ignored and \
             not used as expected";
        let named = request.extensions.get::<TlsInfo>().is_some_and(|secured| secured.named);
        let refused = named
            && self.settings.refuses_common_names
            && request.uri.path().starts_with("/v3/")
            && self.member.auth_is_on();
        refused.then(|| error(StatusCode::BAD_REQUEST, TEXT))
    }

    /// Answers a request on a client port: all pages, for the allowed hosts and origins.
    async fn client(&self, request: &Parts) -> Response<Bytes> {
        if let Some(refused) = self.refuse(request) {
            return finish(request, refused);
        }
        let mut response = match self.before_routing(request) {
            Some(response) => response,
            None => match self.common(request).await {
                Some(response) => response,
                None => self.client_only(request).await,
            },
        };
        self.allow_origin(request, response.headers_mut());
        finish(request, response)
    }

    /// The refusal of a request on a client port; `None` if it is accepted.
    pub fn refuse(&self, request: &Parts) -> Option<Response<Bytes>> {
        // DNS rebinding does not work over TLS, where the browser checks the name against the certificate.
        let is_tls = request.extensions.get::<TlsInfo>().is_some();
        let refused = match is_tls {
            true => self.refuse_named(request),
            false => self.settings.refuse_host(request, &self.log),
        };
        refused.or_else(|| self.refuse_foreign(request, is_tls))
    }

    /// Refuses the API calls of a foreign web page while authentication is off. That includes its preflight requests
    /// for any path, because a browser can make gRPC calls over TLS.
    fn refuse_foreign(&self, request: &Parts, is_tls: bool) -> Option<Response<Bytes>> {
        let Settings { hosts, cors, .. } = &self.settings;
        let is_for_api =
            request.method == Method::OPTIONS || request.uri.path().starts_with(PREFIX);
        if !is_for_api
            || !origin::is_foreign(request, is_tls, hosts, cors)
            || self.member.auth_is_on()
        {
            return None;
        }
        let from = request.headers[ORIGIN].to_str().unwrap_or_default();
        log_warn!(self.log, "rejecting a request of a web page that --cors does not allow", "origin" => from);
        Some(origin::refusal())
    }

    /// The responses of a client port that come before routing: to OPTIONS, and the redirect to a cleaned path.
    pub fn before_routing(&self, request: &Parts) -> Option<Response<Bytes>> {
        if request.method == Method::OPTIONS {
            return Some(Response::default());
        }
        let clean = query::cleaned(request.uri.path())?;
        Some(redirect(request, &clean))
    }

    /// A request on a port of `--listen-metrics-urls`: metrics and health alone.
    async fn metrics_port(&self, request: &Parts) -> Response<Bytes> {
        let response = self.common(request).await.unwrap_or_else(not_found);
        finish(request, response)
    }

    /// A request on a peer port that is not for raft.
    async fn peer(&self, request: &Parts) -> Response<Bytes> {
        let path = request.uri.path();
        let response = match (query::cleaned(path), &*query::plain(path)) {
            (Some(clean), _) => redirect(request, &clean),
            (None, "/version") => self.version(request),
            (None, "/members") => self.members(request).await,
            _ => not_found(),
        };
        finish(request, response)
    }

    /// The pages that both the client and the metrics ports have.
    async fn common(&self, request: &Parts) -> Option<Response<Bytes>> {
        if let Some(clean) = query::cleaned(request.uri.path()) {
            return Some(redirect(request, &clean));
        }
        match &*query::plain(request.uri.path()) {
            "/metrics" => Some(metrics_page(&self.metrics, request)),
            path => self.health(request, path).await,
        }
    }

    async fn client_only(&self, request: &Parts) -> Response<Bytes> {
        match &*query::plain(request.uri.path()) {
            "/version" => self.version(request),
            "/debug/vars" => self.vars(request).await,
            "/debug/pprof" if self.settings.pprof => redirect(request, "/debug/pprof/"),
            #[cfg(feature = "pprof")]
            path if path.starts_with("/debug/pprof/") && self.settings.pprof => {
                let query = request.uri.query().map(str::to_owned);
                super::profile::respond(&self.memory, path.to_owned(), query).await
            }
            path => not_in_api(path),
        }
    }

    fn version(&self, request: &Parts) -> Response<Bytes> {
        if request.method != Method::GET {
            return wrong_method();
        }
        let cluster = self.member.cluster_version().unwrap_or_else(|| "not_decided".into());
        let storage = self.member.storage_version().unwrap_or_else(|| "unknown".into());
        page(
            JSON,
            format!(
                "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{cluster}\",\"storage\":\"{storage}\"}}"
            ),
        )
    }

    /// `/members`. A joining member gives up if the list is stale, which it is after a start until this member has
    /// caught up.
    async fn members(&self, request: &Parts) -> Response<Bytes> {
        if request.method != Method::GET {
            return wrong_method();
        }
        // A new cluster without a first leader has committed nothing beyond its initial members.
        if (self.member.leader(), self.member.term()) != (0, 1) {
            // Answer after the timeout anyway: without a quorum there is no newer list, and the joining member may be
            // needed for the quorum.
            let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, self.member.linearizable_read()).await;
        }
        let mut response = page(JSON, member_list(&self.member));
        let cluster = HeaderValue::from_str(&format!("{:x}", self.member.cluster_id()));
        if let Ok(cluster) = cluster {
            response.headers_mut().insert("x-etcd-cluster-id", cluster);
        }
        response
    }

    async fn vars(&self, request: &Parts) -> Response<Bytes> {
        if request.method != Method::GET {
            return wrong_method();
        }
        let (_, limit) = open_files();
        let line = serde_json::to_string(&self.settings.command_line).unwrap_or_default();
        // A node that is blocked on a hanging disk does not answer. The rest of the page still helps to find the cause.
        let raft = tokio::time::timeout(STATUS_TIMEOUT, self.member.raft()).await.ok().flatten();
        let raft = raft.map_or_else(|| "null".to_owned(), |status| raft_json(&status));
        let text = format!(
            "{{\n\"cmdline\": {line},\n\"file_descriptor_limit\": {limit},\n\"raft.status\": {raft},\n\
             \"release\": \"{}\"\n}}\n",
            release()
        );
        page("application/json; charset=utf-8", text)
    }

    /// Adds the CORS headers, if the request's origin is allowed.
    pub fn allow_origin(&self, request: &Parts, headers: &mut HeaderMap) {
        origin::allow_origin(&self.settings.cors, request, headers);
    }
}

/// Renders `/metrics`, with gzip if the client accepts it.
pub fn metrics_page(metrics: &Metrics, request: &Parts) -> Response<Bytes> {
    let network = &metrics.network;
    network.scrapes_under_way.add(1);
    let mut out = String::with_capacity(256 * 1024);
    metrics.render(&mut out);
    network.scrapes_under_way.add(-1);
    network.scrapes.add(["200"], 1);
    packed(METRICS, out.into(), &request.headers)
}

/// Raft's state as etcd shows it.
fn raft_json(status: &RaftStatus) -> String {
    let RaftStatus { id, term, vote, commit, leader, role, applied, progress, successor } = status;
    let progress: Vec<String> = progress
        .iter()
        .map(|Progress { id, matched, next, state }| {
            format!("\"{id:x}\":{{\"match\":{matched},\"next\":{next},\"state\":\"{state}\"}}")
        })
        .collect();
    format!(
        "{{\"id\":\"{id:x}\",\"term\":{term},\"vote\":\"{vote:x}\",\"commit\":{commit},\
         \"lead\":\"{leader:x}\",\"raftState\":\"{role}\",\"applied\":{applied},\
         \"progress\":{{{}}},\"leadtransferee\":\"{successor:x}\"}}",
        progress.join(",")
    )
}

/// A plain text response without further headers, as Go sends a body that it has sniffed as text.
pub(super) fn guessed_text(body: &'static str) -> Response<Bytes> {
    page(TEXT, body)
}

/// A temporary redirect to `path` that keeps the query.
pub fn redirect(request: &Parts, path: &str) -> Response<Bytes> {
    let target = match request.uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    };
    let Ok(location) = HeaderValue::from_str(&target) else { return not_found() };
    let shown = target
        .replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&#34;")
        .replace('\'', "&#39;");
    let mut response = match request.method {
        Method::GET | Method::HEAD => page(
            "text/html; charset=utf-8",
            format!("<a href=\"{shown}\">Temporary Redirect</a>.\n\n"),
        ),
        _ => Response::default(),
    };
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Sets `Content-Length`, and removes the body for HEAD.
pub fn finish(request: &Parts, mut response: Response<Bytes>) -> Response<Bytes> {
    let length = HeaderValue::from(response.body().len());
    response.headers_mut().insert(CONTENT_LENGTH, length);
    if request.method == Method::HEAD {
        response.body_mut().clear();
    }
    response
}

fn wrong_host(host: &str) -> String {
    format!(
        "\nThis server does not go by the name in the request's Host header.\n\n\
         Either add the name to --host-whitelist {host:?}, or ask under a name that is in it.\n\
         This keeps web pages from reaching the server by \"DNS rebinding\" (CVE-2018-5702).\n"
    )
}
