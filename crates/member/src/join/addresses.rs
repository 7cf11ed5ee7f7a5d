//! Compares two lists of URLs: by their texts, or else by the addresses to which their host names resolve. DNS may need
//! some time until it knows a new name. Not here: which lists are compared.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etch_config::{Url, urls};
use etch_host::logging::Logger;
use etch_host::{log_info, log_warn};
use etch_net::Service;
use tokio::time::{Instant, sleep};

/// All names of one check have to resolve within this time.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves host names.
pub(super) trait Names {
    /// The host's lowest address, which stays the same when DNS rotates its answers.
    async fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String>;

    /// The hosts that offer a service in a domain.
    async fn services(&self, service: &str, domain: &str) -> Result<Vec<Service>, String>;
}

/// The system's hosts file and name servers.
pub(super) struct SystemNames;

impl Names for SystemNames {
    async fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String> {
        let found = etch_net::resolve(host, port).await.map_err(|error| error.to_string())?;
        found.into_iter().min().ok_or_else(|| format!("lookup {host}: no such host"))
    }

    async fn services(&self, service: &str, domain: &str) -> Result<Vec<Service>, String> {
        etch_net::Resolver::system()
            .services(service, domain)
            .await
            .map_err(|error| error.to_string())
    }
}

/// A URL in a form that can be compared: IP addresses are written in one way, host names are as given or resolved.
pub(super) type Address = (String, String, String);

fn normal(url: &Url) -> Address {
    let host = match url.split_host().and_then(|(host, port)| Some((parse_ip(host)?, port))) {
        Some((IpAddr::V6(ip), port)) => format!("[{ip}]:{port}"),
        Some((IpAddr::V4(ip), port)) => format!("{ip}:{port}"),
        None => url.host.clone(),
    };
    (url.scheme.clone(), host, url.path.clone())
}

/// Parses an IP address. An IPv4-mapped IPv6 address becomes IPv4.
fn parse_ip(host: &str) -> Option<IpAddr> {
    host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical())
}

fn sorted(mut addresses: Vec<Address>) -> Vec<Address> {
    addresses.sort();
    addresses
}

/// Whether both lists are equal without resolving any names.
pub(super) fn same_texts(a: &[Url], b: &[Url]) -> bool {
    let normal = |urls: &[Url]| sorted(urls.iter().map(normal).collect());
    a.len() == b.len() && normal(a) == normal(b)
}

/// Resolves the names of one check, with retries until a deadline.
pub(super) struct Resolver<'a, N> {
    names: &'a N,
    log: &'a Logger,
    until: Instant,
}

impl<'a, N: Names> Resolver<'a, N> {
    /// Starts the timeout.
    pub(super) fn new(names: &'a N, log: &'a Logger) -> Self {
        Self { names, log, until: Instant::now() + RESOLVE_TIMEOUT }
    }

    /// The URLs with their host names resolved, sorted. The error names a URL that does not resolve.
    pub(super) async fn addresses(&self, urls: &[Url]) -> Result<Vec<Address>, String> {
        let mut out = Vec::with_capacity(urls.len());
        for url in urls {
            out.push(self.address(url).await?);
        }
        Ok(sorted(out))
    }

    async fn address(&self, url: &Url) -> Result<Address, String> {
        let mut address = normal(url);
        let Some((host, port)) = url.split_host().filter(|_| !url.is_unix()) else {
            return Ok(address);
        };
        if host == "localhost" || parse_ip(host).is_some() {
            return Ok(address);
        }
        let unresolved = |why: String| format!("failed to resolve {:?} ({why})", url.to_string());
        let port = port.parse::<u16>().map_err(|why| unresolved(why.to_string()))?;
        match self.names.address(host, port).await {
            Ok(found) => {
                log_info!(
                    self.log,
                    "resolved URL Host",
                    "url" => url.to_string(),
                    "host" => url.host,
                    "resolved-addr" => found.to_string(),
                );
                address.1 = found.to_string();
                Ok(address)
            }
            Err(why) => {
                log_warn!(
                    self.log,
                    "failed to resolve URL Host",
                    "url" => url.to_string(),
                    "host" => url.host,
                    "retry-interval" => RETRY_INTERVAL,
                    "error" => why,
                );
                Err(unresolved(why))
            }
        }
    }

    /// Sleeps until the next attempt; false once the deadline has passed.
    pub(super) async fn wait(&self) -> bool {
        sleep(RETRY_INTERVAL).await;
        Instant::now() < self.until
    }

    /// Whether both lists name the same addresses; if not, the error says how they differ.
    pub(super) async fn same(&self, a: &[Url], b: &[Url]) -> Result<(), String> {
        if a.len() != b.len() {
            return Err(format!("len({}) != len({})", quoted(a), quoted(b)));
        }
        if same_texts(a, b) {
            return Ok(());
        }
        loop {
            let why = match (self.addresses(a).await, self.addresses(b).await) {
                (Ok(a), Ok(b)) => return differ(&a, &b),
                (Err(why), _) | (_, Err(why)) => why,
            };
            if !self.wait().await {
                return Err(why);
            }
        }
    }
}

fn differ(a: &[Address], b: &[Address]) -> Result<(), String> {
    let text = |(scheme, host, path): &Address| format!("{scheme}://{host}{path}");
    match a.iter().zip(b).find(|(a, b)| a != b) {
        Some((a, b)) => Err(format!("resolved urls: {:?} != {:?}", text(a), text(b))),
        None => Ok(()),
    }
}

/// A list as Go prints it with `%q`.
pub(super) fn quoted(urls: &[Url]) -> String {
    etch_gotext::quote_list(&urls::strings(urls))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    use std::cell::Cell;

    /// A fake resolver. The `late` hosts resolve only from the third lookup on.
    #[derive(Default)]
    pub(in crate::join) struct Table {
        pub(in crate::join) hosts: Vec<(&'static str, [u8; 4])>,
        pub(in crate::join) late: Vec<(&'static str, [u8; 4])>,
        pub(in crate::join) records: Vec<(&'static str, &'static str, u16)>,
        pub(in crate::join) asked: Cell<u32>,
    }

    impl Names for Table {
        async fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String> {
            self.asked.set(self.asked.get() + 1);
            let late = if self.asked.get() > 2 { &self.late[..] } else { &[] };
            let found = self.hosts.iter().chain(late).find(|(name, _)| *name == host);
            found
                .map(|(_, ip)| SocketAddr::from((*ip, port)))
                .or_else(|| Some(SocketAddr::new(parse_ip(host)?, port)))
                .ok_or_else(|| format!("lookup {host}: no such host"))
        }

        async fn services(&self, service: &str, domain: &str) -> Result<Vec<Service>, String> {
            let name = format!("_{service}._tcp.{domain}");
            let records = self.records.iter().filter(|(known, ..)| *known == name);
            let found: Vec<Service> = records
                .map(|(_, host, port)| Service {
                    host: (*host).to_owned(),
                    port: *port,
                    priority: 0,
                    weight: 0,
                })
                .collect();
            if found.is_empty() { Err(format!("lookup {name}: no such host")) } else { Ok(found) }
        }
    }

    pub(in crate::join) fn list(texts: &str) -> Vec<Url> {
        urls::parse_list(texts).expect(texts)
    }

    #[test]
    fn equal_urls_need_no_lookup() {
        for (a, b) in [
            ("http://a:1,http://b:2", "http://b:2,http://a:1"),
            ("http://[::1]:1", "http://[0:0:0:0:0:0:0:1]:1"),
            ("unix://a:1", "unix://a:1"),
        ] {
            assert!(same_texts(&list(a), &list(b)), "{a} {b}");
        }
        for (a, b) in [
            ("http://a:1", "https://a:1"),
            ("http://a:1", "http://a:2"),
            ("http://a:1", "http://a:1,http://b:1"),
        ] {
            assert!(!same_texts(&list(a), &list(b)), "{a} {b}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn names_are_resolved_where_texts_differ() {
        let log = Logger::bootstrap();
        let names = Table {
            hosts: vec![("a.test", [10, 0, 0, 1])],
            late: vec![("late.test", [10, 0, 0, 2])],
            ..Table::default()
        };
        let resolver = Resolver::new(&names, &log);
        let same = async |a: &str, b: &str| resolver.same(&list(a), &list(b)).await;
        assert_eq!(same("http://unknown.test:1", "http://unknown.test:1").await, Ok(()));
        assert_eq!(names.asked.get(), 0);
        assert_eq!(same("http://a.test:1", "http://10.0.0.1:1").await, Ok(()));
        assert_eq!(
            same("http://late.test:1", "http://10.0.0.2:1").await,
            Ok(()),
            "at the second try"
        );
        assert_eq!(
            same("http://a.test:1", "http://10.0.0.9:1").await,
            Err("resolved urls: \"http://10.0.0.1:1\" != \"http://10.0.0.9:1\"".to_owned())
        );
        assert_eq!(
            same("http://localhost:1", "http://127.0.0.1:1").await,
            Err("resolved urls: \"http://localhost:1\" != \"http://127.0.0.1:1\"".to_owned()),
            "localhost is not resolved"
        );
        assert_eq!(
            same("http://a:1", "http://a:1,http://b:1").await,
            Err("len([\"http://a:1\"]) != len([\"http://a:1\" \"http://b:1\"])".to_owned())
        );
        let began = Instant::now();
        assert_eq!(
            same("http://unknown.test:1", "http://10.0.0.1:1").await,
            Err("failed to resolve \"http://unknown.test:1\" (lookup unknown.test: no such host)"
                .to_owned())
        );
        assert!(began.elapsed() >= Duration::from_secs(25), "it is tried again for 30 s");
    }
}
