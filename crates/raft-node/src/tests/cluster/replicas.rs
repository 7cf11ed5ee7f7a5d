//! A source or a replica, with the other end of the link played by the test.

use etch_state::digest::Digest;

use super::*;
use crate::replica::{DropReason, End, Heartbeat, Message as Link, Resume, hash};
use crate::tuning::{FEED_DROP_REPORT_INTERVAL_MS, FEED_PROPOSAL_BYTES_MAX, FEED_RETENTION_MS};

impl World {
    /// A replica that follows a source on link 1.
    fn replica() -> Self {
        let mut world = World::start(MemDisk::new(), &recovery_of(0));
        world.node.follower = Some(Default::default());
        world.node.follow(1);
        world.hear_replica(1, Link::Heartbeat(Heartbeat { leader: 5, ..Heartbeat::default() }));
        world
    }

    /// The `Resume` message of a replica that has the same entries and the same clock.
    fn position(&self) -> Resume {
        let digest = self.node.state().digests().latest();
        let hash = self.node.raft.entry(digest.index).as_ref().and_then(hash);
        Resume { time_ms: self.now_ms, digest, term: self.node.view().position().term, hash }
    }

    fn hear_replica(&mut self, link: u64, message: Link) {
        self.node.advance(self.now_ms);
        self.node.step_link(link, message);
        self.turn();
    }

    /// Resumes a replica at `position`. Returns the reason if the source refuses.
    fn resume(&mut self, link: u64, position: Resume) -> Option<End> {
        self.hear_replica(link, Link::Resume(position));
        self.link_end()
    }

    fn reported_drops(&mut self) -> Vec<(DropReason, u64)> {
        let drops = self.out.notes.drain(..).filter_map(|note| match note {
            Note::ReplicaProposalsDropped(why, count) => Some((why, count)),
            _ => None,
        });
        drops.collect()
    }

    fn link_end(&mut self) -> Option<End> {
        self.out.links.drain(..).find_map(|(_, message)| match message {
            Link::End(why) => Some(why),
            _ => None,
        })
    }
}

impl Cluster {
    /// The last member has a replica on link 1.
    fn with_replica() -> Self {
        let mut cluster = Cluster::new();
        let position = cluster.members[2].position();
        assert_eq!(cluster.members[2].resume(1, position), None);
        cluster
    }

    /// Delivers a put that the read replica sent `age_ms` ago, and returns whether the cluster
    /// applies the put.
    fn passes_put(&mut self, age_ms: u64) -> bool {
        self.passes_bound_put(age_ms, None)
    }

    fn passes_bound_put(&mut self, age_ms: u64, bound_to: Option<u64>) -> bool {
        let entries = vec![put_entry(0)];
        let before = self.members[0].revision();
        let sent_ms = self.members[2].now_ms - age_ms;
        self.members[2].hear_replica(1, Link::Propose { time_ms: sent_ms, bound_to, entries });
        self.wait(200, ALL);
        self.members[0].revision() > before
    }

    /// Lets parts of a message arrive for this long, 200 ms apart.
    fn receive_parts(&mut self, ms: u64) {
        for _ in 0..ms / 200 {
            self.members[2].hear_replica(1, Link::Partial);
            self.wait(200, ALL);
        }
    }
}

fn put_entry(value_bytes: usize) -> raftpb::Entry {
    let put =
        PutRequest { key: "key".into(), value: vec![0; value_bytes].into(), ..<_>::default() };
    let header = Header { id: 1, ..Header::default() };
    let data =
        etch_api::internal::encode_entry_from(&header, RequestKind::Put, &put.encode_to_vec());
    raftpb::Entry { data: Some(data), ..Default::default() }
}

/// A replica whose source is on link 1, and which has a replica of its own on link 2.
struct Relay(World);

impl Relay {
    /// The relay has already forwarded one proposal, which fills its window.
    fn with_full_window() -> Self {
        let mut relay = Self(World::replica());
        assert_eq!(relay.0.resume(2, relay.0.position()), None);
        relay.propose(0);
        assert_eq!(relay.sent(), (1, 1));
        relay
    }

    /// Delivers a proposal of the size of the window, which was sent `age_ms` ago.
    fn propose(&mut self, age_ms: u64) {
        let entries = vec![put_entry(FEED_PROPOSAL_BYTES_MAX)];
        let time_ms = self.0.now_ms - age_ms;
        self.0.hear_replica(2, Link::Propose { time_ms, bound_to: None, entries });
    }

    /// Lets time pass, with a heartbeat of the source at each tick.
    fn wait(&mut self, ms: u64, leader: u64) {
        for _ in 0..ms / 100 {
            self.0.now_ms += 100;
            self.0.hear_replica(1, Link::Heartbeat(Heartbeat { leader, ..Heartbeat::default() }));
        }
    }

    fn open_window(&mut self) {
        self.0.hear_replica(1, Link::Received(put_entry(FEED_PROPOSAL_BYTES_MAX).data().len()));
    }

    /// How many proposals the relay has forwarded, and how many it has confirmed, since the last call.
    fn sent(&mut self) -> (usize, usize) {
        let (mut forwarded, mut confirmed) = (0, 0);
        for sent in self.0.out.links.drain(..) {
            match sent {
                (1, Link::Propose { entries, .. }) => forwarded += entries.len(),
                (2, Link::Received(bytes)) => confirmed += bytes,
                _ => {}
            }
        }
        let size = put_entry(FEED_PROPOSAL_BYTES_MAX).data().len();
        assert_eq!(confirmed % size, 0);
        (forwarded, confirmed / size)
    }
}

#[test]
fn little_is_kept_and_sent_for_a_replica_that_does_not_acknowledge() {
    const MIB: usize = 1 << 20;
    let recovery = Recovery { memory: MemoryShares(1), ..recovery() };
    let log_bytes = 20 * MIB;
    let max_request_bytes = 2 * MIB;
    let peer_queue_bytes = 4 * MIB;
    let config = |id| Config { log_bytes, max_request_bytes, peer_queue_bytes, ..config(id) };
    let mut world = World::start_with(MemDisk::new(), &recovery, config);
    world.settle();
    assert_eq!(world.resume(1, world.position()), None);
    let put = PutRequest { key: "k".into(), value: vec![1; MIB].into(), ..PutRequest::default() };
    let mut most = 0;
    for _ in 0..12 {
        world.propose(&Header::default(), RequestKind::Put, &put.encode_to_vec());
        world.settle();
        most = most.max(world.node.raft.log().bytes());
    }
    assert_eq!(world.revision(), 13, "the source does not wait");
    assert!((9 * MIB..=log_bytes / 2).contains(&most), "{most} bytes were kept");
    let sent = world.out.links.iter().filter(|(_, m)| matches!(m, Link::Entries(_))).count();
    assert!((1..=4).contains(&sent), "{sent} entries were sent");
    for _ in 0..sent {
        world.propose(&Header::default(), RequestKind::Put, &put.encode_to_vec());
        world.settle();
    }
    assert_eq!((world.link_end(), world.node.raft.log().bytes()), (Some(End::Behind), 0));
}

#[test]
fn entries_are_kept_for_the_same_time_after_each_closed_link() {
    let mut world = World::open(MemDisk::new());
    let [first, second] = [1, 2].map(|link| {
        let position = world.position();
        assert_eq!(world.resume(link, position), None);
        world.node.link_closed(link);
        (0..3).for_each(|caller| world.put("key", caller));
        world.now_ms += FEED_RETENTION_MS * 2 / 3;
        world.settle();
        position
    });
    assert_eq!([world.resume(3, first), world.resume(4, second)], [Some(End::Behind), None]);
}

#[test]
fn a_source_without_the_entry_still_compares_the_digest() {
    let mut world = World::open(MemDisk::new());
    let mut position = world.position();
    (0..3).for_each(|caller| world.put("key", caller));
    world.settle();
    world.turn();
    assert_eq!(world.resume(1, position), Some(End::Behind));
    position.digest.keys ^= 1;
    assert_eq!(world.resume(2, position), Some(End::Differs));
}

#[test]
fn a_paused_source_drops_the_proposals_that_waited_for_it() {
    let mut cluster = Cluster::with_replica();
    assert!(cluster.passes_put(0));
    cluster.members[2].now_ms += 5000;
    assert_eq!([5000, 1500, 500].map(|age_ms| cluster.passes_put(age_ms)), [false, false, true]);
}

#[test]
fn the_transfer_of_a_proposal_and_of_earlier_ones_is_no_lateness() {
    let mut cluster = Cluster::with_replica();
    cluster.receive_parts(3000);
    assert_eq!([3000, 3200].map(|age_ms| cluster.passes_put(age_ms)), [true, true]);
}

#[test]
fn a_proposal_is_dropped_if_its_transfer_stalls_or_outlasts_its_call() {
    let mut cluster = Cluster::with_replica();
    cluster.receive_parts(200);
    cluster.wait(1000, ALL);
    cluster.receive_parts(200);
    assert!(!cluster.passes_put(1400));
    assert!(cluster.passes_put(0));
    let timeout_ms = config(0).request_timeout_ms;
    cluster.receive_parts(timeout_ms);
    assert!(!cluster.passes_put(timeout_ms));
}

#[test]
fn a_relay_keeps_a_proposal_that_waits_for_its_window_and_confirms_it_when_it_leaves() {
    let mut relay = Relay::with_full_window();
    relay.propose(0);
    relay.wait(3000, 5);
    assert_eq!(relay.sent(), (0, 0));
    relay.open_window();
    assert_eq!(relay.sent(), (1, 1));
    relay.wait(3000, 5);
    assert_eq!((relay.sent(), relay.0.reported_drops()), ((0, 0), Vec::new()));
}

#[test]
fn short_pauses_of_a_relay_do_not_add_up_to_lateness() {
    let mut relay = Relay::with_full_window();
    relay.propose(0);
    for _ in 0..8 {
        relay.0.now_ms += 300;
        relay.wait(100, 5);
    }
    relay.open_window();
    assert_eq!((relay.sent(), relay.0.reported_drops()), ((1, 1), Vec::new()));
}

#[test]
fn a_proposal_keeps_its_age_when_a_relay_forwards_it() {
    let mut relay = Relay::with_full_window();
    relay.propose(0);
    relay.wait(3000, 5);
    relay.open_window();
    let now_ms = relay.0.now_ms;
    let times = relay.0.out.links.drain(..).filter_map(|(_, message)| match message {
        Link::Propose { time_ms, .. } => Some(time_ms),
        _ => None,
    });
    assert_eq!(times.map(|time_ms| now_ms - time_ms).collect::<Vec<_>>(), [3000]);
}

#[test]
fn a_relay_with_a_full_window_drops_old_proposals_and_confirms_them_once() {
    let check = |why, delay: fn(&mut Relay)| {
        let mut relay = Relay::with_full_window();
        delay(&mut relay);
        relay.wait(100, 5);
        relay.open_window();
        relay.wait(1000, 5);
        assert_eq!((relay.sent(), relay.0.reported_drops()), ((0, 1), vec![(why, 1)]));
    };
    // The window stays full.
    check(DropReason::TimedOut, |relay| {
        relay.propose(0);
        relay.wait(config(0).request_timeout_ms, 5);
    });
    // The cluster has no leader.
    check(DropReason::Late, |relay| {
        relay.propose(0);
        relay.wait(500, 0);
        relay.wait(100, 5);
        relay.wait(700, 0);
    });
    // The relay is paused.
    check(DropReason::Late, |relay| {
        relay.propose(0);
        relay.0.now_ms += 2000;
    });
    // The proposal arrives late.
    check(DropReason::Late, |relay| {
        relay.wait(1500, 5);
        relay.propose(1500);
    });
}

#[test]
fn a_source_reports_dropped_proposals_at_a_limited_rate() {
    let mut relay = Relay::with_full_window();
    relay.open_window();
    relay.wait(1500, 5);
    (0..3).for_each(|_| relay.propose(1500));
    assert_eq!((relay.sent(), relay.0.reported_drops()), ((0, 3), vec![(DropReason::Late, 1)]));
    relay.wait(FEED_DROP_REPORT_INTERVAL_MS, 5);
    assert_eq!(relay.0.reported_drops(), [(DropReason::Late, 2)]);
}

/// invariant I13: the source cannot know whether the replica's client still waits.
#[test]
fn a_write_waits_in_the_replica_while_the_source_is_cut_off() {
    let mut cluster = Cluster::with_replica();
    let mut replica = World::replica();
    cluster.members[2].node.set_connected(Vec::new());
    for is_connected in [false, true] {
        cluster.wait(200, ALL);
        let mut sent = cluster.members[2].out.links.drain(..).map(|(_, message)| message);
        let heartbeat = sent.rfind(|message| matches!(message, Link::Heartbeat(_)));
        drop(sent);
        // The replica of this test has the id of the cluster's leader.
        let Some(Link::Heartbeat(mut heartbeat)) = heartbeat else { panic!("no heartbeat") };
        heartbeat.leader += 1;
        heartbeat.connected_ms.iter_mut().for_each(|(peer, _)| *peer += 1);
        replica.hear_replica(1, Link::Heartbeat(heartbeat));
        replica.put("key", is_connected.into());
        replica.settle();
        let has_left = replica.out.links.iter().any(|(_, m)| matches!(m, Link::Propose { .. }));
        assert_eq!(has_left, is_connected);
        cluster.connect(2, true);
    }
}

#[test]
fn a_source_passes_the_term_of_a_proposal_on() {
    let mut cluster = Cluster::new();
    let position = cluster.members[2].position();
    cluster.members[2].hear_replica(1, Link::Resume(position));
    let term = cluster.members[2].node.view().term();
    let announced = cluster.members[2].out.links.drain(..).find_map(|(_, message)| match message {
        Link::Heartbeat(heartbeat) => heartbeat.proposal_term,
        _ => None,
    });
    assert_eq!(announced, Some(term));
    assert!(cluster.passes_bound_put(0, announced));
    let next = cluster.id(1);
    assert_eq!(cluster.members[0].node.transfer_leadership(next, Initiator::Leader), Ok(()));
    cluster.wait(200, ALL);
    assert_eq!([term, term + 1].map(|to| cluster.passes_bound_put(0, Some(to))), [false, true]);
}

#[test]
fn a_replica_binds_proposals_only_to_the_term_that_its_current_source_allows() {
    let mut replica = World::replica();
    for (link, term, proposal_term) in [(2, 9, Some(9)), (3, 9, None), (4, 7, Some(7))] {
        replica.node.follow(link);
        let heartbeat = Heartbeat { leader: 5, term, proposal_term, ..Heartbeat::default() };
        replica.hear_replica(link, Link::Heartbeat(heartbeat));
        replica.put("key", link as u32);
        replica.settle();
        let sent = replica.out.links.drain(..).find_map(|(_, message)| match message {
            Link::Propose { bound_to, .. } => Some(bound_to),
            _ => None,
        });
        assert_eq!(sent, Some(proposal_term));
    }
}

#[test]
fn the_proposals_of_a_replica_do_not_wait_for_the_wal_of_a_follower() {
    let mut cluster = Cluster::with_replica();
    cluster.members[2].log_stalls = true;
    cluster.put(0, ALL, 1);
    // The follower's own put is lost, so its batch stays in flight during the WAL write.
    cluster.members[2].put("own", 2);
    cluster.turn(2);
    assert_eq!(cluster.take(MessageType::MsgProp).len(), 1);
    assert!(cluster.passes_put(0));
}

#[test]
fn a_source_whose_disk_hangs_dismisses_its_replicas() {
    let mut cluster = Cluster::with_replica();
    cluster.members[2].log_stalls = true;
    cluster.put(0, ALL, 1);
    cluster.wait(config(0).request_timeout_ms, ALL);
    assert_eq!(cluster.members[2].link_end(), None);
    cluster.wait(100, ALL);
    assert_eq!(cluster.members[2].link_end(), Some("the source's disk hangs".into()));
}

#[test]
fn a_replica_whose_clock_stood_still_soon_writes_again() {
    let mut cluster = Cluster::with_replica();
    cluster.wait(5000, ALL);
    assert!(!cluster.passes_put(5000));
    assert!((0..25).any(|_| cluster.passes_put(5000)));
}

#[test]
fn the_same_index_and_term_with_another_entry_is_another_history() {
    let [mut ours, theirs] = [1, 2].map(|seed| {
        let mut cluster = Cluster::with_config(|id| Config { seed, ..config(id) });
        cluster.put(0, ALL, 1);
        cluster.members.swap_remove(0)
    });
    let position = ours.position();
    let other = theirs.position();
    assert_eq!((position.digest, position.term), (other.digest, other.term));
    assert_eq!(ours.resume(1, other), Some(End::OtherHistory));
    let mut damaged = position;
    damaged.digest.keys ^= 1;
    assert_eq!(ours.resume(2, damaged), Some(End::Differs));
    assert_eq!(ours.resume(3, position), None);
}

#[test]
fn a_replica_resumes_at_an_entry_that_its_source_has_applied_and_not_written() {
    let mut cluster = Cluster::new();
    cluster.members[2].log_stalls = true;
    (1..=3).for_each(|caller| cluster.put(0, ALL, caller));
    let position = cluster.members[0].position();
    let source = &mut cluster.members[2];
    assert!(source.node.raft.log().last() < position.digest.index);
    assert_eq!(source.resume(1, position), None);
}

/// A replica's read-index requests have no deadline, and a learner that is cut off would repeat
/// their round for ever.
#[test]
fn the_reads_of_a_replica_end_with_its_link() {
    let source = &mut Cluster::with_replica().members[2];
    source.hear_replica(1, Link::Read(7));
    assert!(source.node.has_read_round());
    source.node.link_closed(1);
    assert!(!source.node.has_read_round());
}

/// A replica disconnects from a source whose replication chain includes the replica itself. A
/// source admits a replica only after a linearizable read, so such a cycle forms only if two
/// replicas admit each other at once.
#[test]
fn a_replica_leaves_a_source_that_follows_it() {
    let mut world = World::replica();
    let path = vec![5, world.node.id(), 6];
    world.hear_replica(1, Link::Heartbeat(Heartbeat { leader: 5, path, ..Heartbeat::default() }));
    assert_eq!(world.link_end(), Some("the sources form a circle".into()));
}

#[test]
fn proposals_beyond_the_window_wait_in_the_replica_where_they_can_be_canceled() {
    let mut replica = World::replica();
    let mut source = World::open(MemDisk::new());
    assert_eq!(source.resume(1, source.position()), None);
    let key = "k".repeat(4000);
    (0..200).for_each(|caller| replica.put(&key, caller));
    for round in 0..4 {
        replica.settle();
        CANCELED.with_borrow_mut(|canceled| canceled.extend([199]));
        let mut bytes = 0;
        for (link, message) in replica.out.links.drain(..) {
            let Link::Propose { bound_to, entries, .. } = message else { continue };
            bytes += entries.len() * key.len();
            source.hear_replica(link, Link::Propose { time_ms: source.now_ms, bound_to, entries });
        }
        assert!(bytes <= FEED_PROPOSAL_BYTES_MAX + key.len(), "{bytes} bytes in round {round}");
        source.settle();
        for (link, message) in source.out.links.drain(..) {
            if matches!(message, Link::Received(_)) {
                replica.hear_replica(link, message);
            }
        }
    }
    assert_eq!(source.revision(), 1 + 199);
}

#[test]
fn a_replica_waits_for_a_slow_source_only_until_its_first_entries() {
    let mut replica = World::replica();
    for end in [None, Some("no read index within the request timeout".into())] {
        replica.node.read(7);
        for _ in 0..10 {
            replica.hear_replica(1, Link::Partial);
            replica.settle();
        }
        assert_eq!(replica.link_end(), end);
        replica.hear_replica(1, Link::Entries(Vec::new()));
    }
}

#[test]
fn a_source_ends_the_link_of_a_replica_that_acknowledges_another_digest() {
    let mut source = World::open(MemDisk::new());
    assert_eq!(source.resume(1, source.position()), None);
    let same = source.position().digest;
    let other = Digest { keys: same.keys ^ 1, ..same };
    let unknown = Digest { index: same.index + 100, ..other };
    for (digests, end) in
        [(vec![same], None), (vec![unknown], None), (vec![unknown, other], Some(End::Differs))]
    {
        source.hear_replica(1, Link::Ack { time_ms: source.now_ms, index: same.index, digests });
        assert_eq!(source.link_end(), end);
    }
}
