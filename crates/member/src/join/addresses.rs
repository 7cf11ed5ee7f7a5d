//! The DNS lookups of a member that joins, with their log lines.

use std::net::SocketAddr;

use etch_net::{Lookup, Service, Url, UrlResolver};
use etch_os::logging::Logger;
use etch_os::{log_info, log_warn};

/// Resolves host names.
pub(super) trait NameResolver {
    /// The host's lowest address, which stays the same when DNS rotates its answers.
    async fn address(&self, host: &str, port: u16) -> anyhow::Result<SocketAddr>;

    /// The hosts that offer a service in a domain.
    async fn services(&self, service: &str, domain: &str) -> anyhow::Result<Vec<Service>>;
}

/// The system's hosts file and name servers.
pub(super) struct SystemResolver;

impl NameResolver for SystemResolver {
    async fn address(&self, host: &str, port: u16) -> anyhow::Result<SocketAddr> {
        etch_net::lowest_address(host, port).await
    }

    async fn services(&self, service: &str, domain: &str) -> anyhow::Result<Vec<Service>> {
        Ok(etch_net::Resolver::system().services(service, domain).await?)
    }
}

/// A resolver for one check, which logs each lookup.
pub(super) fn resolver<'a>(
    names: &'a impl NameResolver,
    log: &'a Logger,
) -> UrlResolver<impl Lookup> {
    UrlResolver::new(LoggingLookup { names, log })
}

struct LoggingLookup<'a, N> {
    names: &'a N,
    log: &'a Logger,
}

impl<N: NameResolver> Lookup for LoggingLookup<'_, N> {
    async fn address(&self, url: &Url, host: &str, port: u16) -> anyhow::Result<SocketAddr> {
        let found = self.names.address(host, port).await;
        match &found {
            Ok(found) => log_info!(
                self.log,
                "resolved URL Host",
                "url" => url.to_string(),
                "host" => url.host,
                "resolved-addr" => found.to_string(),
            ),
            Err(why) => log_warn!(
                self.log,
                "failed to resolve URL Host",
                "url" => url.to_string(),
                "host" => url.host,
                "retry-interval" => etch_net::LOOKUP_RETRY_INTERVAL,
                "error" => why,
            ),
        }
        found
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    use std::cell::Cell;
    use std::time::Duration;

    use anyhow::anyhow;
    use etch_net::{parse_ip, same_texts, urls};
    use tokio::time::Instant;

    /// A fake resolver. The `late` hosts resolve only from the third lookup on.
    #[derive(Default)]
    pub(in crate::join) struct Table {
        pub(in crate::join) hosts: Vec<(&'static str, [u8; 4])>,
        pub(in crate::join) late: Vec<(&'static str, [u8; 4])>,
        pub(in crate::join) records: Vec<(&'static str, &'static str, u16)>,
        pub(in crate::join) asked: Cell<u32>,
    }

    impl NameResolver for Table {
        async fn address(&self, host: &str, port: u16) -> anyhow::Result<SocketAddr> {
            self.asked.set(self.asked.get() + 1);
            let late = if self.asked.get() > 2 { &self.late[..] } else { &[] };
            let found = self.hosts.iter().chain(late).find(|(name, _)| *name == host);
            found
                .map(|(_, ip)| SocketAddr::from((*ip, port)))
                .or_else(|| Some(SocketAddr::new(parse_ip(host)?, port)))
                .ok_or_else(|| anyhow!("lookup {host}: no such host"))
        }

        async fn services(&self, service: &str, domain: &str) -> anyhow::Result<Vec<Service>> {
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
            if found.is_empty() { Err(anyhow!("lookup {name}: no such host")) } else { Ok(found) }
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
        let resolver = resolver(&names, &log);
        let same = async |a: &str, b: &str| {
            resolver.same(&list(a), &list(b)).await.map_err(|e| e.to_string())
        };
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
