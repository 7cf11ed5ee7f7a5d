//! The hosts that members run on, and the links between them, each of which can be cut in one
//! direction. Inside of a sandbox each host is a network namespace, and this process routes between
//! them: an nftables rule drops the packets of a link that is cut, so that connections stall as
//! they do when a cable is pulled. Without a sandbox or without nftables all are on loopback, and
//! members talk through relays.

use std::fmt::Write as _;
use std::net::TcpListener;
use std::process::Stdio;
use std::sync::atomic::{AtomicU8, AtomicU16, Ordering};

use anyhow::anyhow;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::relay::Relays;
use crate::sandbox;

/// One direction of the link between two hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The number of the host that sends.
    pub from: usize,
    /// The number of the host that receives.
    pub to: usize,
}

/// A machine for one member. A new member may follow one that was removed, at the same addresses.
#[derive(Clone, Debug)]
pub struct Host {
    /// The host's number, counted from 0.
    pub number: usize,
    /// The host's network namespace, or `None` on loopback.
    pub namespace: Option<String>,
    /// The URL on which the member serves clients.
    pub client_url: String,
    /// The URL on which the member listens for peers.
    pub peer_url: String,
    /// The advertised peer URL, which may be that of a relay.
    pub advertised: String,
}

/// How links are cut.
enum Links {
    /// A single member has no links.
    None,
    /// Rules in the network's own nftables table drop the packets of a cut link.
    Rules,
    /// TCP relays hold back the data of a cut link.
    Relays(Relays),
}

/// The hosts of a run's members.
pub struct Network {
    /// The members' hosts, ordered by host number.
    pub hosts: Vec<Host>,
    /// The read replicas' hosts, numbered after those of the members.
    pub replicas: Vec<Host>,
    links: Links,
    nth: u8,
}

/// The next network number, which keeps the addresses and device names of concurrent runs apart.
static NEXT_NETWORK: AtomicU8 = AtomicU8::new(0);

/// Returns an address in the benchmarking range (RFC 2544). The sandbox has no route to the
/// outside.
fn address(nth: u8, host: usize, is_member: bool) -> String {
    // Each link is a /30 subnet: network, router, member and broadcast address.
    format!("198.18.{nth}.{}", host * 4 + 1 + usize::from(is_member))
}

fn device(nth: u8, host: usize) -> String {
    format!("t{nth}m{host}")
}

/// The nftables table of a network, with its family.
fn table(nth: u8) -> String {
    format!("ip etch{nth}")
}

impl Network {
    /// Creates a network with one host for each member and each read replica.
    pub async fn new(members: usize, replicas: usize) -> anyhow::Result<Network> {
        let mut network = Self::of(members + replicas).await?;
        network.replicas = network.hosts.split_off(members);
        Ok(network)
    }

    async fn of(members: usize) -> anyhow::Result<Network> {
        let nth = NEXT_NETWORK.fetch_add(1, Ordering::Relaxed);
        if members > 1 && sandbox::is_inside() {
            let chain = |name| format!("chain {name} {{ type filter hook forward priority 0; }}");
            let chains = [MEMBERS, REPLICAS].map(chain).join("\n");
            match nft(&format!("table {} {{\n{chains}\n}}\n", table(nth))).await {
                Ok(()) => return Self::routed(nth, members).await,
                Err(why) => println!("no nftables, members talk through relays: {why}"),
            }
        }
        let mut hosts = Vec::new();
        for number in 0..members {
            let url = || free_port().map(|port| format!("http://127.0.0.1:{port}"));
            let client_url = url()?;
            let peer_url = url()?;
            let advertised = peer_url.clone();
            hosts.push(Host { number, namespace: None, client_url, peer_url, advertised });
        }
        let links = match members {
            1 => Links::None,
            _ => Links::Relays(Relays::start(&mut hosts).await?),
        };
        Ok(Network { hosts, replicas: Vec::new(), links, nth })
    }

    async fn routed(nth: u8, members: usize) -> anyhow::Result<Network> {
        let forward = "/proc/sys/net/ipv4/ip_forward";
        std::fs::write(forward, "1").map_err(|e| anyhow!("{forward}: {e}"))?;
        let mut hosts = Vec::new();
        let mut here = String::new();
        for number in 0..members {
            let space = format!("etch-{nth}-{number}");
            let device = device(nth, number);
            let ours = address(nth, number, false);
            let theirs = address(nth, number, true);
            // Writing to a string does not fail.
            let _ = writeln!(
                here,
                "netns add {space}\nlink add {device} type veth peer name eth0 netns {space}\n\
                 addr add {ours}/30 dev {device}\nlink set {device} up"
            );
            let peer_url = format!("http://{theirs}:2380");
            hosts.push(Host {
                number,
                namespace: Some(space),
                client_url: format!("http://{theirs}:2379"),
                advertised: peer_url.clone(),
                peer_url,
            });
        }
        batch("ip", &["-batch", "-"], &here).await?;
        for (number, host) in hosts.iter().enumerate() {
            let ours = address(nth, number, false);
            let theirs = address(nth, number, true);
            let there = format!(
                "link set lo up\naddr add {theirs}/30 dev eth0\nlink set eth0 up\nroute add default via {ours}\n"
            );
            let space = host.namespace.as_deref().unwrap_or_default();
            batch("ip", &["-netns", space, "-batch", "-"], &there).await?;
        }
        Ok(Network { hosts, replicas: Vec::new(), links: Links::Rules, nth })
    }

    /// Deletes the network namespaces, their devices and the nftables table.
    pub async fn close(self) -> anyhow::Result<()> {
        if matches!(self.links, Links::Rules) {
            nft(&format!("delete table {}\n", table(self.nth))).await?;
        }
        let mut gone = String::new();
        for Host { number, namespace, .. } in self.hosts.iter().chain(&self.replicas) {
            if let Some(space) = namespace {
                let _ = writeln!(gone, "link del {}\nnetns del {space}", device(self.nth, *number));
            }
        }
        batch("ip", &["-batch", "-"], &gone).await
    }

    /// Blocks all traffic on these links.
    pub async fn cut(&mut self, links: &[Route]) -> anyhow::Result<()> {
        match &mut self.links {
            Links::None => Ok(()),
            Links::Relays(relays) => {
                relays.cut(links);
                Ok(())
            }
            Links::Rules => Chain { nth: self.nth, name: MEMBERS }.cut(links).await,
        }
    }

    /// Restores all links that `cut` has blocked.
    pub async fn heal(&mut self) -> anyhow::Result<()> {
        match &mut self.links {
            Links::None => Ok(()),
            Links::Relays(relays) => {
                relays.heal();
                Ok(())
            }
            Links::Rules => Chain { nth: self.nth, name: MEMBERS }.heal().await,
        }
    }

    /// Returns the nftables chain that partitions replicas independently of members. Returns `None`
    /// with relays, which cannot identify a replica.
    pub fn replica_chain(&self) -> Option<Chain> {
        matches!(self.links, Links::Rules).then_some(Chain { nth: self.nth, name: REPLICAS })
    }
}

/// A chain of nftables, with a rule for each link that is cut.
#[derive(Clone, Copy)]
pub struct Chain {
    nth: u8,
    name: &'static str,
}

const MEMBERS: &str = "members";
const REPLICAS: &str = "replicas";

impl Chain {
    /// Drops the packets of these links.
    pub async fn cut(self, links: &[Route]) -> anyhow::Result<()> {
        let rule = |link: &Route| {
            let [from, to] = [link.from, link.to].map(|host| address(self.nth, host, true));
            format!(
                "add rule {} {} ip saddr {from} ip daddr {to} drop\n",
                table(self.nth),
                self.name
            )
        };
        nft(&links.iter().map(rule).collect::<String>()).await
    }

    /// Removes the chain's rules, which restores its links.
    pub async fn heal(self) -> anyhow::Result<()> {
        nft(&format!("flush chain {} {}\n", table(self.nth), self.name)).await
    }
}

/// Runs the nftables `commands` as one batch.
async fn nft(commands: &str) -> anyhow::Result<()> {
    batch("nft", &["-f", "-"], commands).await
}

/// Runs a program of the system that reads its commands from standard input.
async fn batch(program: &str, arguments: &[&str], commands: &str) -> anyhow::Result<()> {
    if commands.is_empty() {
        return Ok(());
    }
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|e| anyhow!("{program}: {e}"))?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(commands.as_bytes()).await.map_err(|e| anyhow!("{program}: {e}"))?;
    }
    let output = child.wait_with_output().await.map_err(|e| anyhow!("{program}: {e}"))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(anyhow!("{program}: {}", String::from_utf8_lossy(&output.stderr).trim())),
    }
}

/// The offset of the next port to try. Ports are below the ephemeral range, so that no client
/// socket takes one while a member restarts.
static NEXT_PORT: AtomicU16 = AtomicU16::new(0);

/// A free port that was not returned before.
pub fn free_port() -> anyhow::Result<u16> {
    let base = (sandbox::id() % 100) as u16 * 100;
    for _ in 0..10_000 {
        let port = 20_000 + (base + NEXT_PORT.fetch_add(1, Ordering::Relaxed)) % 12_000;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return Ok(port);
        }
    }
    Err(anyhow!("no free port on 127.0.0.1"))
}
