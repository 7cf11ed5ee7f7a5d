//! Finds the first members by a discovery service: an etcd or etch in which each new member writes
//! its name and URLs, and then waits until the list is complete.

use std::time::Duration;

use anyhow::bail;
use etch_client::{Client, Error, KeyValue, Route, Tls};
use etch_config::Discovery;
use etch_net::InitialCluster;
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};
use tokio::time::{sleep, timeout};

const REGISTRY: &str = "/_etcd/registry";
/// The longest backoff, in seconds, is two to this power.
const MAX_BACKOFF_EXPONENT: u32 = 8;

/// Why discovery has failed.
enum Failure {
    /// A temporary failure, which is retried.
    Temporary(&'static str, String),
    /// A permanent failure.
    Permanent(String),
}

/// The registered members, in the order of their registration.
#[derive(Debug, Default, PartialEq, Eq)]
struct Registered {
    /// `(create revision, key, name=url,name=url)`.
    rows: Vec<(i64, String, String)>,
}

/// Registers the member `id` as `ours` and returns the whole cluster once it is complete. Retries for ever while the
/// service does not answer.
pub(super) async fn join(
    discovery: &Discovery,
    id: u64,
    ours: &InitialCluster,
    log: &Logger,
) -> anyhow::Result<InitialCluster> {
    let service = Service { discovery, id, log };
    let mut client = None;
    let mut tries = 0;
    loop {
        let found = async {
            if client.is_none() {
                client = Some(service.connect().await?);
            }
            let client = client.as_ref().expect("connected above");
            service.join(client, ours, &mut tries).await
        };
        match found.await {
            Ok(cluster) => {
                log_info!(log, "discovery joined cluster successfully", "cluster" => cluster.to_string());
                return Ok(cluster);
            }
            Err(Failure::Permanent(why)) => bail!(why),
            Err(Failure::Temporary(step, why)) => {
                tries = MAX_BACKOFF_EXPONENT.min(tries + 1);
                let pause = Duration::from_secs(1 << tries);
                log_warn!(
                    log,
                    "retry connecting to discovery service",
                    "reason" => step,
                    "backoff" => pause,
                    "error" => why,
                );
                sleep(pause).await;
            }
        }
    }
}

struct Service<'a> {
    discovery: &'a Discovery,
    id: u64,
    log: &'a Logger,
}

impl Service<'_> {
    async fn connect(&self) -> Result<Client, Failure> {
        let config = client_config(self.discovery, self.log);
        Client::connect_internal(config, Route::Environment).await.map_err(|error| match error {
            Error::Invalid(_) | Error::Refused(_) => Failure::Permanent(error.to_string()),
            other => Failure::Temporary("connect", other.to_string()),
        })
    }

    /// One attempt at all steps. They are idempotent, so a retry can repeat them.
    async fn join(
        &self,
        client: &Client,
        ours: &InitialCluster,
        tries: &mut u32,
    ) -> Result<InitialCluster, Failure> {
        let client = client.with_timeout(self.discovery.request_timeout);
        let size = self.size(&client).await?;
        let (registered, _) = self.registered(&client).await?;
        registered.check_not_full(&self.key(), size)?;
        self.register(&client, ours).await?;
        let (mut registered, revision) = self.registered(&client).await?;
        registered.check_not_full(&self.key(), size)?;
        *tries = 0;
        if registered.rows.len() < size {
            self.wait(&client, &mut registered, size, revision).await?;
        }
        registered.cluster(size)
    }

    /// The token's key prefix in the registry. Redundant slashes are ignored, as in etcd.
    fn token_prefix(&self) -> String {
        let parts = self.discovery.token.split('/').filter(|part| !part.is_empty());
        parts.fold(REGISTRY.to_owned(), |path, part| path + "/" + part)
    }

    fn members(&self) -> String {
        self.token_prefix() + "/members"
    }

    fn key(&self) -> String {
        format!("{}/{:x}", self.members(), self.id)
    }

    async fn size(&self, client: &Client) -> Result<usize, Failure> {
        let key = self.token_prefix() + "/_config/size";
        let answer = client.get(key.as_str()).await;
        let answer = answer.map_err(|why| {
            log_warn!(
                self.log,
                "failed to get cluster size from discovery service",
                "clusterSizeKey" => key,
                "error" => why.to_string(),
            );
            Failure::Temporary("cluster status check", why.to_string())
        })?;
        let value = answer.kvs.first().ok_or_else(|| {
            Failure::Permanent(format!(
                "discovery: size key not found: nothing is stored under {key}"
            ))
        })?;
        let text = String::from_utf8_lossy(&value.value);
        text.parse().ok().filter(|size| *size > 0).ok_or_else(|| {
            Failure::Permanent(format!("discovery: size key is bad: {key} is {text:?}"))
        })
    }

    async fn registered(&self, client: &Client) -> Result<(Registered, i64), Failure> {
        let members = self.members();
        let answer = client.get(members.as_str()).prefix().await;
        let answer = answer.map_err(|why| {
            log_warn!(
                self.log,
                "failed to get cluster members from discovery service",
                "membersKeyPrefix" => members,
                "error" => why.to_string(),
            );
            Failure::Temporary("cluster status check", why.to_string())
        })?;
        let mut registered = Registered::default();
        for row in &answer.kvs {
            self.add(&mut registered, row);
        }
        Ok((registered, answer.header.map_or(0, |header| header.revision)))
    }

    fn add(&self, registered: &mut Registered, row: &KeyValue) {
        let key = String::from_utf8_lossy(&row.key).trim().to_owned();
        let member = String::from_utf8_lossy(&row.value).trim().to_owned();
        match registered.add(row.create_revision, key.clone(), member.clone()) {
            Ok(()) => log_info!(
                self.log,
                "found peer from discovery service",
                "memberKey" => key,
                "memberInfo" => member,
            ),
            Err(why) => log_warn!(self.log, why, "memberKey" => key, "memberInfo" => member),
        }
    }

    async fn register(&self, client: &Client, ours: &InitialCluster) -> Result<(), Failure> {
        let key = self.key();
        let member = ours.to_string();
        client.put(key.as_str(), member.as_str()).await.map_err(|why| {
            log_warn!(
                self.log,
                "failed to register members itself to the discovery service",
                "memberKey" => key,
                "error" => why.to_string(),
            );
            Failure::Temporary("register member itself", why.to_string())
        })?;
        log_info!(
            self.log,
            "register member itself successfully",
            "memberKey" => key,
            "memberInfo" => member,
        );
        Ok(())
    }

    /// Watches until `size` members have registered.
    async fn wait(
        &self,
        client: &Client,
        registered: &mut Registered,
        size: usize,
        revision: i64,
    ) -> Result<(), Failure> {
        let later = |why: String| Failure::Temporary("wait for peers", why);
        log_info!(
            self.log,
            "waiting for peers from discovery service",
            "clusterSize" => size,
            "found-peers" => registered.rows.len(),
        );
        let begin = client.watch(self.members()).prefix().rev(revision + 1).no_delete();
        let watch = timeout(self.discovery.request_timeout, begin.into_future()).await;
        let mut watch = watch
            .map_err(|_| later("the watch did not begin in time".to_owned()))?
            .map_err(|why| later(why.to_string()))?;
        while registered.rows.len() < size {
            let response = watch.next().await.ok_or_else(|| later("the watch ended".to_owned()))?;
            let response = response.map_err(|why| later(why.to_string()))?;
            for row in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                self.add(registered, row);
            }
        }
        log_info!(
            self.log,
            "found all needed peers from discovery service",
            "clusterSize" => size,
            "found-peers" => registered.rows.len(),
        );
        Ok(())
    }
}

impl Registered {
    fn add(&mut self, revision: i64, key: String, member: String) -> Result<(), &'static str> {
        if !member.contains('=') {
            return Err("invalid peer info returned from discovery service");
        }
        if self.rows.iter().any(|(_, known, _)| *known == key) {
            return Err("found duplicate peer from discovery service");
        }
        self.rows.push((revision, key, member));
        self.rows.sort();
        Ok(())
    }

    /// Fails if the cluster is full without `key`: only the first `size` registrations count.
    fn check_not_full(&self, key: &str, size: usize) -> Result<(), Failure> {
        let first = &self.rows[..size.min(self.rows.len())];
        if first.len() < size || first.iter().any(|(_, known, _)| known == key) {
            return Ok(());
        }
        let members: Vec<&str> = first.iter().map(|(_, _, member)| member.as_str()).collect();
        Err(Failure::Permanent(format!(
            "discovery: cluster is full: it has {size} members, {}",
            members.join(",")
        )))
    }

    fn cluster(&self, size: usize) -> Result<InitialCluster, Failure> {
        let members: Vec<&str> = self.rows.iter().take(size).map(|row| row.2.as_str()).collect();
        InitialCluster::parse(&members.join(","))
            .map_err(|why| Failure::Permanent(format!("discovery: invalid peer URL: {why}")))
    }
}

/// The client's configuration. Any TLS file turns TLS on, whatever `--discovery-insecure-transport` says.
fn client_config(discovery: &Discovery, log: &Logger) -> etch_client::Config {
    let mut config = etch_client::Config::new(discovery.endpoints.iter().map(|e| e.trim()))
        .dial_timeout(discovery.dial_timeout)
        // Servers disconnect clients that send keepalive pings more often.
        .dial_keep_alive_time(discovery.keepalive_time.max(Duration::from_secs(10)))
        .dial_keep_alive_timeout(discovery.keepalive_timeout);
    let (user, password) = match discovery.user.split_once(':') {
        Some((user, password)) if discovery.password.is_empty() => (user, password),
        _ => (discovery.user.as_str(), discovery.password.as_str()),
    };
    match (user.is_empty(), password.is_empty()) {
        (true, true) => {}
        (false, false) => config = config.user(user, password),
        _ => log_warn!(
            log,
            "--discovery-user and --discovery-password are needed both; the discovery service is asked \
             without a user"
        ),
    }
    let Discovery { cert, key, cacert, .. } = discovery;
    let files = !(cert.is_empty() && key.is_empty() && cacert.is_empty());
    if files || !discovery.insecure_transport || discovery.insecure_skip_tls_verify {
        let mut tls = Tls::new();
        if !cacert.is_empty() {
            tls = tls.ca_file(cacert);
        }
        if !(cert.is_empty() && key.is_empty()) {
            tls = tls.identity_files(cert, key);
        }
        if discovery.insecure_skip_tls_verify {
            tls = tls.dangerously_skip_verify();
        }
        config = config.tls(tls);
    }
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registered(rows: &[(i64, &str, &str)]) -> Registered {
        let mut registered = Registered::default();
        for (revision, key, member) in rows {
            // Some tests add invalid rows on purpose.
            let _ = registered.add(*revision, (*key).to_owned(), (*member).to_owned());
        }
        registered
    }

    #[test]
    fn the_first_registrations_form_the_cluster() {
        let rows =
            [(9, "k/c", "c=http://c:1"), (5, "k/a", "a=http://a:1"), (7, "k/b", "b=http://b:1")];
        let found = registered(&rows);
        let full = |key: &str, size| found.check_not_full(key, size).is_err();
        assert!(!full("k/a", 2) && !full("k/b", 2) && full("k/c", 2));
        assert!(!full("k/new", 4) && full("k/new", 3));
        let cluster = found.cluster(2).ok().expect("good URLs");
        assert_eq!(cluster.to_string(), "a=http://a:1,b=http://b:1");
    }

    #[test]
    fn invalid_and_duplicate_registrations_are_skipped() {
        let found = registered(&[(1, "k/x", "nothing"), (2, "k/a", "a=b"), (3, "k/a", "a=c")]);
        assert_eq!(found, registered(&[(2, "k/a", "a=b")]));
        assert!(found.cluster(1).is_err(), "no URL");
    }

    #[test]
    fn the_flags_say_how_the_service_is_reached() {
        let log = Logger::bootstrap();
        let flags = |change: fn(&mut Discovery)| {
            let mut discovery = Discovery::default();
            discovery.endpoints.insert("127.0.0.1:1".to_owned());
            change(&mut discovery);
            client_config(&discovery, &log)
        };
        assert!(flags(|_| {}).tls.is_none());
        assert!(flags(|d| d.insecure_transport = false).tls.is_some());
        assert!(flags(|d| d.cacert = "ca.pem".into()).tls.is_some());
        assert!(flags(|d| d.insecure_skip_tls_verify = true).tls.is_some_and(|t| t.skips_verify()));
        let both = flags(|d| d.user = "root:secret".into());
        assert_eq!((both.username.as_str(), both.password.as_str()), ("root", "secret"));
        assert_eq!(flags(|d| d.user = "root".into()).username, "");
    }
}
