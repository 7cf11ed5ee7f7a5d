//! Links that connect in one direction only, and the changes of leader that they cause.

use super::network::dials_to;
use super::*;

/// Longer than the first backoff between handovers, after which a circle would begin again.
const LONG: u64 = 35 * SECOND;

/// Returns a fast cluster with the default timeouts that has not started yet.
fn cluster(members: usize, avoiding: usize) -> World {
    let (members, avoiding) = (Some(members), Some(avoiding));
    let mut world = World::new(Options { members, avoiding, load_ms: 600_000, ..quiet_options() });
    let params = &mut world.params;
    (params.node.heartbeat_ms, params.node.election_ms, params.node.pre_vote) = (100, 1000, true);
    (params.is_mixed, params.has_users, params.check_every) = (false, false, None);
    params.patience = SECOND;
    let delays = &mut params.delays;
    (delays.peer, delays.client, delays.sync) = (MS, MS, MS);
    (delays.disk_spikes, delays.late_proposals) = (0, 0);
    world.network = Network::new(1, &world.params);
    world.network.heal();
    world
}

impl World {
    /// Runs for `time`, and returns the successive leaders, beginning with the current leader.
    fn leaders_during(&mut self, time: u64) -> Vec<usize> {
        let end = self.now + time;
        let mut leaders: Vec<usize> = self.leader().into_iter().collect();
        while self.now < end {
            self.step();
            assert_eq!(self.violations, Vec::<String>::new());
            leaders.extend(self.leader().filter(|leader| leaders.last() != Some(leader)));
        }
        leaders
    }

    fn first_leader(&mut self) -> usize {
        *self.leaders_during(6 * SECOND).last().expect("there is a leader by now")
    }

    fn close_port(&mut self, member: usize) {
        self.network.blocked_dials.extend(dials_to(member, self.members.len()));
    }
}

#[test]
fn an_unreachable_leader_hands_over_once_and_followers_renew_leases_again() {
    for members in [2, 3, 5] {
        let mut world = cluster(members, 0);
        let old = world.first_leader();
        let id = 1 << 40;
        world.propose_alone(old, RequestKind::LeaseGrant, &pb::LeaseGrantRequest { id, ttl: 600 });
        world.close_port(old);
        let leaders = world.leaders_during(LONG);
        assert_eq!(leaders.len(), 2, "{members} members: {leaders:?}");
        // No client goes on with requests of its own.
        world.healed = true;
        for member in 0..members {
            let renewed =
                world.ask_for(member, Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id }));
            assert!(matches!(renewed, Outcome::Ok(_)), "member {member}: {renewed:?}");
        }
    }
}

#[test]
fn the_leadership_settles_at_a_reachable_member_whichever_dials_are_blocked() {
    let dials: Vec<(usize, usize)> = (0..3).flat_map(|to| dials_to(to, 3)).collect();
    for (avoiding, mask) in [0, 2].into_iter().flat_map(|n| (0..64).map(move |mask| (n, mask))) {
        let blocked = dials.iter().enumerate().filter(|(bit, _)| mask >> bit & 1 == 1);
        let blocked: BTreeSet<_> = blocked.map(|(_, dial)| *dial).collect();
        if blocked.len() == dials.len() {
            continue;
        }
        let mut world = cluster(3, avoiding);
        world.network.blocked_dials.clone_from(&blocked);
        let leaders = world.leaders_during(LONG + 6 * SECOND);
        let case = format!("leaders {leaders:?}, blocked {blocked:?}, {avoiding} avoiding");
        let leader = *leaders.last().expect(&case);
        assert!(dials_to(leader, 3).any(|dial| !blocked.contains(&dial)), "{case}");
        assert!(leaders.len() <= if avoiding == 0 { 2 } else { 3 }, "{case}");
    }
}

#[test]
fn the_leadership_passes_over_a_second_unreachable_member() {
    let mut world = cluster(5, 0);
    let old = world.first_leader();
    let closed = [old, (old + 1) % 5];
    closed.iter().for_each(|member| world.close_port(*member));
    let leaders = world.leaders_during(LONG);
    assert!(leaders.len() == 2 && !closed.contains(&leaders[1]), "{leaders:?}");
}

#[test]
fn the_leader_stays_if_the_streams_open_within_an_election_timeout() {
    let mut world = cluster(3, 0);
    let leader = world.first_leader();
    for _ in 0..3 {
        world.close_port(leader);
        assert_eq!(world.leaders_during(700 * MS), [leader]);
        world.network.blocked_dials.clear();
        assert_eq!(world.leaders_during(2 * SECOND), [leader]);
    }
}

#[test]
fn restarts_of_the_followers_cause_no_handover() {
    for members in [2, 3] {
        let mut world = cluster(members, 0);
        for _ in 0..5 {
            let leader = world.first_leader();
            (0..members).filter(|member| *member != leader).for_each(|member| world.kill(member));
        }
        world.first_leader();
        assert_eq!(world.stats.counts.get("handovers of unreachable leaders"), None);
    }
}
