//! `gateway`: a TCP proxy for the endpoints of a cluster. It does not look at the traffic, TLS and gRPC
//! included.
//!
//! The gateway runs through these phases: `configure -> resolve -> bind -> serve -> stop`.

mod cut_off;
mod flow;
mod pipes;
mod relay;
mod remotes;
mod serving;
mod worker;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use etch_cli::{Failure, Matches};
use etch_os::logging::{self, Logger};
use etch_os::{log_info, log_warn, notify};
use etch_rpc::stop::{Clients, StopLimits};
use tokio::net::TcpListener;
use tokio::runtime::Builder;

use crate::discover::{Discovery, Target, discover};
use crate::sockets::{self, ConnectionLimit};
use crate::stop::{self, Signals};
use cut_off::Routes;
use remotes::{RemoteId, Remotes};
use serving::Serving;
use worker::{Shared, Worker};

/// The interval between attempts to reach a failed endpoint if `--retry-delay` is 0.
const DEFAULT_RETRY_DELAY: Duration = Duration::from_secs(300);
/// The time between two log lines about an endpoint that stays down, unless `--retry-delay` is given.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a failed accept, such as for a lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The number of file descriptors reserved for the listener, the log, name lookups and probes of
/// endpoints.
const OWN_FILES: usize = 32;
/// The number of file descriptors reserved for the async runtime of each worker thread.
const FILES_PER_THREAD: usize = 4;

/// Runs the command `gateway start`.
pub(crate) fn start(matches: &Matches) -> Result<(), Failure> {
    let log = Logger::bootstrap();
    log_info!(log, "Running: ", "args" => crate::commands::shown_args());
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| Failure::new(1, error.to_string()))?;
    runtime.block_on(run(matches, log))
}

async fn run(matches: &Matches, log: Logger) -> Result<(), Failure> {
    let retry = match u64::try_from(matches.duration_ns("retry-delay")) {
        Ok(0) => DEFAULT_RETRY_DELAY,
        Ok(nanos) => Duration::from_nanos(nanos),
        Err(_) => return Err(refuse("retry-delay must not be negative")),
    };
    let log_interval = if matches.is_given("retry-delay") { retry } else { FAILURE_LOG_INTERVAL };
    let clients = Clients::new(StopLimits::gateway(stop::drain_timeout(matches).map_err(refuse)?));
    let targets = targets(matches, &log).await?;
    let address = matches.text("listen-addr");
    check_listen(address, &targets)?;
    if targets.is_empty() {
        return Err(refuse("no endpoints found"));
    }
    let listening = |why: anyhow::Error| {
        logging::print_error(why);
        Failure::silent(1)
    };
    let listener = sockets::listen(address).map_err(listening)?;
    let listener = TcpListener::from_std(listener).map_err(|error| listening(error.into()))?;
    let files = sockets::open_many_files();
    log_info!(log, "notifying init daemon");
    notify::ready();
    log_info!(log, "successfully notified init daemon");
    let remotes = Remotes::new(&targets, fastrand::Rng::new());
    log_info!(log, "ready to proxy client requests", "endpoints" => remotes.addresses());
    let serving = Serving::new(&remotes);
    let routes = Routes::default();
    let shared = Arc::new(Shared { serving, remotes, routes, retry, log_interval, clients, log });
    let threads = etch_os::threads::network(matches.unsigned("threads"));
    serve(listener, files, threads, shared).await.map_err(|error| listening(error.into()))
}

/// Returns the endpoints that DNS discovery finds or, if it finds none, the endpoints in
/// `--endpoints`.
async fn targets(matches: &Matches, log: &Logger) -> Result<Vec<Target>, Failure> {
    let discovery = Discovery {
        domain: matches.text("discovery-srv"),
        name: matches.text("discovery-srv-name"),
        insecure: matches.is_on("insecure-discovery"),
        ca_file: matches.text("trusted-ca-file"),
    };
    let found = discover(&discovery, log).await.map_err(|why| {
        logging::print_error(why);
        Failure::silent(1)
    })?;
    if !found.is_empty() {
        return Ok(found);
    }
    let parse = |endpoint: &String| {
        let host = etch_net::Url::unchecked(endpoint.trim()).host;
        let plain = if host.is_empty() { endpoint } else { &host };
        let wrong = || {
            refuse(format!(
                "error parsing endpoint {}",
                etch_gotext::quote(etch_net::urls::without_password(plain))
            ))
        };
        etch_net::split_host_port(plain)
            .map(|(host, port)| Target::plain(host, port))
            .ok_or_else(wrong)
    };
    matches.list("endpoints").iter().map(parse).collect()
}

/// Validates the listen address. Fails if an endpoint resolves to that address, because the gateway
/// would then forward connections to itself in a loop.
fn check_listen(address: &str, targets: &[Target]) -> Result<(), Failure> {
    let (host, port) = etch_net::split_host_port(address)
        .ok_or_else(|| refuse(format!("failed to validate listen address: {address}")))?;
    let resolve = |host: &str| -> Option<Vec<IpAddr>> {
        Some(etch_net::resolve_blocking(host, 0).ok()?.iter().map(SocketAddr::ip).collect())
    };
    let listening =
        resolve(host).ok_or_else(|| refuse(format!("failed to resolve listen host: {host}")))?;
    let found: Vec<_> = targets.iter().map(|target| resolve(&target.host)).collect();
    // The name of a member that is down may not resolve. Each connection looks it up again.
    if let Some(first) = targets.first().filter(|_| found.iter().all(Option::is_none)) {
        return Err(refuse(format!("failed to resolve endpoint host: {}", first.host)));
    }
    for (target, found) in targets.iter().zip(found) {
        let found = found.unwrap_or_default();
        let itself = |ip: &IpAddr| {
            listening.contains(ip)
                || (listening.iter().any(IpAddr::is_unspecified) && sockets::is_our_own(*ip))
        };
        if target.port == port
            && let Some(ip) = found.iter().find(|ip| itself(ip))
        {
            let Target { host, port, .. } = target;
            return Err(refuse(format!(
                "SRV or endpoint ({host}:{port}->{ip}:{port}) should not resolve to the gateway listen addr ({address})"
            )));
        }
    }
    Ok(())
}

/// Relays connections until a signal arrives. `files` is the limit of open files.
async fn serve(
    listener: TcpListener,
    files: usize,
    threads: usize,
    shared: Arc<Shared>,
) -> std::io::Result<()> {
    // A proxied connection takes two file descriptors, and so does a pipe. Pipes get a sixteenth of
    // the unreserved descriptors.
    let pairs = files.saturating_sub(OWN_FILES + threads * FILES_PER_THREAD) / 2;
    let pipes = pairs / 16 / threads;
    let limit = ConnectionLimit::new(pairs - pipes * threads);
    let workers: Vec<Worker> = (0..threads)
        .map(|number| Worker::start(number, pipes, Arc::clone(&shared)))
        .collect::<Result<_, _>>()?;
    let signals = Signals::new()?;
    let Shared { clients, log, .. } = &*shared;
    let accepting = async {
        tokio::select! {
            () = clients.ports_close() => {}
            () = accept(listener, limit, &workers, &shared) => {}
            () = monitor(&shared) => {}
            () = cut_off::monitor(&shared) => {}
        }
    };
    tokio::join!(accepting, stop::on_signal(signals, clients, log, async || {}));
    log_info!(shared.log, "all connections have ended");
    Ok(())
}

async fn accept(
    listener: TcpListener,
    mut limit: ConnectionLimit,
    workers: &[Worker],
    shared: &Shared,
) {
    let log = &shared.log;
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                let permit = limit.admit(log).await;
                if let Some(worker) = workers.iter().min_by_key(|worker| worker.connections()) {
                    worker.send(socket, permit, shared.clients.add()).await;
                }
            }
            Err(error) => {
                log_warn!(log, "accept failed", "error" => error.to_string());
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Retries inactive endpoints periodically.
async fn monitor(shared: &Arc<Shared>) {
    let mut since_log = Duration::ZERO;
    loop {
        tokio::time::sleep(shared.retry).await;
        since_log += shared.retry;
        let logs_failures = since_log >= shared.log_interval;
        if logs_failures {
            since_log = Duration::ZERO;
        }
        for remote_id in shared.remotes.inactive() {
            tokio::spawn(try_again(Arc::clone(shared), remote_id, logs_failures));
        }
    }
}

async fn try_again(shared: Arc<Shared>, remote_id: RemoteId, logs_failure: bool) {
    if let Err(error) = shared.activate(remote_id).await
        && logs_failure
    {
        let Shared { remotes, retry, log, .. } = &*shared;
        log_warn!(
            log,
            "failed to activate endpoint (stay inactive for another interval)",
            "address" => remotes.address(remote_id),
            "interval" => *retry,
            "error" => error.to_string(),
        );
    }
}

/// Prints a startup error on standard output, as etcd does. Returns a failure that makes the
/// process exit with status 1.
fn refuse(text: impl std::fmt::Display) -> Failure {
    logging::flush();
    println!("{text}");
    Failure::silent(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_not_its_own_endpoint() {
        let target = |host: &str| [Target::plain(host, 23790)];
        let refused = |address: &str, host: &str| check_listen(address, &target(host)).is_err();
        assert!(refused("127.0.0.1:23790", "localhost"));
        assert!(refused("0.0.0.0:23790", "127.0.0.1"));
        assert!(!refused("127.0.0.1:23791", "127.0.0.1"));
        assert!(!refused("127.0.0.1:23790", "192.0.2.1"));
        assert!(refused("nonsense", "192.0.2.1"));
    }
}
