//! Tests against the etcd in `ETCD_BIN`. With this transport as its only follower, etcd must win an
//! election, commit, serve reads and send a snapshot. etcd and this transport must also refuse
//! invalid requests in the same way.

use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::raftpb::{Message, MessageType};
use etch_raft_transport::{CallLimits, Client, Plain};
use http::Request;
use sha1::{Digest, Sha1};
use tokio::net::TcpListener;

use crate::member::{Member, OwnerCall, message, run};
use crate::refusals::{ask_at, requests};

/// An etcd process that is killed when this value is dropped.
struct Etcd {
    process: Child,
    dir: tempfile::TempDir,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Etcd {
    /// Starts etcd as a member of a new cluster. `other` is the peer URL of an optional second
    /// member.
    fn start(program: &str, client: &str, peer: &str, other: Option<&str>) -> Etcd {
        let dir = tempfile::tempdir().expect("a directory");
        let other = other.map(|url| format!(",b={url}")).unwrap_or_default();
        let log = File::create(dir.path().join("log")).expect("a file");
        let process = Command::new(program)
            .args(["--name", "a", "--data-dir"])
            .arg(dir.path().join("data"))
            .args(["--listen-client-urls", client, "--advertise-client-urls", client])
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .args(["--initial-cluster", &format!("a={peer}{other}")])
            .args(["--initial-cluster-token", TOKEN])
            .args(["--snapshot-count", "10", "--snapshot-catchup-entries", "1"])
            .env_remove("ETCD_BIN")
            .stderr(log)
            .stdout(Stdio::null())
            .spawn()
            .expect("ETCD_BIN is a program");
        Etcd { process, dir }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).expect("written above")
    }
}

const TOKEN: &str = "peer-test";

fn first_8(hash: Sha1) -> u64 {
    u64::from_be_bytes(hash.finalize()[..8].try_into().expect("20 bytes"))
}

/// Computes the ID that etcd gives to an initial cluster member with this peer URL.
fn member_id(url: &str) -> u64 {
    first_8(Sha1::new().chain_update(url).chain_update(TOKEN))
}

fn cluster_id(members: &mut [u64]) -> u64 {
    members.sort_unstable();
    first_8(members.iter().fold(Sha1::new(), |hash, id| hash.chain_update(id.to_be_bytes())))
}

/// A fake raft follower that grants all votes and acknowledges appends, but stores only the last
/// log index.
struct Follower {
    term: u64,
    last: u64,
    snapshots: u64,
}

impl Follower {
    fn answer(&mut self, asked: &Message) -> Option<Message> {
        self.term = self.term.max(asked.term());
        let reply = |kind| message(kind, asked.to(), asked.from(), asked.term());
        Some(match asked.r#type() {
            MessageType::MsgPreVote => reply(MessageType::MsgPreVoteResp),
            MessageType::MsgVote => reply(MessageType::MsgVoteResp),
            MessageType::MsgHeartbeat => {
                let context = asked.context.clone();
                Message { context, ..reply(MessageType::MsgHeartbeatResp) }
            }
            MessageType::MsgApp if asked.index() > self.last => Message {
                index: Some(asked.index()),
                reject: Some(true),
                reject_hint: Some(self.last),
                log_term: Some(u64::from(self.last > 0)),
                ..reply(MessageType::MsgAppResp)
            },
            MessageType::MsgApp => {
                self.last = self.last.max(asked.index() + asked.entries.len() as u64);
                Message { index: Some(self.last), ..reply(MessageType::MsgAppResp) }
            }
            _ => return None,
        })
    }

    async fn follow(&mut self, member: &mut Member) {
        loop {
            match member.next().await {
                OwnerCall::Message(message) => {
                    member.transport.send(self.answer(&message).into_iter().collect());
                }
                OwnerCall::Installed(snapshot, database) => {
                    let database = database.expect("it comes whole");
                    assert!(database.len() > 16_384 && database.len().is_multiple_of(4096));
                    let metadata = snapshot.snapshot.clone().unwrap_or_default().metadata;
                    self.last = metadata.expect("always there").index();
                    self.snapshots += 1;
                    let reply = message(
                        MessageType::MsgAppResp,
                        snapshot.to(),
                        snapshot.from(),
                        snapshot.term(),
                    );
                    member.transport.send(vec![Message { index: Some(self.last), ..reply }]);
                }
                OwnerCall::Expelled => panic!("the etcd says that we were removed"),
                _ => {}
            }
        }
    }
}

/// Repeats a request until it succeeds.
async fn ask(client: &str, path: &str, body: &'static str) {
    let method = if body.is_empty() { "GET" } else { "POST" };
    loop {
        let request = Request::builder().method(method).uri(path).body(Bytes::from(body));
        let urls = [client.to_owned()];
        let limits = CallLimits::default();
        let asked = Client::new(Arc::new(Plain)).call(&urls, request.expect("good"), limits).await;
        if asked.is_ok_and(|answer| answer.status() == 200) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn program() -> String {
    std::env::var("ETCD_BIN").expect("ETCD_BIN names an etcd")
}

async fn free() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("a free port")
}

fn url(socket: &TcpListener) -> String {
    format!("http://{}", socket.local_addr().expect("bound"))
}

/// Each invalid request from `refusals::requests` gets the same response from this transport as
/// from an etcd with the same member ID.
#[test]
#[ignore = "needs an etcd in ETCD_BIN"]
fn an_etcd_refuses_the_same() {
    let program = program();
    run(async {
        let ours = free().await;
        let theirs = free().await;
        let clients = free().await;
        let our_url = url(&ours);
        let their_url = url(&theirs);
        let client = url(&clients);
        let id = member_id(&their_url);
        let cluster = cluster_id(&mut [id]);
        let change = |settings: &mut etch_raft_transport::Settings| settings.cluster = cluster;
        let member = Member::on(ours, our_url, id, change, false);
        drop((theirs, clients));
        let etcd = Etcd::start(&program, &client, &their_url, None);
        let ready = tokio::time::timeout(Duration::from_secs(60), ask(&client, "/health", ""));
        ready.await.unwrap_or_else(|_| panic!("it does not start:\n{}", etcd.log()));
        let mut compared = 0;
        for (request, ..) in requests(id, cluster) {
            // Skip requests that need a second member or a removed member, since this etcd knows
            // neither.
            if ["/b", "/dead"].iter().any(|end| request.uri().path().ends_with(end)) {
                continue;
            }
            let what = format!("{} {}", request.method(), request.uri());
            let answers = [&member.url, &their_url].map(|url| ask_at(url, request.clone()));
            let [our, their] = answers;
            let our = our.await;
            let their = their.await;
            assert_eq!((our.status(), our.body()), (their.status(), their.body()), "{what}");
            for (name, value) in their.headers().iter().filter(|(name, _)| *name != "date") {
                assert_eq!(our.headers().get(name), Some(value), "{what}: {name}");
            }
            compared += 1;
        }
        assert!(compared > 8);
    });
}

#[test]
#[ignore = "needs an etcd in ETCD_BIN"]
fn an_etcd_takes_this_for_a_follower() {
    let program = program();
    run(async {
        let ours = free().await;
        let theirs = free().await;
        let clients = free().await;
        let our_url = url(&ours);
        let their_url = url(&theirs);
        let client = url(&clients);
        let us = member_id(&our_url);
        let them = member_id(&their_url);
        let cluster = cluster_id(&mut [us, them]);
        let change = |settings: &mut etch_raft_transport::Settings| settings.cluster = cluster;
        let mut member = Member::on(ours, our_url.clone(), us, change, false);
        drop((theirs, clients));
        let etcd = Etcd::start(&program, &client, &their_url, Some(&our_url));
        member.transport.set_peer(them, vec![their_url]);

        // Every log starts with two entries, which add the two initial members.
        let mut follower = Follower { term: 1, last: 2, snapshots: 0 };
        let asked = async {
            ask(&client, "/health", "").await;
            for _ in 0..40 {
                ask(&client, "/v3/kv/put", r#"{"key":"YQ==","value":"Yg=="}"#).await;
            }
        };
        let limit = Duration::from_secs(60);
        let served = tokio::time::timeout(limit, async {
            tokio::select! {
                () = asked => {}
                () = follower.follow(&mut member) => {}
            }
        });
        served.await.unwrap_or_else(|_| panic!("no quorum:\n{}", etcd.log()));

        // Simulates a lost log, which forces a snapshot. Only a new leader probes its followers' progress.
        follower.last = 0;
        let newer = message(MessageType::MsgHeartbeatResp, us, them, follower.term + 1);
        member.transport.send(vec![newer]);
        let behind = async {
            let transport = Arc::clone(&member.transport);
            let has_probed = || transport.stats().peers[0].round_trips.count > 0;
            while follower.snapshots == 0 || !has_probed() {
                let step = follower.follow(&mut member);
                let _ = tokio::time::timeout(Duration::from_millis(100), step).await;
            }
        };
        let caught_up = tokio::time::timeout(limit, behind).await;
        caught_up.unwrap_or_else(|_| panic!("no snapshot:\n{}", etcd.log()));

        let stats = member.transport.stats().peers.remove(0);
        assert!(stats.active, "{stats:?}");
        assert!(!member.transport.is_etch(them) && member.transport.is_etcd(them));
        assert_eq!((stats.received_failures, stats.snapshots_received.successes), (0, 1));
        let log = etcd.log();
        for bad in
            ["\"level\":\"error\"", "\"level\":\"fatal\"", "panic", "mismatch", "failed to process"]
        {
            assert!(!log.contains(bad), "{bad}:\n{log}");
        }
    });
}
