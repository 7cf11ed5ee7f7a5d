//! Tests of raft messages on streams and in POST requests, also with faulty peers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, Message, MessageType};
use etch_raft_transport::Event;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use crate::member::{CLUSTER, Closed, Member, OwnerCall, append, message, run};

/// Two members that have both streams open in both directions.
async fn pair() -> (Member, Member) {
    let mut a = Member::new(0xa).await;
    let mut b = Member::new(0xb).await;
    a.knows(&b);
    b.knows(&a);
    a.heard_by(b.id).await;
    b.heard_by(a.id).await;
    (a, b)
}

#[test]
fn all_messages_arrive_and_appends_in_order() {
    run(async {
        let (a, mut b) = pair().await;
        let data = |n: u64| Bytes::from(vec![n as u8; 100 * (n as usize % 50)]);
        let appends: Vec<Message> = (0..500).map(|n| append(a.id, b.id, n, data(n))).collect();
        let mut other = message(MessageType::MsgHeartbeat, a.id, b.id, 1);
        other.context = Some(Bytes::from_static(b"request"));
        for batch in appends.chunks(7) {
            a.transport.send([batch, std::slice::from_ref(&other)].concat());
        }
        let mut received = Vec::new();
        let mut others = 0;
        while received.len() < appends.len() || others < appends.len().div_ceil(7) {
            match b.message().await {
                message if message.r#type() == MessageType::MsgApp => received.push(message),
                message => {
                    assert_eq!(message, other);
                    others += 1;
                }
            }
        }
        assert_eq!(received, appends);
        assert!(a.transport.active_since(b.id).is_some() && a.transport.is_etch(b.id));
        assert!(!a.transport.is_etcd(b.id));
        let stats = a.transport.stats();
        let [to_b] = &stats.peers[..] else { panic!("one peer: {stats:?}") };
        assert!(to_b.is_peer && to_b.active && to_b.sent_bytes > 500_000, "{to_b:?}");
        assert_eq!((to_b.sent_failures, to_b.disconnected), (0, 0));
    });
}

/// A new member does not know the leader as a member until it has applied the log, but must still
/// answer the first append.
#[test]
fn a_sender_that_is_no_member_yet_is_answered() {
    run(async {
        let mut leader = Member::new(0xa).await;
        let mut joiner = Member::new(0xb).await;
        leader.knows(&joiner);
        let first = append(leader.id, joiner.id, 0, Bytes::from_static(b"x"));
        leader.transport.send(vec![first.clone()]);
        assert_eq!(joiner.message().await, first);
        let reply = message(MessageType::MsgAppResp, joiner.id, leader.id, 1);
        joiner.transport.send(vec![reply.clone()]);
        assert_eq!(leader.message().await, reply);
        // Once the joiner knows the leader as a member, both open their streams as usual.
        joiner.knows(&leader);
        leader.heard_by(joiner.id).await;
        joiner.heard_by(leader.id).await;
        leader.transport.send(vec![first.clone()]);
        assert_eq!(joiner.message().await, first);
    });
}

/// Messages that were queued before a peer's removal must still arrive. They tell a member that its
/// removal is committed, and tell a removed leader that the other members know of the removal.
#[test]
fn what_a_peer_was_sent_before_its_removal_arrives() {
    run(async {
        let (a, mut b) = pair().await;
        let last = message(MessageType::MsgHeartbeatResp, a.id, b.id, 1);
        a.transport.send(vec![last.clone()]);
        a.removes(b.id);
        let first = |heard| match heard {
            OwnerCall::Message(message) => Some(Some(message)),
            OwnerCall::Expelled => Some(None),
            _ => None,
        };
        assert_eq!(b.wait("a word of the other", first).await, Some(last));
        b.wait("the refusal", |heard| matches!(heard, OwnerCall::Expelled).then_some(())).await;
    });
}

/// A peer that disconnects may have processed the proposal, so a retry could apply it twice.
#[test]
fn i9884_a_proposal_is_sent_once() {
    run(async {
        let a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        let first = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", first.local_addr().expect("bound"));
        a.transport.add_remote(b.id, vec![url, b.url.clone()]);
        let proposal = Message {
            entries: vec![Entry::normal(0, 0, Bytes::from_static(b"x"))],
            ..message(MessageType::MsgProp, a.id, b.id, 0)
        };
        a.transport.send(vec![proposal]);
        let (mut socket, _) = first.accept().await.expect("a connection");
        socket.read_u8().await.expect("a request");
        drop(socket);
        while a.transport.stats().peers[0].sent_failures == 0 {
            let again = tokio::time::timeout(Duration::from_millis(1), b.message()).await;
            assert!(again.is_err(), "{again:?}");
        }
        let after = message(MessageType::MsgHeartbeatResp, a.id, b.id, 1);
        a.transport.send(vec![after.clone()]);
        assert_eq!(b.message().await, after, "at the other URL");
    });
}

/// A firewall or a bad certificate may block connections in one direction only. A follower must
/// still be able to forward writes.
#[test]
fn a_peer_that_refuses_connections_is_reached_on_its_own_streams() {
    run(async {
        let mut a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        let closed = Closed::new();
        a.transport.set_peer(b.id, vec![closed.url.clone()]);
        b.knows(&a);
        a.heard_by(b.id).await;
        a.wait("a failed connection", |heard| match heard {
            OwnerCall::Log(Event::Inactive { .. }) => Some(()),
            _ => None,
        })
        .await;
        assert_eq!(a.transport.active_since(b.id), None);
        assert!(a.transport.reached_since(b.id).is_some());
        let proposal = message(MessageType::MsgHeartbeatResp, a.id, b.id, 1);
        a.transport.send(vec![proposal.clone()]);
        assert_eq!(b.message().await, proposal);
        assert!(a.transport.has_inbound_stream(b.id) && !a.transport.has_outbound_stream(b.id));
        assert!(b.transport.has_outbound_stream(a.id) && !b.transport.has_inbound_stream(a.id));
    });
}

/// Detecting that the leader's process has ended lets the other members elect a new leader without
/// waiting for the election timeout.
#[test]
fn a_process_that_has_ended_is_told_from_a_peer_that_is_silent() {
    run(async {
        let (mut a, mut b) = pair().await;
        let told = |heard| match heard {
            OwnerCall::ProcessEnded(member) => Some(member),
            _ => None,
        };
        let id = b.id;
        b.stop().await;
        drop(b);
        assert_eq!(a.wait("the end", told).await, id);
    });
}

/// A healthy leader must not be replaced because the proxy in front of its peer port is restarted.
#[test]
fn a_peer_whose_own_streams_are_open_has_not_ended() {
    run(async {
        let mut a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        let front = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        a.transport.set_peer(b.id, vec![format!("http://{}", front.local_addr().expect("bound"))]);
        b.knows(&a);
        let back = b.url.trim_start_matches("http://").to_owned();
        let proxy = tokio::task::spawn_local(async move {
            let mut relays = tokio::task::JoinSet::new();
            while let Ok((mut near, _)) = front.accept().await {
                let mut far = TcpStream::connect(&back).await.expect("it listens");
                relays.spawn_local(async move { copy_bidirectional(&mut near, &mut far).await });
            }
        });
        a.heard_by(b.id).await;
        b.heard_by(a.id).await;
        proxy.abort();
        let ended = |heard| matches!(heard, OwnerCall::ProcessEnded(_)).then_some(());
        // 400 ms is long enough for several reconnects to be refused.
        let early = tokio::time::timeout(Duration::from_millis(400), a.wait("the end", ended));
        assert!(early.await.is_err());
        b.stop().await;
        a.wait("the end", ended).await;
    });
}

/// Followers send no raft messages to each other, so between followers only a lost stream can show
/// up as a send failure.
#[test]
fn a_lost_stream_counts_as_a_failure_to_send() {
    run(async {
        let (mut a, mut b) = pair().await;
        b.stop().await;
        a.wait("the loss", |heard| match heard {
            OwnerCall::Log(Event::StreamLost { writes: true, .. }) => Some(()),
            _ => None,
        })
        .await;
        assert!(a.transport.stats().peers[0].sent_failures > 0);
    });
}

#[test]
fn i2845_a_peer_that_is_away_is_reported_once_and_found_again() {
    run(async {
        let (mut a, mut old) = pair().await;
        let id = old.id;
        old.stop().await;
        let inactive = |heard| match heard {
            OwnerCall::Log(Event::Inactive { member, .. }) => Some(member),
            _ => None,
        };
        assert_eq!(a.wait("the end", inactive).await, id);
        assert_eq!(a.transport.active_since(id), None);
        a.transport.send(vec![append(a.id, id, 0, Bytes::new())]);
        let mut warnings = 0;
        a.wait("a report", |heard| {
            warnings += usize::from(matches!(heard, OwnerCall::Log(Event::Inactive { .. })));
            matches!(heard, OwnerCall::Unreachable(member) if member == id).then_some(())
        })
        .await;
        assert_eq!(warnings, 0);
        // The peer comes back at another address, with the same member ID.
        let mut b = Member::new(id).await;
        b.knows(&a);
        a.knows(&b);
        b.heard_by(a.id).await;
        a.heard_by(id).await;
        assert_eq!(a.transport.stats().peers[0].disconnected, 1);
    });
}

/// Opens a raft stream with a raw HTTP request, and reads the response headers.
async fn open(member: &Member, from: u64, kind: &str) -> TcpStream {
    let address = member.url.strip_prefix("http://").expect("plain");
    let mut socket = TcpStream::connect(address).await.expect("it listens");
    let request = format!(
        "GET /raft/stream/{kind}/{from:x} HTTP/1.1\r\nHost: {address}\r\nX-Server-From: {from:x}\r\n\
         X-Server-Version: 3.7.1\r\nX-Min-Cluster-Version: 3.0.0\r\nX-Etcd-Cluster-ID: {CLUSTER:x}\r\n\
         X-Raft-To: {:x}\r\n\r\n",
        member.id
    );
    socket.write_all(request.as_bytes()).await.expect("it reads");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(socket.read_u8().await.expect("an answer"));
    }
    let head = String::from_utf8(head).expect("text");
    assert!(head.starts_with("HTTP/1.1 200 OK"), "{head}");
    socket
}

#[test]
fn the_newest_stream_wins() {
    run(async {
        let mut a = Member::new(0xa).await;
        // The peer opens streams, but accepts no connections.
        let closed = Closed::new();
        a.transport.set_peer(0xb, vec![closed.url.clone()]);
        let mut old = open(&a, 0xb, "message").await;
        let mut new = open(&a, 0xb, "message").await;
        let is_closed =
            |heard| matches!(heard, OwnerCall::Log(Event::StreamClosed { .. })).then_some(());
        a.wait("the old one's end", is_closed).await;
        let mut rest = Vec::new();
        a.transport.send(vec![message(MessageType::MsgHeartbeat, a.id, 0xb, 1)]);
        // In chunked encoding, a chunk of length zero ends the body.
        while !rest.ends_with(b"0\r\n\r\n") {
            rest.push(old.read_u8().await.expect("a good end"));
        }
        assert_eq!(rest, b"0\r\n\r\n");
        new.read_u8().await.expect("the message");
    });
}

#[test]
fn i22051_a_peer_that_stops_reading_disturbs_no_other() {
    run(async {
        let change =
            |settings: &mut etch_raft_transport::Settings| settings.append_queue_bytes = 1 << 20;
        let mut a = Member::with(0xa, change, false).await;
        let mut b = Member::new(0xb).await;
        a.knows(&b);
        b.knows(&a);
        a.heard_by(b.id).await;
        let closed = Closed::new();
        a.transport.set_peer(0xdead, vec![closed.url.clone()]);
        let _deaf = open(&a, 0xdead, "msgapp").await;
        let data = Bytes::from(vec![0; 256 * 1024]);
        for index in 0..200 {
            let to_both = [0xdead, b.id].map(|to| append(a.id, to, index, data.clone()));
            a.transport.send(to_both.to_vec());
            assert_eq!(b.message().await.index(), index);
        }
        let mut heard: BTreeMap<&str, usize> = BTreeMap::new();
        a.wait("the end of the connection", |event| {
            let what = match event {
                OwnerCall::Unreachable(0xdead) => "unreachable",
                OwnerCall::Unreachable(_) => panic!("{event:?}"),
                OwnerCall::Log(Event::Dropped { .. }) => "dropped",
                OwnerCall::Log(Event::StreamLost { member: 0xdead, writes: true, .. }) => "lost",
                _ => return None,
            };
            *heard.entry(what).or_default() += 1;
            (what == "lost").then_some(())
        })
        .await;
        assert!(heard["unreachable"] > 100, "{heard:?}");
        assert_eq!(heard["dropped"], 1, "one line, not one for each message");
    });
}

/// A former leader forwards a follower's proposal under that follower's ID.
#[test]
fn a_proposal_may_come_by_way_of_another_member() {
    run(async {
        let (a, mut b) = pair().await;
        let proposal = message(MessageType::MsgProp, 0xc, b.id, 0);
        a.transport.send(vec![proposal.clone()]);
        assert_eq!(b.message().await, proposal);
    });
}

#[test]
fn what_no_peer_may_send_never_reaches_raft() {
    run(async {
        let (a, mut b) = pair().await;
        let gap = Entry::normal(1, 9, Bytes::new());
        let good = message(MessageType::MsgTimeoutNow, a.id, b.id, 1);
        a.transport.send(vec![
            message(MessageType::MsgHup, a.id, b.id, 1),
            message(MessageType::MsgStorageAppend, a.id, b.id, 1),
            message(MessageType::MsgHeartbeat, 0xc, b.id, 1),
            message(MessageType::MsgHeartbeat, b.id, b.id, 1),
            good.clone(),
        ]);
        assert_eq!(b.message().await, good);
        assert_eq!(b.transport.stats().peers[0].received_failures, 4);
        // An append with a gap in its entry indexes makes the receiver close the stream and
        // reconnect.
        let broken = Message { entries: vec![gap], ..append(a.id, b.id, 3, Bytes::new()) };
        a.transport.send(vec![broken]);
        b.wait("the stream's end", |heard| match heard {
            OwnerCall::Log(Event::StreamLost { error, .. }) => {
                error.contains("entry 9").then_some(())
            }
            OwnerCall::Message(message) => panic!("{message:?}"),
            _ => None,
        })
        .await;
    });
}
