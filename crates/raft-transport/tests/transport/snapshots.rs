//! Tests that a snapshot arrives completely or fails, and that its outcome is reported exactly
//! once.

use std::io;
use std::task::{Context, Poll};

use bytes::Bytes;
use etch_api::pb::raftpb::{ConfState, Message, MessageType, Snapshot};
use etch_raft_transport::{Event, SnapshotSource};

use crate::member::{Closed, Member, OwnerCall, Pieces, message, run};

pub fn snapshot(from: u64, to: u64) -> Message {
    let conf_state = ConfState::simple(vec![from, to], Vec::new());
    let snapshot = Some(Snapshot::of(7, 1, conf_state, Bytes::from_static(b"{}")));
    Message { snapshot, ..message(MessageType::MsgSnap, from, to, 1) }
}

fn source(count: usize, breaks: bool) -> Box<Pieces> {
    Box::new(Pieces { piece: Bytes::from(vec![5; 60_000]), count, breaks })
}

pub fn report(heard: OwnerCall) -> Option<bool> {
    if let OwnerCall::SnapshotSent(0xb, delivered) = heard { Some(delivered) } else { None }
}

pub fn installed(heard: OwnerCall) -> Option<(Message, Result<Vec<u8>, String>)> {
    if let OwnerCall::Installed(message, end) = heard { Some((message, end)) } else { None }
}

/// Checks that no snapshot was reported twice.
async fn no_more_reports(mut member: Member) {
    let rest = member.stop().await;
    assert!(!rest.iter().any(|heard| matches!(heard, OwnerCall::SnapshotSent(..))), "{rest:?}");
}

#[test]
fn a_snapshot_arrives_whole() {
    run(async {
        let mut a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        a.knows(&b);
        // The snapshot's own term is 1, so this must not abort it.
        a.transport.end_snapshots_before(1);
        a.transport.send_snapshot(snapshot(a.id, b.id), source(100, false));
        let (message, database) = b.wait("the snapshot", installed).await;
        assert_eq!(message, snapshot(a.id, b.id));
        assert_eq!(database.expect("whole"), vec![5; 6_000_000]);
        assert!(a.wait("the report", report).await);
        let sent = a.transport.stats().peers[0].snapshots_sent.clone();
        assert_eq!((sent.successes, sent.failures, sent.in_flight), (1, 0, 0));
        no_more_reports(a).await;
    });
}

#[test]
fn i21418_a_snapshot_that_breaks_off_is_not_taken_for_whole() {
    run(async {
        let mut a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        a.knows(&b);
        a.transport.send_snapshot(snapshot(a.id, b.id), source(200, true));
        let (_, database) = b.wait("the snapshot", installed).await;
        database.expect_err("it broke off");
        assert!(!a.wait("the report", report).await);
        no_more_reports(a).await;
    });
}

#[test]
fn a_snapshot_that_is_refused_is_reported() {
    run(async {
        let mut a = Member::new(0xa).await;
        let b = Member::with(0xb, |_| {}, true).await;
        a.knows(&b);
        a.transport.send_snapshot(snapshot(a.id, b.id), source(100, false));
        assert!(!a.wait("the report", report).await);
        no_more_reports(a).await;
    });
}

/// Proposals are forwarded only to reachable members, so open streams must keep the peer reachable.
#[test]
fn a_snapshot_that_is_refused_leaves_the_peer_active() {
    run(async {
        let mut a = Member::new(0xa).await;
        let mut b = Member::with(0xb, |_| {}, true).await;
        a.knows(&b);
        b.knows(&a);
        a.heard_by(b.id).await;
        b.heard_by(a.id).await;
        a.transport.send_snapshot(snapshot(a.id, b.id), source(100, false));
        assert!(!a.wait("the report", report).await);
        assert!(a.transport.active_since(b.id).is_some());
    });
}

#[test]
fn i10225_a_snapshot_to_nobody_and_one_at_the_end_are_reported() {
    run(async {
        let mut a = Member::new(0xa).await;
        a.transport.send_snapshot(snapshot(a.id, 0xb), source(1, false));
        assert!(!a.wait("the report", report).await);
        // A `MsgSnap` passed to `send` has no database, so it is reported as not delivered.
        let closed = Closed::new();
        a.transport.set_peer(0xb, vec![closed.url.clone()]);
        a.transport.send(vec![snapshot(a.id, 0xb)]);
        assert!(!a.wait("the report", report).await);
        a.transport.send_snapshot(snapshot(a.id, 0xb), source(1, false));
        let rest = a.stop().await;
        let reports: Vec<bool> = rest.into_iter().filter_map(report).collect();
        assert_eq!(reports, [false]);
    });
}

/// A snapshot source that stays pending forever.
struct Endless;

impl SnapshotSource for Endless {
    fn size(&self) -> u64 {
        1
    }

    fn poll_next(&mut self, _cx: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        Poll::Pending
    }
}

#[test]
fn a_snapshot_for_which_there_is_no_thread_is_reported() {
    run(async {
        let mut a = Member::new(0xa).await;
        let b = Member::new(0xb).await;
        a.knows(&b);
        a.runs_out_of_threads();
        a.transport.send_snapshot(snapshot(a.id, b.id), source(1, false));
        assert!(!a.wait("the report", report).await);
        no_more_reports(a).await;
    });
}

/// A leader that loses its term aborts its snapshot transfer. The next leader sends its own
/// snapshot, and two concurrent transfers would delay the follower's recovery.
#[test]
fn a_snapshot_ends_with_the_leadership() {
    run(async {
        let mut a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        a.knows(&b);
        b.knows(&a);
        a.heard_by(b.id).await;
        b.heard_by(a.id).await;
        a.transport.send_snapshot(snapshot(a.id, b.id), Box::new(Endless));
        let begins = |heard: OwnerCall| match heard {
            OwnerCall::Log(Event::SnapshotReceiving { .. }) => Some(()),
            _ => None,
        };
        b.wait("the beginning", begins).await;
        a.transport.end_snapshots_before(2);
        let ends = |heard: OwnerCall| match heard {
            OwnerCall::Log(Event::SnapshotNotSent { error, .. }) => Some(error),
            _ => None,
        };
        assert_eq!(a.wait("the end", ends).await, "this member leads no more");
        assert!(!a.wait("the report", report).await);
        assert!(a.transport.active_since(b.id).is_some(), "it can be reached");
        let broken = b.wait("the break", installed).await.1.expect_err("it is not whole");
        assert!(!broken.contains("timeout"), "the sender has not hung up: {broken}");
        // A snapshot of the old term may become ready only after the term has ended. It must be
        // aborted too.
        a.transport.send_snapshot(snapshot(a.id, b.id), Box::new(Endless));
        assert!(!a.wait("the report of the late one", report).await);
    });
}
