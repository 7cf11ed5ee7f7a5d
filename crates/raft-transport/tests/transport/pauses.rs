//! Slow snapshot sources and long outages, with connections in memory and a paused clock.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use etch_raft_transport::{Address, BoxFuture, Dialer, Event, SnapshotSource, Stream};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream, duplex};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::spawn_local;
use tokio::time::{Sleep, sleep};

use crate::member::{CLUSTER, Member, OwnerCall, run_ahead, serve};
use crate::snapshots::{installed, report, snapshot};

const PIECE: &[u8] = b"a piece";
/// The number of chunks in a snapshot. With their pauses, they take longer than the 30 s that the
/// sender waits for a silent peer.
const PIECES: usize = 10;

/// A dialer for in-memory connections. It passes the far end to the test's server, or refuses the
/// connection if there is no server.
struct Wire(UnboundedSender<DuplexStream>);

impl Dialer for Wire {
    fn dial<'a>(
        &'a self,
        _url: &'a Address,
        _timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let (near, far) = duplex(64 << 10);
        let taken = self.0.send(far).map_err(|_| io::ErrorKind::ConnectionRefused.into());
        Box::pin(async move { taken.map(|()| Box::new(near) as _) })
    }
}

/// A snapshot source that pauses before each chunk, like a slow disk.
struct Slow {
    left: usize,
    pause: Duration,
    next: Pin<Box<Sleep>>,
}

impl SnapshotSource for Slow {
    fn size(&self) -> u64 {
        (PIECE.len() * PIECES) as u64
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        ready!(self.next.as_mut().poll(cx));
        self.left -= 1;
        self.next = Box::pin(sleep(self.pause));
        Poll::Ready(Some(Ok(Bytes::from_static(PIECE))))
    }
}

/// Sends a snapshot with `pause` before each chunk. Returns the received database, and whether the
/// sender reported it as delivered.
async fn send(pause: Duration) -> (Result<Vec<u8>, String>, bool) {
    let (to_b, mut dialled) = unbounded_channel();
    let (to_nobody, _) = unbounded_channel();
    let member = |id, wire, url: &str| {
        Member::behind(Arc::new(Wire(wire)), url.to_owned(), id, |_| {}, false)
    };
    let mut a = member(0xa, to_b, "http://a:2380");
    let mut b = member(0xb, to_nobody, "http://b:2380");
    let port = Arc::clone(&b.transport);
    spawn_local(async move {
        while let Some(connection) = dialled.recv().await {
            spawn_local(serve(connection, Arc::clone(&port)));
        }
    });
    a.knows(&b);
    let source = Slow { left: PIECES, pause, next: Box::pin(sleep(pause)) };
    a.transport.send_snapshot(snapshot(a.id, b.id), Box::new(source));
    let (_, database) = b.wait("the snapshot", installed).await;
    (database, a.wait("the report", report).await)
}

/// Each chunk is sent at once, however small, and the whole transfer has no timeout.
#[test]
fn i3568_a_database_is_sent_as_it_comes() {
    run_ahead(async {
        let (database, delivered) = send(Duration::from_secs(4)).await;
        assert_eq!(database.expect("whole"), PIECE.repeat(PIECES));
        assert!(delivered);
    });
}

/// If the pause between chunks exceeds the receiver's read timeout, the transfer fails, and the
/// sender reports the failure.
#[test]
fn i16377_a_receiver_that_gave_up_is_reported() {
    run_ahead(async {
        let (database, delivered) = send(Duration::from_secs(6)).await;
        assert!(database.expect_err("it gives up").contains("timeout"));
        assert!(!delivered);
    });
}

/// An unreachable peer is logged repeatedly, so that recent log lines always show a lasting outage.
#[test]
fn a_peer_that_stays_away_is_reported_again() {
    run_ahead(async {
        let (to_nobody, _) = unbounded_channel();
        let wire = Arc::new(Wire(to_nobody));
        let url = "http://a:2380".to_owned();
        let mut a = Member::behind(wire, url, 0xa, |_| {}, false);
        a.transport.set_peer(0xb, vec!["http://b:2380".to_owned()]);
        for _ in 0..3 {
            a.wait("a report", |heard| match heard {
                OwnerCall::Log(Event::Unhealthy { .. }) => Some(()),
                _ => None,
            })
            .await;
        }
    });
}

/// A dialer whose connections accept a raft stream, and then stay silent. It reports the host of each
/// `message` stream.
struct Silent(UnboundedSender<String>);

impl Dialer for Silent {
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        _timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let (near, far) = duplex(64 << 10);
        let (hosts, host) = (self.0.clone(), url.host.clone());
        tokio::spawn(async move {
            let mut lines = BufReader::new(far).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.starts_with("GET /raft/stream/message/") {
                    let _ = hosts.send(host.clone());
                } else if line.is_empty() {
                    let head = format!("HTTP/1.1 200 OK\r\nx-etcd-cluster-id: {CLUSTER:x}\r\n\r\n");
                    let _ = lines.get_mut().write_all(head.as_bytes()).await;
                }
            }
        });
        Box::pin(async { Ok(Box::new(near) as _) })
    }
}

#[test]
fn a_stream_that_has_become_silent_is_opened_at_the_next_url() {
    run_ahead(async {
        let (hosts, mut opened) = unbounded_channel();
        let url = "http://a:2380".to_owned();
        let a = Member::behind(Arc::new(Silent(hosts)), url, 0xa, |_| {}, false);
        a.transport.set_peer(0xb, vec!["http://b1:2380".to_owned(), "http://b2:2380".to_owned()]);
        for host in ["b1", "b2", "b1"] {
            assert_eq!(opened.recv().await.as_deref(), Some(host));
        }
    });
}
