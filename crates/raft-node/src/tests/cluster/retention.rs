//! The entries that a leader keeps for members that are behind.

use super::*;

impl Cluster {
    /// The last entry that the leader has dropped.
    fn compacted(&self) -> u64 {
        self.members[0].node.raft.log().compacted()
    }

    fn kept_after(&self, member: u64) -> Option<u64> {
        self.members[0].node.retention.kept_after(member)
    }

    /// Delivers a message of the last member, which is otherwise disconnected.
    fn hear(&mut self, kind: MessageType, index: u64) {
        let said = Message {
            r#type: Some(kind.into()),
            from: Some(self.id(2)),
            to: Some(self.id(0)),
            term: Some(self.members[0].node.view().term()),
            index: Some(index),
            ..Message::default()
        };
        self.members[0].node.step(said).expect("a valid message");
        self.exchange(&[0, 1]);
    }

    /// Delivers to the leader an acknowledgement of `index` from the last member.
    fn confirm(&mut self, index: u64) {
        self.hear(MessageType::MsgAppResp, index);
    }
}

/// Catching up with the writes made during a snapshot transfer may take long.
#[test]
fn i2698_the_log_is_kept_for_as_long_as_a_member_catches_up() {
    let mut cluster = Cluster::new();
    cluster.fall_behind();
    let slow = cluster.id(2);
    let from = cluster.kept_after(slow).expect("a snapshot is sent");
    cluster.members[0].node.snapshot_sent(slow, true);
    for round in 1..=10 {
        for caller in 0..10 {
            cluster.put(0, &[0, 1], 1000 + 10 * round + caller);
        }
        cluster.members[0].now_ms += 20_000;
        cluster.confirm(from + u64::from(round));
        let needs = from + u64::from(round);
        assert!(cluster.compacted() <= needs, "{needs} of {} is gone", cluster.compacted());
    }
    let last = cluster.members[0].node.raft.log().last();
    cluster.confirm(last);
    cluster.members[0].now_ms += 40_000;
    cluster.exchange(&[0, 1]);
    assert!(cluster.kept_after(cluster.id(2)).is_none(), "it has all that there is");
    assert_eq!(cluster.compacted(), last - 5);
}

/// A live member may acknowledge nothing during a B+tree commit, which can outlast the retention
/// timeout.
#[test]
fn the_log_is_kept_for_a_member_that_is_there_and_confirms_nothing() {
    let mut cluster = Cluster::new();
    cluster.fall_behind();
    let slow = cluster.id(2);
    let from = cluster.kept_after(slow).expect("a snapshot is sent");
    cluster.members[0].node.snapshot_sent(slow, true);
    for round in 1..=10 {
        for caller in 0..10 {
            cluster.put(0, &[0, 1], 1000 + 10 * round + caller);
        }
        cluster.members[0].now_ms += 5000;
        cluster.hear(MessageType::MsgHeartbeatResp, 0);
    }
    assert!(cluster.compacted() <= from, "{from} of {} is gone", cluster.compacted());
    for _ in 0..20 {
        cluster.members[0].now_ms += 5000;
        cluster.exchange(&[0, 1]);
    }
    assert!(cluster.kept_after(cluster.id(2)).is_none(), "it is silent");
}

/// Once the entries after the snapshot are dropped, the later ones are useless to that member.
#[test]
fn i4055_a_transfer_that_never_ends_fills_no_memory() {
    const ROOM: usize = 5000;
    let mut cluster = Cluster::new();
    cluster.fall_behind();
    let slow = cluster.id(2);
    for caller in 500..510 {
        cluster.put(0, &[0, 1], caller);
    }
    let leader = &mut cluster.members[0].node;
    leader.config.log_bytes = ROOM;
    // Another member is not as far behind.
    let next = leader.view().applied();
    leader.retention.snapshot_began(9, next);
    let held = |cluster: &Cluster| cluster.members[0].node.raft.log().bytes();
    let mut caller = 1000;
    for late in [slow, 9] {
        while cluster.kept_after(late).is_some() {
            assert!(cluster.compacted() <= next, "the furthest behind is given up first");
            cluster.put(0, &[0, 1], caller);
            assert!(held(&cluster) < ROOM + 1000, "{} bytes are held", held(&cluster));
            caller += 1;
        }
    }
    for _ in 0..100 {
        cluster.put(0, &[0, 1], caller);
        caller += 1;
    }
    let log = cluster.members[0].node.raft.log();
    assert_eq!(log.last() - log.compacted(), 5);
}

/// Under load, many entries are written during a short stall of one disk.
#[test]
fn i2698_a_member_that_lags_for_a_moment_needs_no_snapshot() {
    let mut cluster = Cluster::new();
    for caller in 0..40 {
        cluster.put(0, &[0, 1], caller);
    }
    cluster.members[0].now_ms += 100;
    cluster.exchange(&[0, 1, 2]);
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
    assert!(cluster.kept_after(cluster.id(2)).is_none(), "a snapshot is sent");
}
