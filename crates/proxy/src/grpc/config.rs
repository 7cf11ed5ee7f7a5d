//! Validates the flags of `grpc-proxy start`, with etcd's checks and texts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use anyhow::anyhow;
use etch_cli::{Failure, Matches};
use etch_client::{Config as ClientConfig, Tls};
use etch_net::{Address, Url};
use etch_os::logging::{Format, Level, Logger, Outputs};
use etch_os::{log_info, log_warn};
use etch_rpc::Limits;
use etch_tls::{Options, Version};
use http::uri::Authority;

use super::dial::Dialer;
use crate::discover::{Discovery, discover};

/// gRPC's default size limit for a message from a client. The proxy accepts larger messages if
/// `--max-send-bytes` is higher.
const DEFAULT_MESSAGE_BYTES: usize = 4 << 20;
/// grpc-go's default minimum interval between pings.
const PING_INTERVAL_MIN: Duration = Duration::from_secs(5 * 60);
/// gRPC's largest message size.
const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;
const EXTRA_CONNECTIONS: usize = 256;

/// The settings of connections to the cluster.
#[derive(Default)]
pub(super) struct UpstreamConfig {
    pub(super) dialer: Dialer,
    /// The maximum number of additional connections from one thread to a member that limits the
    /// streams per connection.
    pub(super) extra_connections: usize,
    /// Counts the running `Defragment` calls: each holds a clone of this `Arc`.
    pub(super) defragmenting: Arc<()>,
    /// The size in bytes of the largest message that the proxy sends to a member.
    pub(super) max_send: usize,
    /// The size in bytes of the largest message that the proxy accepts from a member.
    pub(super) max_recv: usize,
    /// The interval and timeout of keepalive pings.
    pub(super) keepalive: Option<(Duration, Duration)>,
    /// How many times the keepalive ping interval has been doubled. It doubles whenever a member
    /// closes a connection because of too many pings.
    pub(super) ping_doublings: AtomicU32,
    /// Whether idle connections are pinged too.
    pub(super) permit_without_stream: bool,
    /// How often the endpoints are replaced with the members' client URLs
    /// (`--endpoints-auto-sync-interval`), or `None` for never.
    pub(super) sync_every: Option<Duration>,
}

/// The parsed value of `--metrics-addr`: the address on which to serve metrics, and whether to use
/// TLS.
pub(super) struct MetricsPort {
    /// `host:port`, or the path of a Unix socket.
    pub(super) address: String,
    pub(super) unix: bool,
    pub(super) tls: bool,
}

/// The validated flags.
pub(super) struct Config {
    pub(super) listen: String,
    pub(super) metrics: Option<MetricsPort>,
    pub(super) endpoints: Vec<String>,
    pub(super) upstream_config: Arc<UpstreamConfig>,
    /// TLS for clients. Without a certificate, a self-signed one is generated.
    pub(super) listen_tls: Option<Options>,
    pub(super) data_dir: String,
    pub(super) self_signed_years: u64,
    pub(super) advertised: Option<String>,
    /// The user name and the path of the password file with which the proxy logs in to register
    /// itself and to sync its endpoints.
    pub(super) user: Option<(String, String)>,
    pub(super) serves_json: bool,
    pub(super) cors: BTreeSet<String>,
    pub(super) threads: usize,
    pub(super) resolver_prefix: String,
    pub(super) resolver_ttl: i64,
    pub(super) namespace: String,
    pub(super) leasing_prefix: String,
    pub(super) ordering: bool,
    pub(super) log_calls: bool,
    pub(super) pprof: bool,
    pub(super) limits: Limits,
    pub(super) drain_timeout: Duration,
    /// `--watch-progress-notify-on-stop`.
    pub(super) notifies_on_stop: bool,
}

/// Prints a startup error on standard error, as etcd does. Returns a failure that makes the process
/// exit with status 1.
pub(super) fn refused(why: impl std::fmt::Display) -> Failure {
    etch_os::logging::print_error(why);
    Failure::silent(1)
}

/// Creates a logger that writes JSON to standard error, at debug level if `--debug` is set.
pub(super) fn log(matches: &Matches) -> Logger {
    let level = if matches.is_on("debug") { Level::Debug } else { Level::Info };
    Logger::new(level, Format::Json, Outputs::stderr())
}

impl Config {
    /// Checks the flags, and discovers the endpoints if they ask for it.
    pub(super) async fn new(matches: &Matches, log: &Logger) -> Result<Config, Failure> {
        check_resolver(matches)?;
        let listen_tls = listen_tls(matches)?;
        let metrics = metrics_port(matches.text("metrics-addr"))?;
        let upstream_config = upstream_config(matches, log)?;
        Ok(Config {
            listen: matches.text("listen-addr").to_owned(),
            metrics,
            endpoints: endpoints(matches, log).await?,
            limits: limits(matches, upstream_config.max_send),
            upstream_config: Arc::new(upstream_config),
            listen_tls,
            data_dir: matches.text("data-dir").to_owned(),
            self_signed_years: matches.unsigned("self-signed-cert-validity"),
            advertised: matches
                .is_given("advertise-client-url")
                .then(|| matches.text("advertise-client-url").to_owned()),
            user: user(matches)?,
            serves_json: matches.is_on("enable-grpc-gateway"),
            cors: matches.list("cors").iter().cloned().collect(),
            threads: etch_os::threads::network(matches.unsigned("threads")),
            resolver_prefix: matches.text("resolver-prefix").to_owned(),
            resolver_ttl: matches.number("resolver-ttl"),
            namespace: matches.text("namespace").to_owned(),
            leasing_prefix: matches.text("experimental-leasing-prefix").to_owned(),
            ordering: matches.is_on("experimental-serializable-ordering"),
            log_calls: matches.is_on("experimental-enable-grpc-logging"),
            pprof: matches.is_on("enable-pprof"),
            drain_timeout: crate::stop::drain_timeout(matches).map_err(refused)?,
            notifies_on_stop: matches.is_on("watch-progress-notify-on-stop"),
        })
    }

    /// Parses endpoints into addresses that can be dialed. Skips malformed endpoints with a warning, and fails if all
    /// are malformed.
    pub(super) fn addresses(
        &self,
        endpoints: &[String],
        log: &Logger,
    ) -> anyhow::Result<Vec<Address>> {
        let parse = |endpoint: &String| {
            let shown = etch_net::urls::without_password(endpoint);
            let invalid = |why| anyhow!("error parsing endpoint {shown}: {why}");
            let has_tls = self.upstream_config.dialer.tls.is_some();
            let address = Address::of_endpoint(endpoint, has_tls).map_err(invalid)?;
            address.authority.parse::<Authority>().map_err(|_| invalid("invalid host"))?;
            // Two spellings of one endpoint must be equal, so that a sync of the endpoints keeps its connection.
            Ok(Address { text: address.target.to_string(), ..address })
        };
        let parsed: Vec<anyhow::Result<Address>> = endpoints.iter().map(parse).collect();
        if parsed.iter().all(Result::is_err) {
            return parsed.into_iter().collect();
        }
        let warn =
            |why: anyhow::Error| log_warn!(log, "ignored a malformed endpoint", "error" => why);
        Ok(parsed.into_iter().filter_map(|address| address.map_err(warn).ok()).collect())
    }

    /// Returns an `etch_client` configuration with the proxy's endpoints, limits and TLS settings.
    /// `Proxy::steer` keeps the client's endpoints current.
    pub(super) fn client(&self) -> ClientConfig {
        let up = &self.upstream_config;
        let mut config = ClientConfig::new(self.endpoints.clone())
            .max_call_send_msg_size(up.max_send)
            .max_call_recv_msg_size(up.max_recv)
            .permit_without_stream(up.permit_without_stream);
        if let Some(tls) = &up.dialer.tls {
            config = config.tls(tls.clone());
        }
        config
    }
}

fn user(matches: &Matches) -> Result<Option<(String, String)>, Failure> {
    match (matches.text("user"), matches.text("password-file")) {
        ("", "") => Ok(None),
        ("", _) | (_, "") => Err(refused("--user and --password-file must be given together")),
        (name, file) => etch_tls::text_file::read_password(file)
            .map(|_| Some((name.to_owned(), file.to_owned())))
            .map_err(refused),
    }
}

fn check_resolver(matches: &Matches) -> Result<(), Failure> {
    let prefix = matches.text("resolver-prefix");
    let ttl = matches.number("resolver-ttl");
    if !prefix.is_empty() && ttl < 1 {
        return Err(refused(format!("invalid resolver-ttl {ttl}")));
    }
    if prefix.is_empty() && ttl > 0 {
        return Err(refused("invalid resolver-prefix \"\""));
    }
    if !prefix.is_empty() && matches.text("advertise-client-url").is_empty() {
        return Err(refused("invalid advertise-client-url \"\""));
    }
    Ok(())
}

fn listen_tls(matches: &Matches) -> Result<Option<Options>, Failure> {
    if matches.is_on("auto-tls") && matches.unsigned("self-signed-cert-validity") == 0 {
        return Err(refused("selfSignedCertValidity is invalid,it should be greater than 0"));
    }
    let version = |flag: &str| {
        let wrong = |why| refused(format!("{flag} is invalid: {why}"));
        Version::parse(matches.text(flag)).map_err(wrong)
    };
    let min = version("tls-min-version")?;
    let max = version("tls-max-version")?;
    if let (Some(low), Some(high)) = (min, max)
        && low > high
    {
        let low = matches.text("tls-min-version");
        let high = matches.text("tls-max-version");
        return Err(refused(format!("min version ({low}) is greater than max version ({high})")));
    }
    let suites = matches.list("listen-cipher-suites").to_vec();
    if min == Some(Version::Tls13) && !suites.is_empty() {
        return Err(refused("cipher suites cannot be configured when only TLS1.3 is enabled"));
    }
    let options = Options {
        cert_file: matches.text("cert-file").to_owned(),
        key_file: matches.text("key-file").to_owned(),
        trusted_ca_file: matches.text("trusted-ca-file").to_owned(),
        crl_file: matches.text("client-crl-file").to_owned(),
        cipher_suites: suites,
        min_version: min.unwrap_or_default(),
        max_version: max,
        ..Options::default()
    };
    let given = !options.is_empty() || !options.trusted_ca_file.is_empty();
    Ok((given || matches.is_on("auto-tls")).then_some(options))
}

fn metrics_port(url: &str) -> Result<Option<MetricsPort>, Failure> {
    if url.is_empty() {
        return Ok(None);
    }
    let wrong = || refused(format!("cannot parse {}", etch_gotext::quote(url)));
    let url = Url::unchecked(url);
    let unix = url.is_unix();
    let tls = url.is_tls();
    // As in etcd, the host part of a `unix://` URL is the socket's file name. The URL's path is
    // used only if the host part is empty.
    let address = if unix && url.host.is_empty() { url.path } else { url.host };
    let is_known_scheme = unix || tls || url.scheme == "http";
    if address.is_empty() || !is_known_scheme {
        return Err(wrong());
    }
    Ok(Some(MetricsPort { address, unix, tls }))
}

fn upstream_config(matches: &Matches, log: &Logger) -> Result<UpstreamConfig, Failure> {
    let span = |flag| Duration::from_nanos(u64::try_from(matches.duration_ns(flag)).unwrap_or(0));
    let size = |flag, default| match usize::try_from(matches.number(flag)) {
        Ok(0) | Err(_) => default,
        Ok(size) => size,
    };
    let time = span("dial-keepalive-time");
    // grpc-go raises the keepalive interval to at least 10 s.
    let time = if time.is_zero() { time } else { time.max(Duration::from_secs(10)) };
    let limit = span("dial-keepalive-timeout");
    let limit = if limit.is_zero() { Duration::from_secs(20) } else { limit };
    let max_send = size("max-send-bytes", 2 << 20);
    let max_recv = size("max-recv-bytes", MESSAGE_BYTES_MAX);
    if max_send > max_recv {
        return Err(refused(format!(
            "gRPC message recv limit ({max_recv} bytes) must be greater than send limit ({max_send} bytes)"
        )));
    }
    Ok(UpstreamConfig {
        dialer: dialer(matches, log)?,
        extra_connections: EXTRA_CONNECTIONS,
        defragmenting: Arc::default(),
        max_send,
        max_recv,
        keepalive: (!time.is_zero()).then_some((time, limit)),
        ping_doublings: AtomicU32::new(0),
        permit_without_stream: matches.is_on("permit-without-stream"),
        sync_every: Some(span("endpoints-auto-sync-interval")).filter(|every| !every.is_zero()),
    })
}

fn dialer(matches: &Matches, log: &Logger) -> Result<Dialer, Failure> {
    let ca = matches.text("cacert");
    let cert = matches.text("cert");
    let key = matches.text("key");
    let skip = matches.is_on("insecure-skip-tls-verify");
    let has_tls_files = !ca.is_empty() || !cert.is_empty() || !key.is_empty();
    if !has_tls_files && !skip {
        return Ok(Dialer::default());
    }
    if cert.is_empty() != key.is_empty() {
        return Err(refused(format!(
            "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
        )));
    }
    let mut tls = Tls::new();
    if !ca.is_empty() {
        tls = tls.ca_file(ca);
    }
    if !cert.is_empty() {
        tls = tls.identity_files(cert, key);
    }
    if skip {
        log_warn!(
            log,
            "--insecure-skip-tls-verify was given, this grpc proxy process skips authentication of etcd server TLS certificates. This option should be enabled only for testing purposes."
        );
        tls = tls.dangerously_skip_verify();
    }
    let identity = (!cert.is_empty()).then(|| (cert.to_owned(), key.to_owned()));
    let dialer = Dialer::with_tls(tls, identity, ca, log).map_err(refused)?;
    log_info!(log, "gRPC proxy client TLS", "tls-info" => format!("cert = {cert}, key = {key}, trusted-ca = {ca}"));
    Ok(dialer)
}

async fn endpoints(matches: &Matches, log: &Logger) -> Result<Vec<String>, Failure> {
    let discovery = Discovery {
        domain: matches.text("discovery-srv"),
        name: matches.text("discovery-srv-name"),
        insecure: matches.is_on("insecure-discovery"),
        ca_file: matches.text("cacert"),
    };
    let found = discover(&discovery, log).await.map_err(refused)?;
    if !found.is_empty() {
        return Ok(found.iter().map(crate::discover::Target::url).collect());
    }
    let named = matches.list("endpoints").iter().map(|endpoint| endpoint.trim().to_owned());
    let named: Vec<String> = named.filter(|endpoint| !endpoint.is_empty()).collect();
    if named.is_empty() {
        return Err(refused("etcdclient: no available endpoints"));
    }
    Ok(named)
}

/// The limits of a client's connection.
fn limits(matches: &Matches, max_send: usize) -> Limits {
    let span = |flag| match u64::try_from(matches.duration_ns(flag)) {
        Ok(0) | Err(_) => None,
        Ok(nanos) => Some(Duration::from_nanos(nanos)),
    };
    let defaults = Limits::for_messages(DEFAULT_MESSAGE_BYTES.max(max_send));
    let streams = u32::try_from(matches.unsigned("max-concurrent-streams")).unwrap_or(u32::MAX);
    Limits {
        max_concurrent_streams: match streams {
            0 => defaults.max_concurrent_streams,
            streams => streams.min(defaults.max_concurrent_streams),
        },
        max_send_message: MESSAGE_BYTES_MAX,
        keepalive_min_time: span("grpc-keepalive-min-time").unwrap_or(PING_INTERVAL_MIN),
        keepalive_interval: span("grpc-keepalive-interval").or(defaults.keepalive_interval),
        keepalive_timeout: span("grpc-keepalive-timeout").unwrap_or(defaults.keepalive_timeout),
        ..defaults
    }
}
