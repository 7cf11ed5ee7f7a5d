//! TCP relays that simulate partitions on loopback when network namespaces are unavailable. Each
//! member advertises its relay's address. A connection's first request identifies the sender. Data
//! on a cut link is held until the link is restored, like retransmitted packets.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use anyhow::anyhow;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::network::{Host, Route};

/// The maximum size of a request's HTTP headers.
const HEAD_MAX: usize = 64 << 10;
/// The HTTP header in which a member sends its own peer URLs.
const SENDER: &str = "x-peerurls:";

/// The relays of one network. They stop when this value is dropped.
pub struct Relays {
    cut: watch::Sender<Vec<Route>>,
    _tasks: JoinSet<()>,
}

impl Relays {
    /// Starts a relay in front of each host, and makes it the host's advertised peer URL.
    pub async fn start(hosts: &mut [Host]) -> anyhow::Result<Relays> {
        let cut = watch::Sender::new(Vec::new());
        let mut tasks = JoinSet::new();
        let mut listeners = Vec::new();
        for host in hosts.iter_mut() {
            let port = crate::network::free_port()?;
            let listener = TcpListener::bind(("127.0.0.1", port)).await;
            listeners.push(listener.map_err(|e| anyhow!("relay: {e}"))?);
            host.advertised = format!("http://127.0.0.1:{port}");
        }
        let known = hosts.iter().map(|host| (host.advertised.clone(), host.number));
        let known: Arc<BTreeMap<String, usize>> = Arc::new(known.collect());
        for (host, listener) in hosts.iter().zip(listeners) {
            let target = host.peer_url.trim_start_matches("http://").to_owned();
            let relay =
                Relay { to: host.number, target, known: Arc::clone(&known), cut: cut.subscribe() };
            tasks.spawn(relay.run(listener));
        }
        Ok(Relays { cut, _tasks: tasks })
    }

    /// From now on, these links are cut too.
    pub fn cut(&self, links: &[Route]) {
        self.cut.send_modify(|cut| cut.extend(links));
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.cut.send_replace(Vec::new());
    }
}

#[derive(Clone)]
struct Relay {
    to: usize,
    target: String,
    known: Arc<BTreeMap<String, usize>>,
    cut: watch::Receiver<Vec<Route>>,
}

impl Relay {
    async fn run(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let Ok((from, _)) = accepted else { return };
                    let relay = self.clone();
                    connections.spawn(async move {
                        // Errors are ignored, because members reconnect by themselves.
                        let _ = relay.connect(from).await;
                    });
                }
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// Relays one connection until it closes.
    async fn connect(self, mut from: TcpStream) -> io::Result<()> {
        let mut head = Vec::new();
        while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < HEAD_MAX {
            if from.read_buf(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let sender = sender(&head).and_then(|url| self.known.get(url).copied());
        let way =
            |from: Option<usize>, to: Option<usize>| Direction { from, to, cut: self.cut.clone() };
        let mut there = way(sender, Some(self.to));
        let back = way(Some(self.to), sender);
        there.pass().await;
        let mut to = TcpStream::connect(&self.target).await?;
        to.write_all(&head).await?;
        let (from_read, from_write) = from.into_split();
        let (to_read, to_write) = to.into_split();
        // When either side closes, close both connections.
        tokio::select! {
            done = copy(from_read, to_write, there) => done,
            done = copy(to_read, from_write, back) => done,
        }
    }
}

/// Returns the sender's peer URL from the headers of a connection's first request.
fn sender(head: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(head).ok()?;
    let is_it =
        |line: &&str| line.get(..SENDER.len()).is_some_and(|n| n.eq_ignore_ascii_case(SENDER));
    Some(text.lines().find(is_it)?[SENDER.len()..].trim())
}

/// One direction of a connection. Traffic from an unidentified sender, such as a version request,
/// is never blocked.
struct Direction {
    from: Option<usize>,
    to: Option<usize>,
    cut: watch::Receiver<Vec<Route>>,
}

impl Direction {
    async fn pass(&mut self) {
        let from = self.from;
        let to = self.to;
        let open = |cut: &Vec<Route>| match (from, to) {
            (Some(from), Some(to)) => !cut.contains(&Route { from, to }),
            _ => true,
        };
        // This fails only when the relays are dropped.
        let _ = self.cut.wait_for(open).await;
    }
}

async fn copy(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut way: Direction,
) -> io::Result<()> {
    let mut piece = vec![0; 64 << 10];
    loop {
        let n = from.read(&mut piece).await?;
        if n == 0 {
            return Ok(());
        }
        way.pass().await;
        to.write_all(&piece[..n]).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[test]
    fn the_first_request_says_who_sends() {
        let head = b"GET /raft/stream/message/1 HTTP/1.1\r\nX-PeerURLs: http://127.0.0.1:7\r\n\r\n";
        assert_eq!(sender(head), Some("http://127.0.0.1:7"));
        assert_eq!(sender(b"GET /version HTTP/1.1\r\n\r\n"), None);
    }

    #[tokio::test]
    async fn what_is_sent_over_a_cut_link_comes_once_it_is_whole() {
        let servers = [0, 1].map(|number| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("is free");
            listener.set_nonblocking(true).expect("is set");
            let url = format!("http://{}", listener.local_addr().expect("has one"));
            let client_url = String::new();
            let advertised = url.clone();
            let host = Host { number, namespace: None, client_url, peer_url: url, advertised };
            (TcpListener::from_std(listener).expect("is a listener"), host)
        });
        let [(_first, a), (second, b)] = servers;
        let mut hosts = [a, b];
        let relays = Relays::start(&mut hosts).await.expect("start");
        let at = hosts[1].advertised.trim_start_matches("http://").to_owned();
        let mut from = TcpStream::connect(at).await.expect("connects");
        let head = format!("POST /raft HTTP/1.1\r\nX-PeerURLs: {}\r\n\r\n", hosts[0].advertised);
        from.write_all(head.as_bytes()).await.expect("is sent");
        let (mut to, _) = second.accept().await.expect("comes");
        let mut got = vec![0; head.len()];
        to.read_exact(&mut got).await.expect("is whole");
        relays.cut(&[Route { from: 0, to: 1 }]);
        from.write_all(b"late").await.expect("is sent");
        to.write_all(b"back").await.expect("is sent");
        let mut word = [0; 4];
        from.read_exact(&mut word).await.expect("the other way is whole");
        assert_eq!(&word, b"back");
        let waits = timeout(Duration::from_millis(50), to.read_exact(&mut word)).await;
        assert!(waits.is_err(), "the link is cut");
        relays.heal();
        to.read_exact(&mut word).await.expect("comes");
        assert_eq!(&word, b"late");
    }
}
