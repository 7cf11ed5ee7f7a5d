//! Binds each listen address once, with the services of its URLs.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use etch_config::{Config, Tls, Url, urls};
use etch_gotext::os_error_text;
use etch_member::start::{StartError, StartFailure};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_tls::Acceptor;

use super::accept::Listener;
use super::port::{Port, PortKind};
use crate::process::tls::TlsFiles;

/// Binds every port before anything changes on disk, so that an address in use fails the start at once.
pub fn bind(
    config: &Config,
    secure: &TlsFiles,
    log: &Logger,
) -> Result<Vec<Arc<Listener>>, StartError> {
    let reuse_port = config.socket_reuse_port;
    let reuse_address = config.socket_reuse_address;
    if reuse_port || reuse_address {
        log_info!(log, "configuring socket options", "reuse-address" => reuse_address, "reuse-port" => reuse_port);
    }
    let mut ports = Vec::new();
    warn_of_plain("peer-url", &config.listen_peer_urls, &config.peer_tls, log);
    for url in &config.listen_peer_urls {
        if url.is_tls() && secure.peer.is_none() {
            return Err(format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented",
                url.host
            )
            .into());
        }
        add(&mut ports, url, PortKind::Peer, &secure.peer)?;
    }
    clients(config, secure, &mut ports, log)?;
    warn_of_plain("console-url", &config.listen_console_urls, &config.client_tls, log);
    for (what, urls, kind) in [
        ("metrics", &config.listen_metrics_urls, PortKind::Metrics),
        ("console", &config.listen_console_urls, PortKind::Console),
    ] {
        for url in urls {
            if url.is_tls() && secure.client.is_none() {
                return Err(format!(
                    "client TLS key/cert (--cert-file, --key-file) must be provided for {what} \
                     secure url"
                )
                .into());
            }
            add(&mut ports, url, kind, &secure.client)?;
        }
    }
    ports.into_iter().map(|binding| binding.listen(config, log).map(Arc::new)).collect()
}

fn clients(
    config: &Config,
    secure: &TlsFiles,
    ports: &mut Vec<Binding>,
    log: &Logger,
) -> anyhow::Result<()> {
    let split = !config.listen_client_http_urls.is_empty();
    let client = if split { PortKind::Grpc } else { PortKind::Everything };
    let lists =
        [(&config.listen_client_urls, client), (&config.listen_client_http_urls, PortKind::Pages)];
    for (urls, kind) in lists {
        warn_of_plain("client-url", urls, &config.client_tls, log);
        for url in urls.iter().filter(|url| url.is_tls()) {
            let Some(tls) = &secure.client else {
                bail!(
                    "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} \
                     with HTTPS scheme"
                );
            };
            if kind != PortKind::Grpc && config.tls_min_version != "TLS1.3" {
                etch_tls::check_http2(&tls.options().cipher_suites)?;
            }
        }
    }
    for (urls, kind) in lists {
        for url in urls {
            add(ports, url, kind, &secure.client)?;
        }
    }
    Ok(())
}

fn warn_of_plain(key: &str, urls: &[Url], tls: &Tls, log: &Logger) {
    let has_files = tls.auto || !tls.options.is_empty();
    for url in urls.iter().filter(|url| !url.is_tls()) {
        if has_files {
            log_warn!(
                log,
                "scheme is http or unix while key and cert files are present; ignoring key and cert files",
                key => url.to_string(),
            );
        }
        if tls.options.client_cert_auth {
            log_warn!(
                log,
                "scheme is http or unix while client cert auth is enabled; ignoring client cert auth for this URL",
                key => url.to_string(),
            );
        }
    }
}

/// An address to bind, and its settings.
struct Binding {
    url: Url,
    kind: PortKind,
    plain: bool,
    tls: Option<Arc<Acceptor>>,
}

/// Adds a URL. Two URLs that differ only in TLS share one socket, which accepts both plaintext and TLS.
fn add(
    ports: &mut Vec<Binding>,
    url: &Url,
    kind: PortKind,
    tls: &Option<Arc<Acceptor>>,
) -> anyhow::Result<()> {
    let same = |binding: &&mut Binding| {
        binding.url.is_unix() == url.is_unix()
            && binding.url.socket_path() == url.socket_path()
            && (binding.kind == kind || (binding.kind == PortKind::Grpc && kind == PortKind::Pages))
    };
    let tls = if url.is_tls() { tls.clone() } else { None };
    match ports.iter_mut().find(same) {
        Some(binding) if binding.kind != kind => Err(anyhow!(
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
        )),
        Some(binding) => {
            binding.plain |= tls.is_none();
            binding.tls = binding.tls.take().or(tls);
            Ok(())
        }
        None => {
            ports.push(Binding { url: url.clone(), kind, plain: tls.is_none(), tls });
            Ok(())
        }
    }
}

impl Binding {
    fn listen(self, config: &Config, log: &Logger) -> Result<Listener, StartError> {
        let Binding { url, kind, plain, tls } = self;
        let own_tls = if kind == PortKind::Peer { &config.peer_tls } else { &config.client_tls };
        let skip_san = own_tls.skip_client_san_verification;
        let port = Arc::new(Port { kind, plain, tls, skip_san });
        let listener = open(&url, config.socket_reuse_port, port).map_err(|error| {
            let path = url.socket_path();
            let at = if url.is_unix() { ["unix", &path] } else { ["tcp", &url.host] };
            let why = format!("listen {}: bind: {}", at.join(" "), os_error_text(&error));
            match error.kind() {
                io::ErrorKind::AddrInUse => {
                    StartError::AddressInUse(StartFailure::new(why, Some(error.into())))
                }
                io::ErrorKind::AddrNotAvailable => StartError::Other(format!(
                    "{why}; the address in --{} is not one of this machine's. Listen on 0.0.0.0 or on a \
                     local address, and give a public address only in the advertised URLs",
                    listen_flag(kind)
                )),
                _ => StartError::Other(why),
            }
        })?;
        let what = match kind {
            PortKind::Peer => "listening for peer traffic",
            PortKind::Everything | PortKind::Grpc => "listening for client traffic",
            PortKind::Pages => "listening for client HTTP traffic",
            PortKind::Metrics => "serving metrics and health",
            PortKind::Console => "serving the console",
        };
        log_info!(log, what, "address" => listener.address());
        Ok(listener)
    }
}

/// Returns the name of the flag that has the URLs of such a port.
fn listen_flag(kind: PortKind) -> &'static str {
    match kind {
        PortKind::Peer => "listen-peer-urls",
        PortKind::Everything | PortKind::Grpc => "listen-client-urls",
        PortKind::Pages => "listen-client-http-urls",
        PortKind::Metrics => "listen-metrics-urls",
        PortKind::Console => "listen-console-urls",
    }
}

fn open(url: &Url, shared: bool, port: Arc<Port>) -> io::Result<Listener> {
    if url.is_unix() {
        Listener::unix(Path::new(&url.socket_path()), port)
    } else {
        Listener::tcp(&url.host, shared, port)
    }
}

/// The URLs at which gRPC is served, with the ports that were bound.
pub fn grpc_urls(listeners: &[Arc<Listener>]) -> Vec<String> {
    listeners.iter().filter(|l| l.port.kind.has_grpc()).map(|l| l.url()).collect()
}

/// Returns `config` with a bound port in each advertised client URL that has port 0. Peer URLs stay
/// as they are, because the cluster stores them once, and the next start binds another port.
pub fn with_bound_ports(config: &Config, listeners: &[Arc<Listener>]) -> Config {
    let mut config = config.clone();
    for url in config.advertise_client_urls.iter_mut().filter(|url| !url.is_unix()) {
        let Some(host) = url.host.strip_suffix(":0") else { continue };
        let serves = |port: &Port| if url.is_tls() { port.tls.is_some() } else { port.plain };
        let fitting = listeners.iter().filter(|l| l.port.kind.has_grpc() && serves(&l.port));
        let bound = fitting.map(|l| Url::unchecked(&l.url())).filter(|bound| !bound.is_unix());
        let ports = bound.filter_map(|bound| Some((bound.port()?, bound.host)));
        // Prefer the listener on the advertised address.
        let best = ports.min_by_key(|(port, address)| *address != format!("{host}:{port}"));
        if let Some((port, _)) = best {
            url.host = format!("{host}:{port}");
        }
    }
    config
}

/// Logs that all ports are open. Clients may still have to wait for a quorum.
pub fn log_open(config: &Config, member: u64, log: &Logger) {
    log_info!(
        log,
        "now serving peer/client/metrics",
        "local-member-id" => format!("{member:x}"),
        "initial-advertise-peer-urls" => urls::strings(&config.initial_advertise_peer_urls),
        "listen-peer-urls" => urls::strings(&config.listen_peer_urls),
        "advertise-client-urls" => urls::strings(&config.advertise_client_urls),
        "listen-client-urls" => urls::strings(&config.listen_client_urls),
        "listen-metrics-urls" => urls::strings(&config.listen_metrics_urls),
    );
}

/// Logs for each client port whether it serves plaintext, TLS or both.
pub fn log_serving(listeners: &[ServedPort], log: &Logger) {
    for ServedPort { address, traffic, plain, tls } in listeners {
        if *plain {
            log_info!(
                log,
                "serving client traffic insecurely; this is strongly discouraged!",
                "traffic" => traffic,
                "address" => address,
            );
        }
        if *tls {
            log_info!(log, "serving client traffic securely", "traffic" => traffic, "address" => address);
        }
    }
}

/// A client port, for the log.
pub struct ServedPort {
    address: String,
    traffic: &'static str,
    plain: bool,
    tls: bool,
}

impl ServedPort {
    /// The client ports among these.
    pub fn of(listeners: &[Arc<Listener>]) -> Vec<ServedPort> {
        let others = [PortKind::Metrics, PortKind::Console, PortKind::Peer];
        let clients = listeners.iter().filter(|listener| !others.contains(&listener.port.kind));
        let served = clients.map(|listener| ServedPort {
            address: listener.address(),
            traffic: listener.port.kind.traffic(),
            plain: listener.port.plain,
            tls: listener.port.tls.is_some(),
        });
        served.collect()
    }
}
