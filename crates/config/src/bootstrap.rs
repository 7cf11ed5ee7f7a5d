//! Values that depend on several flags: the automatic compaction, the advertised addresses, and the
//! initial cluster of a member for which only a name is given.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::anyhow;

use crate::Config;
use crate::urls::{self, Url};

/// The default of `--initial-cluster`.
pub(super) const DEFAULT_CLUSTER: &str = "default=http://localhost:2380";

const DEFAULT_PEER_URL: &str = "http://localhost:2380";
const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";

/// The policy of automatic compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Keep the history of this period.
    Periodic(Duration),
    /// Keep this number of revisions.
    Revision(i64),
}

impl Config {
    /// The space quota in bytes; negative is unlimited.
    pub fn quota(&self) -> i64 {
        const DEFAULT: i64 = 2 << 30;
        if self.quota_backend_bytes == 0 { DEFAULT } else { self.quota_backend_bytes }
    }

    /// The timeout of a request. As in etcd, it leaves time for an election.
    pub fn request_timeout_ms(&self) -> u64 {
        5000 + 2 * self.election_timeout
    }

    /// The policy that the `--auto-compaction-*` flags describe.
    pub fn auto_compaction(&self) -> anyhow::Result<AutoCompaction> {
        let text = match self.auto_compaction_retention.as_str() {
            "" => "0",
            text => text,
        };
        let number = text.parse::<i64>().ok().filter(|n| *n >= 0);
        let revisions = self.auto_compaction_mode == "revision";
        Ok(match number {
            Some(0) => AutoCompaction::Off,
            Some(n) if revisions => AutoCompaction::Revision(n),
            Some(hours) => AutoCompaction::Periodic(Duration::from_secs(
                hours.unsigned_abs().saturating_mul(3600),
            )),
            None => {
                let nanos = etch_gotext::parse_duration(text)
                    .map_err(|why| anyhow!("error parsing CompactionRetention: {why}"))?;
                match nanos {
                    ..=0 => AutoCompaction::Off,
                    // As in etcd, the duration's nanoseconds count as revisions. `validate` warns
                    // of this.
                    _ if revisions => AutoCompaction::Revision(nanos),
                    _ => AutoCompaction::Periodic(crate::table::non_negative(nanos)),
                }
            }
        })
    }

    /// The source address for connections to other members, with the feature gate `SetMemberLocalAddr`: the first
    /// advertised peer address that is not a loopback address.
    pub fn member_local_address(&self) -> Option<IpAddr> {
        if !self.feature_gates.enabled("SetMemberLocalAddr") {
            return None;
        }
        let hosts = self.initial_advertise_peer_urls.iter().filter_map(Url::split_host);
        let mut addresses = hosts.filter_map(|(host, _)| host.parse::<IpAddr>().ok());
        addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
    }

    /// Fills in defaults that depend on other flags. Advertises the machine's default host instead
    /// of `localhost` if the member listens on `0.0.0.0`, and puts the member's name into the
    /// default `--initial-cluster`. Returns the default host if it was used.
    pub(super) fn complete(&mut self) -> Option<String> {
        // With `--auto-join` or `--observer`, these values come from the member list.
        if self.mode().joins_by_itself() {
            return None;
        }
        let host = default_host();
        let mut used = None;
        let wildcard = |urls: &[Url]| {
            urls.first()
                .and_then(Url::split_host)
                .filter(|(host, _)| *host == "0.0.0.0")
                .map(|p| p.1.to_owned())
        };
        if let Some(host) = host {
            for (advertised, default, listened) in [
                (&mut self.initial_advertise_peer_urls, DEFAULT_PEER_URL, &self.listen_peer_urls),
                (&mut self.advertise_client_urls, DEFAULT_CLIENT_URL, &self.listen_client_urls),
            ] {
                if let (true, Some(port)) = (urls::join(advertised) == default, wildcard(listened))
                {
                    advertised[0].host = with_port(host, &port);
                    used = Some(host.to_string());
                }
            }
        }
        if self.name != "default" && self.initial_cluster == DEFAULT_CLUSTER {
            self.initial_cluster = self.cluster_of_own_name();
        }
        used
    }

    fn cluster_of_own_name(&self) -> String {
        let name = if self.name.is_empty() { "default" } else { self.name.as_str() };
        let own = |url: &Url| format!("{name}={url}");
        self.initial_advertise_peer_urls.iter().map(own).collect::<Vec<_>>().join(",")
    }
}

/// The source address of the default route, preferably IPv4. It comes from the routing table; nothing is sent.
fn default_host() -> Option<IpAddr> {
    let ways = [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")];
    ways.into_iter().find_map(|(own, outside)| {
        let socket = UdpSocket::bind(own).ok()?;
        socket.connect(outside).ok()?;
        let address = socket.local_addr().ok()?.ip();
        // A link-local address is useless without its interface.
        let is_local = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
        (!address.is_unspecified() && !address.is_loopback() && !is_local).then_some(address)
    })
}

/// Formats `host:port` for a URL, with brackets around an IPv6 address.
fn with_port(host: IpAddr, port: &str) -> String {
    if host.is_ipv6() { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_advertised_ipv6_address_is_in_brackets() {
        for (host, text) in [("2001:db8::5", "[2001:db8::5]:2380"), ("192.0.2.5", "192.0.2.5:2380")]
        {
            assert_eq!(with_port(host.parse().expect("an address"), "2380"), text);
        }
    }
}
