//! The conditions of the renewal window (invariant I10), with leaders that pause and are replaced.

use etch_raft_node::Initiator;

use super::member::Process;
use super::*;

const LEASE: i64 = 1 << 40;
const TTL: i64 = 10;
const WINDOW: u64 = 300 * MS;

/// Returns a fast cluster with the default timeouts and one lease, and its leader.
fn with_lease() -> (World, usize) {
    let mut world = quiet();
    (world.params.node.heartbeat_ms, world.params.node.election_ms) = (100, 1000);
    (world.params.is_mixed, world.params.has_users) = (false, false);
    world.params.check_every = None;
    let delays = &mut world.params.delays;
    (delays.peer, delays.client, delays.sync) = (MS, MS, MS);
    (delays.disk_spikes, delays.late_proposals) = (0, 0);
    world.network = Network::new(1, &world.params);
    world.network.heal();
    world.run_to(8 * SECOND);
    // No client goes on with requests of its own.
    world.healed = true;
    let leader = world.leader().expect("there is one by now");
    world.grant(leader, LEASE);
    world.run_to(9 * SECOND);
    (world, leader)
}

fn read() -> Request {
    Request::Range(pb::RangeRequest { key: "k".into(), ..Default::default() })
}

impl World {
    fn process_of(&self, member: usize) -> &Process {
        self.running(member).expect("no member stops")
    }

    fn step_until(&mut self, is_done: impl Fn(&World) -> bool) {
        let deadline = self.now + 5 * SECOND;
        while !is_done(self) {
            assert!(self.now < deadline && self.violations.is_empty(), "{:?}", self.violations);
            self.step();
        }
    }

    fn grant(&mut self, member: usize, id: i64) {
        let outcome =
            self.ask_for(member, Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: TTL }));
        assert!(matches!(outcome, Outcome::Ok(_)), "{outcome:?}");
    }

    /// Ends the member's pause, and hands the member a renewal before any waiting message.
    fn begin_renewal(&mut self, member: usize, id: i64) -> usize {
        self.members[member].paused_until = 0;
        let operation =
            self.open(0, member, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }));
        self.arrive(operation);
        operation
    }

    /// Returns the TTL in the response to a renewal, or `None` if there is no response.
    fn renew(&mut self, member: usize, id: i64) -> Option<i64> {
        let operation = self.begin_renewal(member, id);
        match self.outcome_of(operation) {
            Outcome::Ok(Response::LeaseKeepAlive(response)) => Some(response.ttl),
            _ => None,
        }
    }

    /// Begins a new renewal window with a read, and returns a time just before its beginning.
    fn open_window(&mut self, leader: usize) -> u64 {
        let began = self.now;
        assert!(matches!(self.ask_for(leader, read()), Outcome::Ok(_)));
        began
    }

    /// Lets `old` hand over its leadership, and never learn the result. Returns the successor.
    fn hand_over_unnoticed(&mut self, old: usize) -> usize {
        let new = (old + 1) % 3;
        self.network.deafen(old, 3);
        self.tell(
            old,
            Command::TransferLeader(self.members[new].row.id, Initiator::Leader, Box::new(drop)),
        );
        self.step_until(|world| world.process_of(new).frontend().lessor.is_primary());
        new
    }

    fn pause_until(&mut self, member: usize, at: u64) {
        assert!(self.now < at, "the scenario is too slow");
        self.members[member].paused_until = at;
        self.run_to(at);
    }
}

#[test]
fn a_lease_that_a_replaced_leader_confirms_lives_for_its_ttl() {
    let (mut world, old) = with_lease();
    let began = world.open_window(old);
    let new = world.hand_over_unnoticed(old);
    world.pause_until(old, began + WINDOW - 20 * MS);
    let now_ms = world.members[new].now_ms(world.now);
    assert_eq!(world.renew(old, LEASE), Some(TTL), "no majority is asked");
    let left = world.process_of(new).frontend().lessor.times_left(now_ms);
    assert!(matches!(left[..], [(LEASE, ms)] if ms >= TTL as u64 * 1000), "{left:?}");
}

#[test]
fn heartbeats_keep_the_window_open() {
    let (mut world, leader) = with_lease();
    world.network.isolate(leader, 3);
    assert_eq!(world.renew(leader, LEASE), Some(TTL), "no majority is asked");
}

#[test]
fn the_window_ends_while_the_leader_is_paused() {
    let (mut world, old) = with_lease();
    let began = world.open_window(old);
    world.hand_over_unnoticed(old);
    world.pause_until(old, began + WINDOW + 20 * MS);
    assert_eq!(world.renew(old, LEASE), None);
}

#[test]
fn a_response_that_has_waited_for_a_paused_leader_opens_no_window() {
    let (mut world, old) = with_lease();
    let first = world.open(0, old, read());
    world.arrive(first);
    world.step_until(|world| world.process_of(old).node.has_read_round());
    world.members[old].paused_until = world.now + 2 * WINDOW;
    world.run_to(world.now + WINDOW);
    world.network.isolate(old, 3);
    assert!(matches!(world.outcome_of(first), Outcome::Ok(_)), "the round has succeeded");
    assert_eq!(world.renew(old, LEASE), None);
}

#[test]
fn a_round_without_a_majority_opens_no_window() {
    let (mut world, old) = with_lease();
    world.hand_over_unnoticed(old);
    world.run_to(world.now + WINDOW + 20 * MS);
    world.begin_renewal(old, LEASE);
    world.step_until(|world| world.process_of(old).node.has_read_round());
    assert_eq!(world.renew(old, LEASE), None);
}

#[test]
fn a_round_of_an_earlier_term_opens_no_window() {
    let (mut world, old) = with_lease();
    let began = world.now;
    assert!(matches!(world.ask_for((old + 1) % 3, read()), Outcome::Ok(_)));
    let new = world.hand_over_unnoticed(old);
    world.network.isolate(new, 3);
    assert!(world.now < began + WINDOW, "the scenario is too slow");
    assert_eq!(world.renew(new, LEASE), None);
}

#[test]
fn no_renewal_succeeds_after_a_revocation_that_only_a_follower_has_applied() {
    let (mut world, leader) = with_lease();
    let began = world.open_window(leader);
    world.members[leader].apply_stalls_until = began + 2 * WINDOW;
    let revoke = Request::LeaseRevoke(pb::LeaseRevokeRequest { id: LEASE });
    assert!(matches!(world.ask_for((leader + 1) % 3, revoke), Outcome::Ok(_)));
    assert!(world.now < began + WINDOW, "the scenario is too slow");
    assert_eq!(world.renew(leader, LEASE), Some(0));
}

#[test]
fn a_replaced_leader_does_not_deny_a_lease_of_its_successor() {
    let (mut world, old) = with_lease();
    let began = world.open_window(old);
    let new = world.hand_over_unnoticed(old);
    world.grant(new, LEASE + 1);
    world.pause_until(old, began + WINDOW - 20 * MS);
    assert_eq!(world.renew(old, LEASE + 1), None);
}
