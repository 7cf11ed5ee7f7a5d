//! Finds the peer ports of a cluster, and sends requests to them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use bytes::Bytes;
use etch_cli::columns::visible;
use etch_cli::{Failure, Matches};
use etch_client::Error;
use etch_cluster::{
    ARCHIVE_PATH, ArchiveEnd, List, Mode, ProbeResult, ReasonKind, Roster, STATUS_PATH, Status,
    Survey,
};
use etch_net::{Route, Target};
use etch_raft_transport::{Address, BoxError, BoxFuture, CallLimits, Client, Dialer, Stream};
use etch_tls::AlertDescription::{BadCertificate, CertificateUnknown};
use etch_tls::{Connector, DialFault, Options, PeerClientOptions};
use futures_util::future::join_all;
use http::{Request, Response, StatusCode};
use http_body::Body;
use serde::de::DeserializeOwned;

use crate::connect::{Files, Parts, span};
use crate::wait::Attempt;
use crate::{bad_args, exit, fail};

const DEFAULT_PEER_PORT: u16 = 2380;
/// The shortest timeout of `init` and `recover` requests: the member probes the others before it answers.
const MIN_POST_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum duration of an `init` or `recover` request, even if the member keeps reporting
/// progress.
const MAX_POST_TIMEOUT: Duration = Duration::from_secs(30 * 86_400);
/// How often the member is polled for progress during an `init` or `recover` request.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for asking a member about the archive. It is longer than the member's own timeout
/// for the archive's store.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// A client for the peer ports of one cluster.
pub struct Peers {
    /// The flags, the runtime, and clients of the client ports.
    pub parts: Parts,
    client: Client,
    /// The client of `--endpoints`, or why that client has failed. `None` with `--peer-url`.
    endpoints: Option<etch_client::Result<etch_client::Client>>,
    /// The peer URLs that are probed first. The other members are discovered from their answers.
    seeds: Vec<String>,
    /// Maps a member's advertised peer URL, which may be unreachable from this machine, to the seed
    /// URL at which the member answered.
    aliases: RefCell<BTreeMap<String, String>>,
}

/// A member's answer to a command.
pub struct CommandResponse {
    /// `OK`, or the kind of refusal.
    pub status: StatusCode,
    /// The cause of a refusal.
    pub why: String,
    /// Whether the refusal is temporary, so that repeating the command may succeed.
    pub is_temporary: bool,
}

impl Peers {
    /// Creates the client from the flags. Without `--peer-url`, the peer URLs are looked up through
    /// `--endpoints`.
    pub fn new(matches: &Matches) -> Result<Self, Failure> {
        let parts = Parts::new(matches)?;
        let tls = tls_options(&parts.matches)?;
        let scheme = if tls == PeerClientOptions::default() { "http" } else { "https" };
        let connector = Connector::new(tls, Box::new(drop)).map_err(bad_args)?;
        let is_plain = |url: &&String| parse(url, scheme).is_ok_and(|address| !address.tls);
        if let Some(url) = parts.matches.list("peer-url").iter().find(is_plain)
            && parts.matches.is_given("certs-dir")
        {
            return Err(bad_args(format!("--certs-dir needs TLS, but {url} does not use TLS")));
        }
        let (seeds, endpoints) = match parts.matches.list("peer-url") {
            [] => match parts.runtime.block_on(ask_endpoints(&parts)) {
                Ok((seeds, client)) => (seeds, Some(Ok(client))),
                Err(error) => {
                    let guessed =
                        parts.endpoints().iter().filter_map(|e| default_peer_url(e, scheme));
                    (guessed.collect(), Some(Err(error)))
                }
            },
            given => (given.iter().map(|url| seed(url, scheme)).collect::<Result<_, _>>()?, None),
        };
        let client = Client::new(Arc::new(TlsDialer(connector)));
        Ok(Self { parts, client, endpoints, seeds, aliases: RefCell::default() })
    }

    /// Probes the seed URLs, and then all members in the auto-join list and the member tables that
    /// the seeds report.
    ///
    /// # Errors
    /// Fails if no member answers at any seed URL.
    pub fn survey(&self) -> Result<Survey, Attempt> {
        // A gRPC proxy lists no peer URLs, and a Unix socket has no host.
        if self.seeds.is_empty() {
            let failure = bad_args("--endpoints lead to no peer URL: give --peer-url");
            return Err(Attempt::new(failure, false));
        }
        self.parts.runtime.block_on(async {
            let first = join_all(self.seeds.iter().map(|url| self.try_probe(url))).await;
            check_any_answers(&first)?;
            if first
                .iter()
                .flatten()
                .all(|answer| answer.status().is_some_and(|status| status.mode == Mode::Replica))
            {
                let why =
                    "the peer port that answers is a read replica's: give --peer-url of a member";
                return Err(Attempt::new(
                    Failure::new(exit::ERROR, why),
                    first.iter().any(Result::is_err),
                ));
            }
            let mut known = BTreeMap::new();
            let mut more = Vec::new();
            for (seed, answer) in self.seeds.iter().zip(first) {
                let answer = answer.unwrap_or_else(|error| ProbeResult::Silent(error.text));
                let rows = answer.table().map_or(&[][..], |(_, rows)| rows);
                more.extend(rows.iter().flat_map(|row| row.peer_urls.clone()));
                if let Some(status) = answer.status() {
                    let url = advertised_url(status, seed);
                    // If two processes advertise the same URL, record the second under its seed
                    // URL.
                    let other = known.get(url).and_then(ProbeResult::status);
                    let is_taken = other.is_some_and(|other| other.instance != status.instance);
                    let url = if is_taken { seed } else { url }.to_owned();
                    self.aliases.borrow_mut().insert(url.clone(), seed.clone());
                    more.push(url.clone());
                    known.insert(url, answer.clone());
                }
                known.entry(seed.clone()).or_insert(answer);
            }
            let survey = self.take(&known, &more).await;
            if survey.list != List::default() || list_of(&survey.answers) == survey.list {
                return Ok(survey);
            }
            // The seeds have no auto-join list but other members do, so extend the survey to that
            // list.
            Ok(self.take(&survey.answers, &more).await)
        })
    }

    /// Asks the member at `endpoint` for its own survey. That needs root's permissions. Returns `None`
    /// with `--peer-url`.
    pub async fn survey_of(&self, endpoint: &str) -> Option<etch_client::Result<Survey>> {
        let client = match self.endpoints.as_ref()? {
            // The member may wait for silent members in three rounds of probes.
            Ok(client) => client.with_timeout(self.parts.limit.saturating_mul(3)),
            Err(error) => return Some(Err(error.clone())),
        };
        Some(client.survey(endpoint).await.and_then(|response| {
            serde_json::from_slice(&response.json).map_err(|why| Error::Malformed(why.to_string()))
        }))
    }

    /// Returns `true` if a member runs at a seed URL, or if a seed accepts connections but cannot
    /// be queried, for example because its TLS settings differ.
    pub fn may_any_seed_run(&self) -> bool {
        let may_run = async |url: &String| {
            if let Ok(answer) = self.try_probe(url).await {
                return answer.status().is_some_and(|status| status.member.is_some());
            }
            let Ok(address) = Address::of_url(url) else { return false };
            etch_net::open_socket(&address, Route::direct(self.parts.limit)).await.is_ok()
        };
        self.parts.runtime.block_on(join_all(self.seeds.iter().map(may_run))).contains(&true)
    }

    /// Probes the members' peer ports and collects their answers in a `Survey`. Reuses the answers in `known`
    /// instead of probing those URLs again.
    async fn take(&self, known: &BTreeMap<String, ProbeResult>, more: &[String]) -> Survey {
        let answer = async |url: &String| match known.get(url) {
            Some(answer) => answer.clone(),
            None => self.probe(url).await,
        };
        let probe = async |urls: &[String]| join_all(urls.iter().map(&answer)).await;
        Survey::take(list_of(known), more, probe).await
    }

    /// Adds the observers that are in no member table.
    pub async fn add_observers(&self, survey: &mut Survey) {
        let probe = async |urls: &[String]| join_all(urls.iter().map(|url| self.probe(url))).await;
        survey.add_observers(probe).await;
    }

    async fn probe(&self, url: &str) -> ProbeResult {
        self.try_probe(url).await.unwrap_or_else(|error| ProbeResult::Silent(error.text))
    }

    async fn try_probe(&self, url: &str) -> Result<ProbeResult, ProbeError> {
        let page = self.get(url, STATUS_PATH).await?;
        if page.status() != StatusCode::NOT_FOUND {
            return decode(url, &page).map(ProbeResult::Etch);
        }
        let page = self.get(url, "/members").await?;
        let members = decode(url, &page)?;
        let id = page.headers().get("X-Etcd-Cluster-ID").and_then(|id| id.to_str().ok());
        let cluster = id.and_then(|id| u64::from_str_radix(id, 16).ok());
        let cluster = cluster.ok_or_else(|| format!("{url}: the answer has no cluster ID"))?;
        Ok(ProbeResult::Etcd(Roster { cluster, members }))
    }

    /// Returns the server version from the `/version` page of an etcd member.
    pub async fn etcd_version(&self, url: &str) -> Option<String> {
        let page: serde_json::Value = decode(url, &self.get(url, "/version").await.ok()?).ok()?;
        Some(page.get("etcdserver")?.as_str()?.to_owned())
    }

    async fn get(&self, url: &str, path: &str) -> Result<Response<Bytes>, ProbeError> {
        self.get_within(url, path, self.parts.limit).await
    }

    /// Asks the member that advertises `url` for the latest point to which `cluster` can be
    /// restored. Returns `None` if the member has no archive.
    pub async fn archive_end(&self, url: &str, cluster: u64) -> Option<ArchiveEnd> {
        let url = self.reachable(url);
        let path = format!("{ARCHIVE_PATH}?cluster={cluster}");
        match self.get_within(&url, &path, ARCHIVE_TIMEOUT).await {
            Ok(page) => decode(&url, &page).ok(),
            Err(error) => Some(Err(error.text)),
        }
    }

    fn reachable(&self, url: &str) -> String {
        self.aliases.borrow().get(url).map_or(url, String::as_str).to_owned()
    }

    async fn get_within(
        &self,
        url: &str,
        path: &str,
        time: Duration,
    ) -> Result<Response<Bytes>, ProbeError> {
        let request = Request::get(path).body(Bytes::new()).map_err(|why| why.to_string())?;
        let limits = CallLimits { time, ..CallLimits::default() };
        let answer = self.client.call(&[url.to_owned()], request, limits).await;
        answer.map_err(|error| ProbeError {
            text: without_repetition(url, &error.to_string()),
            fault: DialFault::of(&error),
        })
    }

    /// Sends a command to the member that advertises `url`. Returns the status and text of its answer.
    ///
    /// # Errors
    /// Fails if no response arrives. The command may still take effect.
    pub fn post(
        &self,
        url: &str,
        request: http::request::Builder,
        body: impl Body<Data = Bytes, Error = BoxError> + Send + 'static,
    ) -> anyhow::Result<CommandResponse> {
        let url = self.reachable(url);
        let request = request.body(body)?;
        let limits = CallLimits { time: MAX_POST_TIMEOUT, ..CallLimits::default() };
        let answer = self.parts.runtime.block_on(async {
            tokio::select! {
                answer = self.client.upload(&url, request, limits) => {
                    answer.map_err(|why| anyhow!(without_repetition(&url, &why.to_string())))
                }
                why = self.follow(&url) => Err(anyhow!(why)),
            }
        })?;
        let status = answer.status();
        let why = String::from_utf8_lossy(answer.body()).trim().to_owned();
        let is_temporary = status == StatusCode::SERVICE_UNAVAILABLE
            || answer.headers().contains_key(http::header::RETRY_AFTER);
        Ok(CommandResponse { status, why, is_temporary })
    }

    /// Prints the progress of a member's restore. Returns an error message once there has been no
    /// progress for the timeout.
    async fn follow(&self, url: &str) -> String {
        let timeout = span(&self.parts.matches, "wait-timeout").max(MIN_POST_TIMEOUT);
        let mut last = None;
        let mut since = Instant::now();
        while since.elapsed() < timeout {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if let ProbeResult::Etch(status) = self.probe(url).await
                && let Some(reason) = status.reason_of(ReasonKind::Restoring)
                && status.reason != last
            {
                eprintln!("Waiting: {}", visible(format!("{} {reason}", status.name).as_bytes()));
                (last, since) = (status.reason, Instant::now());
            }
        }
        match last {
            Some(_) => format!(
                "{url}: the restore shows no progress, but may go on; see `etchctl cluster status`"
            ),
            None => format!("{url}: no answer in time"),
        }
    }
}

/// Why a peer port has given no usable answer.
struct ProbeError {
    text: String,
    fault: DialFault,
}

impl From<String> for ProbeError {
    fn from(text: String) -> Self {
        Self { text, fault: DialFault::Other }
    }
}

fn check_any_answers(answers: &[Result<ProbeResult, ProbeError>]) -> Result<(), Attempt> {
    let mut whys = Vec::new();
    let mut faults = Vec::new();
    for answer in answers {
        let Err(error) = answer else { return Ok(()) };
        whys.push(error.text.as_str());
        faults.push(error.fault);
    }
    let mut cause = whys.join("; ");
    for advice in fail::advice(&faults) {
        cause = format!("{cause}; {}", advice.replace("--", "--peer-"));
    }
    if faults
        .iter()
        .any(|fault| matches!(fault, DialFault::Alert(CertificateUnknown | BadCertificate)))
    {
        cause = format!("{cause}; {NEEDS_MEMBER}");
    }
    Err(Attempt::new(
        Failure::new(exit::ERROR, "no peer port answers").because(cause),
        !faults.iter().all(|fault| fault.is_permanent()),
    ))
}

const NEEDS_MEMBER: &str = "peer ports need a member's certificate, not a user's: run this on a member, \
                            with its --certs-dir, or its --peer-cert and --peer-key";

fn decode<T: DeserializeOwned>(url: &str, page: &Response<Bytes>) -> Result<T, ProbeError> {
    match page.status() {
        StatusCode::OK => {
            serde_json::from_slice(page.body()).map_err(|why| format!("{url}: {why}").into())
        }
        StatusCode::NOT_FOUND => Err(ProbeError {
            text: format!("{url}: this is not a peer port"),
            fault: DialFault::Protocol,
        }),
        other => Err(format!("{url}: {other}").into()),
    }
}

/// Shortens `dial http://a:1: dial tcp a:1: connect: connection refused` to
/// `http://a:1: connection refused`.
fn without_repetition(url: &str, why: &str) -> String {
    let Some(why) = why.strip_prefix(&format!("dial {url}: ")) else { return why.to_owned() };
    format!("{url}: {}", why.split_once(": connect: ").map_or(why, |(_, end)| end))
}

/// The URL under which the other members know the process that answers at `seed`.
fn advertised_url<'a>(status: &'a Status, seed: &'a str) -> &'a str {
    if status.mode == Mode::AutoJoin {
        return &status.url;
    }
    let row = status.member.as_ref().and_then(|us| us.members.iter().find(|row| row.id == us.id));
    let listed = status.list.entries().iter().filter(|entry| entry.name == status.name);
    let urls = || row.iter().flat_map(|row| &row.peer_urls).chain(listed.clone().map(|e| &e.url));
    urls().find(|url| *url == seed).or_else(|| urls().next()).map_or(seed, String::as_str)
}

/// Returns the auto-join list of the first member that has one. An observer's list is the last
/// resort, because it does not follow membership changes.
fn list_of(answers: &BTreeMap<String, ProbeResult>) -> List {
    let statuses = answers.values().filter_map(ProbeResult::status);
    let with_list = statuses.filter(|status| status.list != List::default());
    let first = with_list.min_by_key(|status| status.mode != Mode::AutoJoin);
    first.map(|status| status.list.clone()).unwrap_or_default()
}

fn tls_options(matches: &Matches) -> Result<PeerClientOptions, Failure> {
    let (cert, key) = match (matches.text("peer-cert"), matches.text("peer-key")) {
        ("", "") => (matches.text("cert"), matches.text("key")),
        given => given,
    };
    let ca = match matches.text("peer-cacert") {
        "" => matches.text("cacert"),
        given => given,
    };
    Files { cert, key, ca }.tls()?;
    let tls = Options {
        cert_file: cert.to_owned(),
        key_file: key.to_owned(),
        trusted_ca_file: ca.to_owned(),
        ..Options::default()
    };
    let skip_verify = matches.is_on("insecure-skip-tls-verify");
    Ok(PeerClientOptions { tls, server_name: String::new(), skip_verify })
}

fn parse(text: &str, default_scheme: &str) -> Result<Address, etch_net::UrlError> {
    match text.trim() {
        text if text.contains("://") => Address::of_url(text),
        text => Address::of_url(&format!("{default_scheme}://{text}"))
            .or_else(|why| Address::of_url(text).map_err(|_| why)),
    }
}

fn seed(text: &str, default_scheme: &str) -> Result<String, Failure> {
    let url = parse(text, default_scheme).map_err(|why| bad_args(format!("--peer-url: {why}")))?;
    Ok(url.to_string())
}

/// Connects to `--endpoints`, and returns the peer URLs of the members with the client.
async fn ask_endpoints(parts: &Parts) -> etch_client::Result<(Vec<String>, etch_client::Client)> {
    // A member without data, or one that waits for a quorum, accepts the connection and never answers.
    let timeout = span(&parts.matches, "dial-timeout");
    let timeout = if timeout.is_zero() { parts.limit } else { timeout };
    let client = parts.probing_client().await?;
    let list = client.with_timeout(timeout).member_list_serializable().await?;
    Ok((list.members.into_iter().flat_map(|member| member.peer_ur_ls).collect(), client))
}

fn default_peer_url(endpoint: &str, default_scheme: &str) -> Option<String> {
    let url = parse(endpoint, default_scheme).ok()?;
    let Target::Tcp(host, _) = &url.target else { return None };
    let scheme = if url.tls { "https" } else { "http" };
    Some(format!("{scheme}://{}", etch_net::join_host_port(host, DEFAULT_PEER_PORT)))
}

/// Dials with TLS where the URL asks for it. The timeout of the request covers the handshake.
struct TlsDialer(Connector);

impl Dialer for TlsDialer {
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let handshake = move |socket| self.0.connect(&url.host, socket);
        Box::pin(etch_net::connect(url, Route::direct(timeout), handshake))
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{empty, voter};
    use super::*;

    #[test]
    fn the_default_peer_url_is_on_the_host_of_the_endpoint() {
        for (endpoint, scheme, want) in [
            ("a.example:2379", "http", Some("http://a.example:2380")),
            ("a.example:2379", "https", Some("https://a.example:2380")),
            ("https://[::1]:4000", "http", Some("https://[::1]:2380")),
            ("unix:///run/etch.sock", "http", None),
        ] {
            assert_eq!(default_peer_url(endpoint, scheme).as_deref(), want);
        }
    }

    #[test]
    fn a_member_that_answers_at_another_address_is_recognized() {
        for status in [empty("b"), voter("b", 1, 7)] {
            assert_eq!(advertised_url(&status, "http://localhost:9"), "http://b:1");
        }
    }
}
