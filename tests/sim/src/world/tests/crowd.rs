//! A crowd of watchers beside a client that renews its lease.

use etch_state::watch::StreamConfig;

use super::*;

/// The keys that one transaction writes.
const KEYS: usize = 30;
/// The most work that a step of a renewal may wait for: about one slice of catching up, or the
/// live events of the streams that are woken together.
const WORK_MAX: u64 = 8000;
const LEASE: i64 = 1 << 40;

#[test]
fn a_renewal_waits_for_bounded_work_whatever_the_number_of_watchers() {
    for watchers in [400, 1600] {
        let (mut world, leader) = world_with_lease();
        let history = world.write_keys(leader);
        world.renew_until_sent(leader, 0);
        let watch = pb::WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            start_revision: history,
            ..Default::default()
        };
        (0..watchers).for_each(|_| world.add_passive_watcher(leader, watch.clone()));
        let events = (watchers * KEYS) as u64;
        let wait = world.renew_until_sent(leader, events);
        assert!((1..=WORK_MAX).contains(&wait), "{watchers} watchers catch up: {wait}");

        world.write_keys(leader);
        let wait = world.renew_until_sent(leader, 2 * events);
        assert!((1..=WORK_MAX).contains(&wait), "{watchers} watchers get a burst: {wait}");
    }
}

/// Returns a world in which a lease exists, and the world's leader. Client 0 sends only the test's
/// requests.
fn world_with_lease() -> (World, usize) {
    let mut world = quiet();
    world.params.stream = StreamConfig::default();
    world.params.stream_budget = 256 << 10;
    // All requests arrive at once, as they do when another member has stopped.
    world.params.delays.wake = 1;
    world.params.delays.client = 1;
    world.network = Network::new(world.options.seed, &world.params);
    world.clients[0].is_passive = true;
    world.run_to(5 * SECOND);
    let leader = world.leader().expect("there is one by now");
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 60 };
    let granted = world.ask_for(leader, Request::LeaseGrant(grant));
    assert!(matches!(granted, Outcome::Ok(_)), "{granted:?}");
    (world, leader)
}

impl World {
    /// Proposes a transaction that writes all keys. Returns the revision that it will have.
    fn write_keys(&mut self, leader: usize) -> i64 {
        let put = |number| {
            let put = pb::PutRequest { key: format!("k{number}").into(), ..Default::default() };
            pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: (0..KEYS).map(put).collect(), ..Default::default() };
        self.propose_alone(leader, RequestKind::Txn, &txn);
        self.running(leader).expect("it runs").view.position().revision + 1
    }

    /// Sends a renewal every millisecond, for at least 200 ms and until the watchers have read
    /// `events` events in all. Returns the most work that a step of these renewals has waited for.
    fn renew_until_sent(&mut self, leader: usize, events: u64) -> u64 {
        let first = self.history.operations.len();
        let earliest_end = self.now + 200 * MS;
        let watched = |world: &Self| world.stats.counts.get("events watched").copied().unwrap_or(0);
        while self.now < earliest_end || watched(self) < events {
            assert!(!self.healed && self.violations.is_empty(), "{:?}", self.violations);
            self.ask(0, leader, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: LEASE }));
            self.run_to(self.now + MS);
        }
        for operation in first..self.history.operations.len() {
            let renewed = self.outcome_of(operation);
            assert!(matches!(renewed, Outcome::Ok(Response::LeaseKeepAlive(_))), "{renewed:?}");
        }
        let process = self.members[leader].process.as_mut().expect("it runs");
        std::mem::take(&mut process.net_thread.longest_lease_wait)
    }
}
