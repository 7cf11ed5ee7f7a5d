//! Finds this machine's entry in the list of members, and derives the name and the URLs that are
//! not given.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::thread;

use anyhow::{anyhow, bail};
use etch_auto_join_types::{Entry, List};
use etch_net::{join_host_port, parse_ip};

use crate::{Config, Url, urls};

/// What identifies this machine.
pub(super) struct Host {
    /// The host name.
    pub name: String,
    /// Maps the host of each peer URL to those of its IP addresses that belong to this machine.
    pub addresses: BTreeMap<String, Vec<IpAddr>>,
}

impl Host {
    /// Resolves the hosts of all peer URLs in parallel. A host that does not resolve is not an
    /// error, because its machine may not exist yet.
    pub fn detect(config: &Config, list: &List) -> Self {
        let listed = list.entries().iter().filter_map(|entry| Url::parse(&entry.url).ok());
        let urls: Vec<Url> = listed.chain(config.initial_advertise_peer_urls.clone()).collect();
        let addresses = thread::scope(|scope| {
            let look_up = |host| (host, scope.spawn(move || own_addresses(host)));
            let lookups: Vec<_> = urls.iter().filter_map(host_of).map(look_up).collect();
            let done = lookups.into_iter();
            done.map(|(host, found)| (host.to_owned(), found.join().unwrap_or_default())).collect()
        });
        let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self { name, addresses }
    }

    fn addresses_of(&self, url: &Url) -> &[IpAddr] {
        host_of(url).and_then(|host| self.addresses.get(host)).map_or(&[], Vec::as_slice)
    }

    /// Whether the entry has this machine's host name, or one of its addresses.
    fn has(&self, entry: &Entry) -> bool {
        let Ok(url) = Url::parse(&entry.url) else { return false };
        let short = self.name.split('.').next().unwrap_or_default();
        [&self.name, short].iter().any(|name| name.eq_ignore_ascii_case(&entry.name))
            || host_of(&url).is_none_or(|host| host.eq_ignore_ascii_case(&self.name))
            || !self.addresses_of(&url).is_empty()
    }

    /// Returns whether a connection to `url` reaches a listener that is bound to the URL `listened`.
    fn arrives(&self, url: &Url, listened: &Url) -> bool {
        let Some((host, port)) = listened.split_host().filter(|_| !listened.is_unix()) else {
            return url == listened;
        };
        let is_it = |address: &IpAddr| match parse_ip(host) {
            Some(ip) => ip == *address,
            None => address.is_loopback(),
        };
        url.split_host().is_some_and(|(_, wanted)| wanted == port)
            && (is_wildcard(host) || self.addresses_of(url).iter().any(is_it))
    }
}

impl Config {
    /// Sets the name, the peer URLs and the advertised client URLs, unless they are given.
    pub(super) fn take_place(&mut self, list: &List, host: &Host) -> anyhow::Result<()> {
        let us = match self.auto_join.is_observer {
            true => self.observer_entry(list)?,
            false => self.own_entry(list, host)?,
        };
        let url = Url::parse(&us.url)?;
        let others = || list.entries().iter().filter(|entry| **entry != us);
        let remote = others().find(|entry| !host.has(entry));
        if !self.given.contains("listen-peer-urls") {
            self.listen_peer_urls = listened(&url, host, remote.is_some());
        }
        if !self.given.contains("advertise-client-urls") {
            self.advertise_client_urls = self.client_urls(&url, host);
            // Observers are exempt, because no member connects to an observer's client port.
            if let Some(remote) = remote.filter(|_| !self.auto_join.is_observer)
                && self.advertise_client_urls.iter().all(is_local_only)
                && !is_local_only(&url)
            {
                bail!(
                    "--auto-join needs a client port that the other members can reach, and {} cannot \
                     reach {}: give --listen-client-urls with an address of this machine or 0.0.0.0",
                    remote.name,
                    urls::join(&self.listen_client_urls)
                );
            }
        }
        self.name = us.name;
        self.initial_advertise_peer_urls = vec![url];
        Ok(())
    }

    fn given_name(&self) -> Option<&str> {
        (self.given.contains("name") && !self.name.is_empty()).then_some(&self.name)
    }

    fn given_url(&self) -> anyhow::Result<Option<String>> {
        match self.initial_advertise_peer_urls.as_slice() {
            _ if !self.given.contains("initial-advertise-peer-urls") => Ok(None),
            [url] => Ok(Some(url.to_string())),
            _ => Err(anyhow!(
                "{} needs exactly one URL in --initial-advertise-peer-urls",
                self.auto_join.flag()
            )),
        }
    }

    fn observer_entry(&self, list: &List) -> anyhow::Result<Entry> {
        let url = self.given_url()?.ok_or_else(|| anyhow!("--observer needs --initial-advertise-peer-urls: the URL at which the members reach it"))?;
        let name = self.given_name().unwrap_or("observer").to_owned();
        match list.entries().iter().find(|entry| entry.name == name || entry.url == url) {
            Some(entry) => Err(anyhow!(
                "an observer must not be in the list of members, which has {}={}: give it a --name and \
                 --initial-advertise-peer-urls of its own",
                entry.name,
                entry.url
            )),
            None => Ok(Entry { name, url }),
        }
    }

    fn own_entry(&self, list: &List, host: &Host) -> anyhow::Result<Entry> {
        let name = self.given_name();
        let url = self.given_url()?;
        let named = list.entries().iter().find(|entry| Some(entry.name.as_str()) == name);
        let at_url = list.entries().iter().find(|entry| Some(&entry.url) == url.as_ref());
        match (named.or(at_url), name, url) {
            (Some(entry), _, Some(url)) if entry.url != url => Err(anyhow!(
                "--initial-advertise-peer-urls is {url}, but the list of members has {}={}",
                entry.name,
                entry.url
            )),
            (Some(entry), Some(name), _) if entry.name != name => Err(anyhow!(
                "--name is {name}, but the list of members has {}={}",
                entry.name,
                entry.url
            )),
            (Some(entry), ..) => Ok(entry.clone()),
            // The member is not listed: it is about to leave the cluster, or to be added to the
            // list.
            (None, Some(name), Some(url)) => Ok(Entry { name: name.to_owned(), url }),
            (None, Some(name), None) => {
                Err(anyhow!("--name is {name}, but the list of members has no such entry: {list}"))
            }
            (None, None, Some(url)) => Err(anyhow!(
                "--initial-advertise-peer-urls is {url}, but the list of members has no such entry: \
                 {list}"
            )),
            (None, None, None) => self.entry_of_machine(list, host),
        }
    }

    fn entry_of_machine(&self, list: &List, host: &Host) -> anyhow::Result<Entry> {
        let here: Vec<&Entry> = list.entries().iter().filter(|entry| host.has(entry)).collect();
        let is_listened = |entry: &&Entry| {
            let arrives = |url| self.listen_peer_urls.iter().any(|at| host.arrives(&url, at));
            self.given.contains("listen-peer-urls") && Url::parse(&entry.url).is_ok_and(arrives)
        };
        let listened: Vec<&Entry> = here.iter().copied().filter(is_listened).collect();
        match (here.as_slice(), listened.as_slice()) {
            ([entry], _) | (_, [entry]) => Ok((*entry).clone()),
            ([], _) => Err(anyhow!(
                "this machine is not in the list of members: no entry of {list} has its host name {:?} \
                 or one of its addresses. Add it to the list, or give --name",
                host.name
            )),
            _ => Err(anyhow!(
                "several entries of the list of members are on this machine ({}): give --name",
                here.iter().map(|entry| entry.name.as_str()).collect::<Vec<_>>().join(", ")
            )),
        }
    }

    /// Derives the client URLs to advertise from the listen URLs. Uses the host of the `peer` URL
    /// wherever that host reaches the listener, because the certificates are issued for that host.
    /// Loopback URLs are omitted if there are other URLs.
    fn client_urls(&self, peer: &Url, host: &Host) -> Vec<Url> {
        let advertised = |listened: &Url| {
            let Some((ip, port)) = host_of(listened).and(listened.split_host()) else {
                return listened.clone();
            };
            let is_peers = parse_ip(ip)
                .is_some_and(|ip| !ip.is_loopback() && host.addresses_of(peer).contains(&ip));
            let name = match is_wildcard(ip) || is_peers {
                true => host_of(peer).unwrap_or("localhost"),
                false => ip,
            };
            at(listened, name, port)
        };
        let mut urls: Vec<Url> = self.listen_client_urls.iter().map(advertised).collect();
        if !urls.iter().all(is_local_only) {
            urls.retain(|url| !is_local_only(url));
        }
        urls.sort();
        urls.dedup();
        urls
    }
}

/// Returns the listen URLs for the advertised `url`: the local addresses of its host, or `0.0.0.0`
/// if there are none, as behind NAT or before the DNS record exists.
///
/// With `has_remote`, loopback addresses are skipped. `/etc/hosts` often maps a machine's own name
/// to a loopback address, which members on other machines cannot reach.
fn listened(url: &Url, host: &Host, has_remote: bool) -> Vec<Url> {
    let Some((_, port)) = url.split_host().filter(|_| !is_local_only(url)) else {
        return vec![url.clone()];
    };
    let usable = host.addresses_of(url).iter().filter(|ip| match ip {
        // Binding a link-local address would require its zone ID.
        IpAddr::V6(ip) if ip.is_unicast_link_local() => false,
        _ => !(has_remote && ip.is_loopback()),
    });
    let urls: Vec<Url> = usable.map(|ip| at(url, &ip.to_string(), port)).collect();
    if urls.is_empty() { vec![at(url, "0.0.0.0", port)] } else { urls }
}

/// Returns a copy of `url` with the given host and port.
fn at(url: &Url, host: &str, port: &str) -> Url {
    let host = port.parse().map_or_else(|_| url.host.clone(), |port| join_host_port(host, port));
    Url { host, ..url.clone() }
}

/// The host of a URL; `None` for a Unix socket.
fn host_of(url: &Url) -> Option<&str> {
    url.split_host().filter(|_| !url.is_unix()).map(|(host, _)| host)
}

pub(super) fn is_wildcard(host: &str) -> bool {
    host.is_empty() || parse_ip(host).is_some_and(|ip| ip.is_unspecified())
}

/// Whether only this machine can reach the URL.
pub(crate) fn is_local_only(url: &Url) -> bool {
    let is_loopback = |host| parse_ip(host).is_some_and(|ip| ip.is_loopback());
    host_of(url).is_none_or(|host| host == "localhost" || is_loopback(host))
}

fn own_addresses(host: &str) -> Vec<IpAddr> {
    let found = etch_net::resolve_blocking(host, 0).unwrap_or_default();
    let mut own: Vec<IpAddr> = found.into_iter().filter(is_own).map(|at| at.ip()).collect();
    own.sort();
    own.dedup();
    own
}

/// Returns `true` if `address` belongs to this machine. Binding is not a sufficient test, because
/// `ip_nonlocal_bind` allows any address; but only a local address can be the source of a
/// connection. No packet is sent.
fn is_own(address: &SocketAddr) -> bool {
    UdpSocket::bind(address).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
}
