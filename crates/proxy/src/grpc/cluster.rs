//! The member list that clients see: the registered proxies, so that a client which asks for
//! endpoints keeps using them. A proxy registers under a prefix with a lease that it renews.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::{Member, MemberListResponse};
use etch_client::naming::{Endpoint, Manager};
use etch_client::{Client, Error};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use etch_rpc::{CallInfo, Status};
use etch_tls::Reloader;
use etch_tls::text_file::read_password;
use futures_util::StreamExt as _;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::task::JoinSet;

use super::config::Config;
use super::dial::unix_socket;
use super::{Proxy, Shared};

/// The delay between attempts to register the proxy.
const BACKOFF: Duration = Duration::from_secs(1);
/// The timeout of `MemberList`.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The source of the member list for clients.
pub(super) struct Members {
    /// The proxy's advertised client address. If it is empty, clients get the cluster's real member
    /// list.
    advertised: String,
    /// Whether `--advertise-client-url` was given. If not, a client is told the address that it
    /// connected to.
    is_given: bool,
    scheme: &'static str,
    /// The host's name.
    host: String,
    /// The proxies that are registered under `--resolver-prefix`.
    registered: Mutex<Vec<Member>>,
}

impl Members {
    pub(super) fn new(config: &Config) -> Self {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let listening = match etch_net::split_host_port(&config.listen) {
            Some(("" | "0.0.0.0" | "::", port)) => etch_net::join_host_port(&host, port),
            _ => config.listen.clone(),
        };
        Self {
            advertised: config.advertised.clone().unwrap_or(listening),
            is_given: config.advertised.is_some(),
            scheme: if config.listen_tls.is_some() { "https" } else { "http" },
            host,
            registered: Mutex::default(),
        }
    }

    /// Builds the `MemberList` response for a client. The cluster's response, `answer`, supplies
    /// the header and proves that the client is authorized.
    pub(super) fn list(
        &self,
        call: &CallInfo,
        is_json: bool,
        answer: Bytes,
    ) -> Result<Bytes, Status> {
        if self.advertised.is_empty() {
            return Ok(answer);
        }
        let theirs = MemberListResponse::decode(answer)
            .map_err(|error| Status::internal(error.to_string()))?;
        let mut members = self.registered.lock().clone();
        if members.is_empty() {
            members.push(member(self.host.clone(), self.address(call)));
        }
        // gRPC clients accept `host:port`, which is what etcd's proxy returns. HTTP clients need a
        // URL.
        for url in members.iter_mut().flat_map(|member| &mut member.client_ur_ls) {
            if is_json && !url.contains("://") && unix_socket(url).is_none() {
                *url = format!("{}://{url}", self.scheme);
            }
        }
        Ok(MemberListResponse { header: theirs.header, members }.encode_to_vec().into())
    }

    fn address(&self, call: &CallInfo) -> String {
        let Some(local) = call.peer().local.filter(|_| !self.is_given) else {
            return self.advertised.clone();
        };
        // Go's client sends its first endpoint as the authority on all connections, so only HTTP's `Host` is used.
        let used = call.metadata_str("host").filter(|host| {
            host.parse::<http::uri::Authority>().is_ok_and(|host| host.port().is_some())
        });
        used.map_or_else(|| local.to_string(), str::to_owned)
    }
}

/// Runs the proxy's registration and the endpoint sync, if the flags enable them.
pub(super) async fn run(proxy: Rc<Proxy>) {
    let shared = &proxy.shared;
    let config = &shared.config;
    let log = &shared.log;
    if config.resolver_prefix.is_empty() && config.upstream_config.sync_every.is_none() {
        return;
    }
    let file = config.user.as_ref().map(|(_, file)| file.clone());
    let read = move || read_password(file.as_ref()?).ok();
    let password = match Reloader::start(None, None, read) {
        Ok(password) => password,
        Err(error) => {
            log_warn!(log, "failed to create a client", "error" => error.to_string());
            return;
        }
    };
    loop {
        let used = password.fresh().await;
        match start(&proxy, used.as_deref().unwrap_or_default()).await {
            // Keep the registration and sync tasks running until the password file changes. Then
            // restart them with the new password.
            Ok(_tasks) => {
                while password.fresh().await.is_none_or(|now| Some(now) == used) {
                    tokio::time::sleep(BACKOFF).await;
                }
            }
            Err(error) => {
                log_warn!(log, "failed to create a client", "error" => error.to_string());
                tokio::time::sleep(BACKOFF).await;
            }
        }
    }
}

async fn start(proxy: &Rc<Proxy>, password: &str) -> Result<JoinSet<()>, Error> {
    let shared = &proxy.shared;
    let config = &shared.config;
    let log = &shared.log;
    let mut tasks = JoinSet::new();
    // This client authenticates as the proxy's own user, and never forwards the calls of the
    // proxy's clients.
    let own = match &config.user {
        Some((name, _)) => config.client().user(name, password),
        None => config.client(),
    };
    let mut client = Client::connect(own).await?;
    tasks.spawn_local(Rc::clone(proxy).steer(client.clone()));
    if !config.namespace.is_empty() {
        client = client.namespaced(config.namespace.clone());
    }
    if !config.resolver_prefix.is_empty() {
        let prefix = config.resolver_prefix.clone();
        tasks.spawn_local(follow(
            Arc::clone(shared),
            Manager::new(&client, prefix.clone())?,
            log.clone(),
        ));
        let registration = Registration { prefix, ttl: config.resolver_ttl };
        tasks.spawn_local(register(Arc::clone(shared), client.clone(), registration, log.clone()));
    }
    if let Some(every) = config.upstream_config.sync_every {
        tasks.spawn_local(sync(Arc::clone(shared), client, every, log.clone()));
    }
    Ok(tasks)
}

/// Watches `--resolver-prefix`, and keeps `Members::registered` equal to the proxies that are
/// registered there.
async fn follow(proxy: Arc<Shared>, manager: Manager, log: Logger) {
    loop {
        let mut sets = manager.resolve();
        while let Some(set) = sets.next().await {
            match set {
                Ok(set) => {
                    *proxy.members.registered.lock() = set.into_values().map(shown).collect()
                }
                Err(error) => {
                    log_warn!(log, "failed to establish endpoint watch", "error" => error.to_string());
                }
            }
        }
        tokio::time::sleep(BACKOFF).await;
    }
}

/// Converts a registered proxy to a member list entry. etcd's proxy stores its metadata as a string
/// that contains JSON.
fn shown(endpoint: Endpoint) -> Member {
    let meta = match endpoint.metadata {
        serde_json::Value::String(text) => serde_json::from_str(&text).unwrap_or_default(),
        other => other,
    };
    member(meta["name"].as_str().unwrap_or_default().to_owned(), endpoint.addr)
}

/// Periodically replaces the endpoints with the members' client URLs.
async fn sync(proxy: Arc<Shared>, client: Client, every: Duration, log: Logger) {
    loop {
        tokio::time::sleep(every).await;
        let list = match tokio::time::timeout(SYNC_TIMEOUT, client.member_list()).await {
            Ok(Ok(list)) => list,
            Ok(Err(status)) => {
                log_warn!(log, "failed to sync endpoints", "error" => status.to_string());
                continue;
            }
            Err(_) => continue,
        };
        let started = list.members.into_iter().filter(|m| !m.name.is_empty() && !m.is_learner);
        let urls: Vec<String> = started.flat_map(|member| member.client_ur_ls).collect();
        match proxy.config.addresses(&urls, &log) {
            Ok(addresses) if !addresses.is_empty() => drop(proxy.endpoints.send_replace(addresses)),
            Ok(_) => {}
            Err(why) => log_warn!(log, "failed to sync endpoints", "error" => why),
        }
    }
}

fn member(name: String, address: String) -> Member {
    Member { name, client_ur_ls: vec![address], ..Member::default() }
}

/// The key prefix and the lease TTL with which this proxy registers its address in the cluster.
struct Registration {
    prefix: String,
    /// The lease's TTL in seconds.
    ttl: i64,
}

/// Registers this proxy's address under `--resolver-prefix`, and registers it again whenever the
/// lease is lost.
async fn register(proxy: Arc<Shared>, client: Client, registration: Registration, log: Logger) {
    loop {
        match register_once(&proxy, &client, &registration, &log).await {
            Ok(()) => {
                log_warn!(log, "session expired; possible network partition or server restart")
            }
            Err(error) => {
                log_warn!(log, "failed to create a session", "error" => error.to_string());
            }
        }
        tokio::time::sleep(BACKOFF).await;
        log_warn!(log, "creating a new session to rejoin");
    }
}

/// Writes this proxy's address under the resolver prefix with a new lease, and renews the lease.
/// Returns when the lease is lost.
async fn register_once(
    proxy: &Shared,
    client: &Client,
    registration: &Registration,
    log: &Logger,
) -> Result<(), Error> {
    let Members { advertised, host, .. } = &proxy.members;
    let lease = client.lease_grant(registration.ttl).await?.id;
    let mut kept = client.lease_keep_alive(lease).await?;
    let manager = Manager::new(client, registration.prefix.clone())?;
    let metadata = serde_json::Value::String(serde_json::json!({ "name": host }).to_string());
    let endpoint = Endpoint { addr: advertised.clone(), metadata };
    manager.add(format!("{}/{advertised}", registration.prefix), endpoint, lease).await?;
    log_info!(log, "registered session with lease", "addr" => advertised, "lease-ttl" => registration.ttl);
    // Ignore why the lease was lost: the caller registers the proxy again in any case.
    let _ = kept.lost().await;
    Ok(())
}
