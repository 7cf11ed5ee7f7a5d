//! Compares two lists of URLs, first as strings and then by the addresses to which their host names
//! resolve. Failed lookups are retried, because a new name may take some time to appear in DNS.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{anyhow, bail};
use tokio::time::{Instant, sleep};

use crate::{InitialCluster, Url, urls};

/// The time within which all host names of one URL comparison must resolve.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before a failed DNS lookup is retried.
pub const LOOKUP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The host name lookup that a [`UrlResolver`] uses.
pub trait Lookup {
    /// Resolves the host and port of `url` to a single socket address.
    fn address(
        &self,
        url: &Url,
        host: &str,
        port: u16,
    ) -> impl Future<Output = anyhow::Result<SocketAddr>>;
}

struct System;

impl Lookup for System {
    async fn address(&self, _: &Url, host: &str, port: u16) -> anyhow::Result<SocketAddr> {
        lowest_address(host, port).await
    }
}

/// The host's lowest address, which stays the same when DNS rotates its answers.
pub async fn lowest_address(host: &str, port: u16) -> anyhow::Result<SocketAddr> {
    let found = crate::resolve(host, port).await?;
    found.into_iter().min().ok_or_else(|| anyhow!("lookup {host}: no such host"))
}

/// Runs [`UrlResolver::check_advertised`] with the system's resolver, and blocks until it ends.
/// Must not be called from within an async runtime.
pub fn check_advertised_blocking(
    initial: &InitialCluster,
    name: &str,
    advertised: &[Url],
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|why| anyhow!("cannot start a runtime: {why}"))?;
    runtime.block_on(UrlResolver::new(System).check_advertised(initial, name, advertised))
}

/// A URL's scheme, `host:port` and path, for comparison. IP addresses are in canonical form. A host
/// name is either unchanged or replaced by its resolved address.
type Normalized = (String, String, String);

fn normal(url: &Url) -> Normalized {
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

fn sorted(mut addresses: Vec<Normalized>) -> Vec<Normalized> {
    addresses.sort();
    addresses
}

/// Whether two lists have the same URLs in any order, without resolving host names.
pub fn same_texts(a: &[Url], b: &[Url]) -> bool {
    let normal = |urls: &[Url]| sorted(urls.iter().map(normal).collect());
    a.len() == b.len() && normal(a) == normal(b)
}

/// Resolves host names in order to compare URLs, and retries failed lookups until a deadline.
pub struct UrlResolver<L> {
    lookup: L,
    until: Instant,
}

impl<L: Lookup> UrlResolver<L> {
    /// Creates a resolver that retries failed lookups for 30 s from now.
    pub fn new(lookup: L) -> Self {
        Self { lookup, until: Instant::now() + RESOLVE_TIMEOUT }
    }

    /// The URLs with their host names resolved, sorted. The error names a URL that does not resolve.
    pub async fn addresses(&self, urls: &[Url]) -> anyhow::Result<Vec<Normalized>> {
        let mut out = Vec::with_capacity(urls.len());
        for url in urls {
            out.push(self.address(url).await?);
        }
        Ok(sorted(out))
    }

    async fn address(&self, url: &Url) -> anyhow::Result<Normalized> {
        let mut address = normal(url);
        let Some((host, port)) = url.split_host().filter(|_| !url.is_unix()) else {
            return Ok(address);
        };
        if host == "localhost" || parse_ip(host).is_some() {
            return Ok(address);
        }
        let unresolved =
            |why: anyhow::Error| anyhow!("failed to resolve {:?} ({why})", url.to_string());
        let port = port.parse::<u16>().map_err(|why| unresolved(why.into()))?;
        address.1 = self.lookup.address(url, host, port).await.map_err(unresolved)?.to_string();
        Ok(address)
    }

    /// Checks that the advertised peer URLs match the entry for `name` in the initial cluster,
    /// since the other members dial the URLs of that entry.
    pub async fn check_advertised(
        &self,
        initial: &InitialCluster,
        name: &str,
        advertised: &[Url],
    ) -> anyhow::Result<()> {
        let listed = initial.urls_of(name)?;
        let Err(why) = self.same(advertised, listed).await else { return Ok(()) };
        let texts = urls::join(advertised);
        let of_ours = InitialCluster::of(name, advertised);
        let missing: Vec<String> = listed
            .iter()
            .filter(|url| !advertised.contains(url))
            .map(|url| format!("{name}={url}"))
            .collect();
        if !missing.is_empty() {
            let missing = missing.join(",");
            bail!(
                "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={texts} ({why})"
            );
        }
        let extra: Vec<_> =
            advertised.iter().filter(|url| !listed.contains(url)).cloned().collect();
        if !extra.is_empty() {
            let extra = urls::join(&extra);
            bail!(
                "--initial-advertise-peer-urls has {extra} but missing from --initial-cluster={initial}"
            );
        }
        Err(anyhow!("failed to resolve {texts} to match --initial-cluster={of_ours} ({why})"))
    }

    /// Sleeps for `LOOKUP_RETRY_INTERVAL` before a failed DNS lookup is retried. Returns false if the deadline for
    /// retries has passed.
    pub async fn wait(&self) -> bool {
        sleep(LOOKUP_RETRY_INTERVAL).await;
        Instant::now() < self.until
    }

    /// Checks that two lists of URLs refer to the same addresses, resolving host names if the URLs differ as text. The
    /// error says how the lists differ, or which name does not resolve.
    pub async fn same(&self, a: &[Url], b: &[Url]) -> anyhow::Result<()> {
        if a.len() != b.len() {
            bail!("len({}) != len({})", quoted(a), quoted(b));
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

fn differ(a: &[Normalized], b: &[Normalized]) -> anyhow::Result<()> {
    let text = |(scheme, host, path): &Normalized| format!("{scheme}://{host}{path}");
    match a.iter().zip(b).find(|(a, b)| a != b) {
        Some((a, b)) => Err(anyhow!("resolved urls: {:?} != {:?}", text(a), text(b))),
        None => Ok(()),
    }
}

/// A list as Go prints it with `%q`.
fn quoted(urls: &[Url]) -> String {
    etch_gotext::quote_list(&urls::strings(urls))
}
