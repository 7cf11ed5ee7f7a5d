//! `grpc-proxy`: a gRPC proxy that coalesces what many clients ask for, above all watches and lease renewals.
//!
//! The proxy runs through these phases: `configure -> resolve -> bind -> serve -> stop`. Threads
//! share the watches and the cache, and nothing else on the path of a call. Each call reaches the
//! cluster with its client's own token.
//!
//! Each thread serves its clients with its own connections to the members (`etch_rpc::client`), and
//! forwards messages as bytes. The watch engine and the cache are each behind a lock.

mod cache;
mod cluster;
mod config;
mod dial;
mod flags;
mod forward;
mod keepalive;
mod leasing;
mod listen;
mod metadata;
mod metrics;
pub(crate) mod namespace;
mod ordering;
mod pages;
mod relay;
mod threads;
mod upstream;
mod watch;

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use etch_api::Method;
use etch_cli::{Failure, Matches};
use etch_client::Client;
use etch_net::{Address, Target};
use etch_os::logging::{Logger, Refusals};
use etch_os::metrics::Grpc;
use etch_os::{log_error, log_info, log_warn, notify};
use etch_rpc::stop::{Clients, StopLimits};
use etch_rpc::{Limits, Status};
use etch_tls::{Acceptor, Event, HandshakeLimiter, self_signed};
use etch_transcode::json::Gateway;
use etch_transcode::{Common, Uploads};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch as channel};
use tokio::task::spawn_local;

use crate::sockets;
use crate::stop::{self, Signals};
use cache::Cache;
use cluster::Members;
use config::{Config, refused};
pub(crate) use flags::flags;
use keepalive::SharedStreams;
use leasing::Leasing;
use listen::{Listener, Port};
use namespace::Keys;
use ordering::Order;
use threads::{Counters, Thread};
use upstream::Upstream;
use watch::Hub;

/// The state that all threads share.
struct Shared {
    config: Config,
    /// The cluster's current endpoints. The list is never empty.
    endpoints: channel::Sender<Vec<Address>>,
    /// A random number, fixed at startup, that selects the endpoint whose metrics the proxy serves
    /// at `/metrics`.
    random_index: usize,
    pages: Semaphore,
    /// The TLS acceptor for client connections.
    tls: Option<Arc<Acceptor>>,
    hub: Arc<Hub>,
    cache: Cache,
    calls: Grpc,
    members: Members,
    keys: Keys,
    leasing: Option<Leasing>,
    /// Tracks the highest revision returned to clients, so that no read returns an older one.
    /// `None` unless `--experimental-serializable-ordering` is set.
    order: Option<Order>,
    json: Arc<Common>,
    threads: Vec<Thread>,
    log: Logger,
    clients: Arc<Clients>,
}

/// The proxy's per-thread state.
struct Proxy {
    shared: Arc<Shared>,
    upstream: Rc<Upstream>,
    renewals: SharedStreams,
    counters: Arc<Counters>,
    limits: Rc<Limits>,
    handshakes: Rc<HandshakeLimiter>,
    refusals: Refusals,
}

impl Shared {
    /// Returns the endpoint whose metrics `/metrics` relays. It is always the same endpoint, so
    /// that counters stay monotonic.
    fn shown_endpoint(&self) -> Address {
        let endpoints = self.endpoints.borrow();
        endpoints[self.random_index % endpoints.len()].clone()
    }
}

impl Proxy {
    /// Keeps the endpoints of `client`, an `etch_client` that the proxy itself uses, equal to the
    /// healthy endpoints, or to all endpoints if none is healthy. The client moves its watches and
    /// lease renewals off an endpoint that is removed.
    async fn steer(self: Rc<Self>, client: Client) {
        let mut healthy = Vec::new();
        loop {
            healthy = self.upstream.healthy_other_than(&healthy).await;
            let all = self.shared.endpoints.borrow().clone();
            let chosen = if healthy.is_empty() { &all } else { &healthy };
            let chosen: Vec<String> = chosen.iter().map(url).collect();
            if let Err(error) = client.select_endpoints(&chosen, all.len()) {
                log_warn!(self.shared.log, "failed to sync endpoints", "error" => error.to_string());
            }
        }
    }

    /// Logs a finished call, if that is enabled.
    fn log_call(&self, method: Method, status: &Status) {
        if self.shared.config.log_calls {
            log_info!(
                self.shared.log,
                "finished call",
                "grpc.method" => method.path(),
                "grpc.code" => status.code.name(),
                "grpc.error" => &*status.message,
            );
        }
    }
}

/// The URL of an endpoint.
fn url(address: &Address) -> String {
    let scheme = if matches!(address.target, Target::Unix(_)) { "unix" } else { "http" };
    format!("{scheme}{}://{}", if address.tls { "s" } else { "" }, address.target)
}

/// Converts an `etch_client` error to a gRPC status.
fn status(error: &etch_client::Error) -> Status {
    let text = match error {
        etch_client::Error::Refused(refusal) => refusal.message.clone(),
        other => other.to_string(),
    };
    Status::new(error.code(), text)
}

/// Runs the command `grpc-proxy start`.
pub(crate) fn start(matches: &Matches) -> Result<(), Failure> {
    let log = config::log(matches);
    log_info!(log, "Running: ", "args" => crate::commands::shown_args());
    threads::runtime().map_err(refused)?.block_on(async {
        let config = Config::new(matches, &log).await?;
        run(config, log).await
    })
}

async fn run(config: Config, log: Logger) -> Result<(), Failure> {
    let mut signals = Signals::new().map_err(refused)?;
    let addresses = config.addresses(&config.endpoints, &log).map_err(refused)?;
    let tls = listening_tls(&config, &log)?;
    let ports = bind(&config, tls.as_ref(), &log)?;
    let files = sockets::open_many_files();
    if config.ordering {
        log_info!(log, "waiting for linearized read from cluster to recover ordering");
    }
    let leasing = tokio::select! {
        leasing = Leasing::new(&config) => leasing.map_err(refused)?,
        // Connecting can take long if the cluster is down, so let a signal interrupt it.
        _ = signals.next() => return Ok(()),
    };
    // Limit the number of threads, so that their reserved file descriptors are at most a tenth of
    // the process's limit.
    let count = config.threads.min(files / listen::FILES_PER_THREAD / 10).max(1);
    let (threads, inboxes) = (0..count).map(|_| Thread::new()).unzip();
    let shared = Arc::new(Shared {
        endpoints: channel::Sender::new(addresses),
        random_index: fastrand::usize(..),
        pages: Semaphore::new(relay::PAGES_AT_ONCE),
        hub: Arc::default(),
        cache: Cache::default(),
        calls: Grpc::sparse(),
        members: Members::new(&config),
        keys: Keys::new(&config.namespace),
        json: json(&config.limits),
        order: config.ordering.then(Order::default),
        clients: Clients::new(StopLimits::proxy(config.drain_timeout)),
        config,
        tls,
        leasing,
        threads,
        log,
    });
    let proxy = threads::start(&shared, inboxes).await.map_err(refused)?;
    spawn_local(cluster::run(Rc::clone(&proxy)));
    spawn_local(cache::expire(Arc::clone(&shared)));
    if let Some(leasing) = &shared.leasing {
        spawn_local(Rc::clone(&proxy).steer(leasing.client.clone()));
    }
    for (port, listener) in ports {
        spawn_local(listen::accept(Arc::clone(&shared), port, listener, files));
    }
    tokio::select! {
        () = serve(&shared, signals) => Ok(()),
        // The watch task ends only if it panics. Exit, because watches would get no more events.
        _ = spawn_local(watch::run(proxy)) => Err(refused("the watches have failed")),
    }
}

/// Waits for a signal, and then for the connections to end.
async fn serve(shared: &Shared, signals: Signals) {
    let Shared { config, log, .. } = shared;
    log_info!(log, "started gRPC proxy", "address" => config.listen);
    log_info!(log, "notifying init daemon");
    notify::ready();
    log_info!(log, "successfully notified init daemon");
    stop::on_signal(signals, &shared.clients, log, async || shared.hub.prepare_stop().await).await;
    log_info!(log, "stop listening gRPC proxy client requests", "address" => config.listen);
}

/// The JSON gateway's state that all connections share.
fn json(limits: &Limits) -> Arc<Common> {
    Arc::new(Common {
        gateway: Gateway::new(),
        version: etch_api::ETCD_VERSION,
        max_message: limits.max_recv_message,
        uploads: Uploads::default(),
    })
}

/// Creates the TLS acceptor for clients, and generates a self-signed certificate for `--auto-tls`.
fn listening_tls(config: &Config, log: &Logger) -> Result<Option<Arc<Acceptor>>, Failure> {
    let Some(mut options) = config.listen_tls.clone() else { return Ok(None) };
    if options.is_empty() && options.trusted_ca_file.is_empty() {
        let dir = Path::new(&config.data_dir).join("fixtures").join("proxy");
        let hosts = [config.listen.clone()];
        let made = self_signed(&dir, &hosts, config.self_signed_years).map_err(refused)?;
        made.apply_to(&mut options);
        if let Some(end) = made.made_until {
            log_warn!(log, "automatically generate certificates", "certificate-validity-bound-not-after" => end);
        }
    }
    log_info!(log, "gRPC proxy server TLS", "tls-info" => format!(
        "cert = {}, key = {}, trusted-ca = {}, crl-file = {}",
        options.cert_file, options.key_file, options.trusted_ca_file, options.crl_file
    ));
    let told = log.clone();
    let tell = Box::new(move |event: Event| match event {
        Event::Reloaded(files) => {
            log_info!(told, "reloaded TLS files; new connections use them", "files" => files);
        }
        Event::Kept(why) => {
            log_warn!(told, "failed to reload TLS files; those of before are kept", "error" => why);
        }
        Event::LostTrust(why) => {
            log_error!(told, "new connections with certificates of the previous CA are refused", "error" => why);
        }
        Event::Warning(what) => log_warn!(told, "TLS", "warning" => what),
    });
    Ok(Some(Arc::new(Acceptor::new(options, tell).map_err(refused)?)))
}

/// Binds the client port, and the metrics port if one is configured.
fn bind(
    config: &Config,
    tls: Option<&Arc<Acceptor>>,
    log: &Logger,
) -> Result<Vec<(Port, Listener)>, Failure> {
    let listen = |address: &str| {
        let listener = sockets::listen(address).map_err(refused)?;
        TcpListener::from_std(listener).map_err(refused)
    };
    let listener = match dial::unix_socket(&config.listen) {
        Some((_, true)) if tls.is_none() => {
            return Err(refused("--listen-addr with unixs needs --cert-file and --key-file"));
        }
        Some((path, _)) => Listener::unix(&path).map_err(refused)?,
        None => Listener::Tcp(listen(&config.listen)?),
    };
    let mut ports = vec![(Port { tls: tls.cloned(), pages_only: false }, listener)];
    log_info!(log, "listening for gRPC proxy client requests", "address" => config.listen);
    if let Some(metrics) = &config.metrics {
        if metrics.tls && tls.is_none() {
            return Err(refused(format!(
                "cannot listen on TLS for {}: KeyFile and CertFile are not presented",
                metrics.address
            )));
        }
        let tls = tls.filter(|_| metrics.tls).cloned();
        let listener = if metrics.unix {
            Listener::unix(&metrics.address).map_err(refused)?
        } else {
            Listener::Tcp(listen(&metrics.address)?)
        };
        ports.push((Port { tls, pages_only: true }, listener));
        log_info!(log, "gRPC proxy listening for metrics", "address" => metrics.address);
    }
    Ok(ports)
}
