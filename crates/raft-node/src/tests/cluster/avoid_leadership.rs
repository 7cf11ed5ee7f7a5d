//! Members with `--avoid-leadership`, and members that accept no connections. In each test the first
//! member has won the election.

use etch_api::pb::etcdserverpb::LeaseGrantRequest;

use super::slow_disks::Slow;
use super::*;
use crate::Connection;

/// Returns a cluster with these durations of WAL syncs, in which `flagged` avoid leadership.
fn avoiding(flagged: &[usize], sync_ms: [u64; 3]) -> Slow {
    connected(flagged, sync_ms, |_, _| true)
}

/// Like [`avoiding`], but a member has a stream to another member only if `can_dial(from, to)`.
fn connected(flagged: &[usize], sync_ms: [u64; 3], can_dial: fn(usize, usize) -> bool) -> Slow {
    let mut slow = Slow::new(sync_ms);
    let cluster = &mut slow.cluster;
    for us in ALL {
        let config = &mut cluster.members[*us].node.config;
        config.avoids_leadership = flagged.contains(us);
        // `Slow` delivers no snapshots.
        config.catchup_entries = 5000;
    }
    report_streams(cluster, 0, can_dial, can_dial);
    slow
}

/// Tells each member that the streams `inbound(from, to)` to it and `outbound(from, to)` from it are open.
fn report_streams(
    cluster: &mut Cluster,
    since_ms: u64,
    inbound: fn(usize, usize) -> bool,
    outbound: fn(usize, usize) -> bool,
) {
    for us in ALL {
        let to = |other: &usize| Connection {
            member: cluster.id(*other),
            since_ms,
            is_etch: true,
            is_etcd: false,
            avoids_leadership: cluster.members[*other].node.config.avoids_leadership,
            has_inbound_stream: inbound(*other, *us),
            has_outbound_stream: outbound(*us, *other),
        };
        let connections = ALL.iter().filter(|other| *other != us).map(to).collect();
        cluster.members[*us].node.set_connected(connections);
    }
}

/// Runs the cluster for `seconds` behind proxies that end all streams every 20 s. The member that has
/// opened a stream learns of its end 2 s later than the other member.
fn cut_streams(slow: &mut Slow, seconds: u64) {
    for _ in 0..seconds / 20 {
        let now_ms = slow.cluster.members[0].now_ms;
        report_streams(&mut slow.cluster, now_ms, |_, _| true, |_, _| true);
        slow.load(15_000, ALL);
        report_streams(&mut slow.cluster, now_ms, |_, _| false, |_, _| true);
        slow.load(2000, ALL);
        report_streams(&mut slow.cluster, now_ms, |_, _| true, |_, _| true);
        slow.load(3000, ALL);
    }
}

/// Grants a lease that nobody renews, and returns a check for its existence.
fn abandon_lease(slow: &mut Slow, ttl: i64) -> impl Fn(&Slow) -> bool + use<> {
    let grant = LeaseGrantRequest { id: 7, ttl }.encode_to_vec();
    slow.cluster.members[0].node.propose(&Header::default(), RequestKind::LeaseGrant, &grant, None);
    |slow| slow.cluster.members[0].node.state().lessor().exists(7)
}

#[test]
fn the_leadership_moves_once_to_a_fast_voter_without_the_flag() {
    for (flagged, sync_ms, successor) in [
        (&[0, 1][..], [0; 3], 2),
        (&[0, 2], [0; 3], 1),
        (&[0], [0, 3000, 0], 2),
        (&[0], [0, 0, 3000], 1),
        // A leader with a slow disk prefers such a voter too.
        (&[1], [3000, 0, 0], 2),
        (&[2], [3000, 0, 0], 1),
    ] {
        let mut slow = avoiding(flagged, sync_ms);
        let term = slow.term();
        for ms in [2000, 10_000] {
            assert!(slow.load(ms, ALL) > 0);
            let found = (slow.cluster.leader_among(ALL), slow.term());
            assert_eq!(found, (Some(successor), term + 1), "{flagged:?}, {sync_ms:?}");
        }
    }
}

#[test]
fn the_leader_stays_and_takes_writes_if_the_others_have_the_flag_or_are_slow_or_down() {
    for (flagged, sync_ms, running) in [
        (ALL, [0; 3], ALL),
        (&[0], [0, 1500, 1500], ALL),
        (&[0], [0, 800, 0], &[0, 1]),
        (&[0, 1], [0, 0, 3000], ALL),
        (&[0, 1], [0; 3], &[0, 1]),
    ] {
        let mut slow = avoiding(flagged, sync_ms);
        let term = slow.term();
        assert!(slow.load(15_000, running) >= 25, "{flagged:?}, {sync_ms:?}");
        let notes = &slow.cluster.members[0].out.notes;
        let has_tried = notes.iter().any(|note| matches!(note, Note::LeadershipAvoided(_)));
        assert_eq!((has_tried, slow.term()), (false, term), "{flagged:?}, {sync_ms:?}");
    }
}

#[test]
fn a_leader_with_a_slow_disk_gets_the_leadership_back_only_when_the_disk_has_recovered() {
    let mut slow = avoiding(&[1, 2], [3000, 0, 0]);
    let term = slow.term();
    slow.load(45_000, ALL);
    assert_eq!(slow.term(), term + 1);
    slow.sync_ms = [0; 3];
    slow.load(7000, ALL);
    assert_eq!((slow.cluster.leader_among(ALL), slow.term()), (Some(0), term + 2));
}

#[test]
fn a_stopping_leader_does_not_get_the_leadership_back_during_its_drain() {
    let mut slow = avoiding(&[1, 2], [0; 3]);
    let to = slow.cluster.id(1);
    assert_eq!(slow.cluster.members[0].node.transfer_leadership(to, Initiator::Leader), Ok(()));
    slow.load(25_000, ALL);
    assert_eq!(slow.cluster.leader_among(ALL), Some(1));
}

#[test]
fn a_member_with_the_flag_leads_until_the_other_survivor_has_its_entries() {
    let mut slow = avoiding(&[1], [0; 3]);
    let term = slow.term();
    assert!(slow.load(500, &[0, 1]) > 0);
    assert!(slow.load(6000, &[1, 2]) > 0);
    let successor = slow.cluster.id(2);
    assert!(slow.cluster.members[1].out.notes.contains(&Note::LeadershipAvoided(successor)));
    assert_eq!((slow.cluster.leader_among(&[1, 2]), slow.term()), (Some(2), term + 2));
}

#[test]
fn an_unreachable_leader_stays_if_no_voter_is_ready_or_accepts_a_stream() {
    let mut slow_voters = connected(&[], [0, 1500, 1500], |_, to| to != 0);
    // Raft's messages travel in POST requests.
    let mut without_streams = connected(&[], [0; 3], |_, _| false);
    for slow in [&mut slow_voters, &mut without_streams] {
        let term = slow.term();
        assert!(slow.load(15_000, ALL) >= 25);
        assert_eq!(slow.term(), term);
    }
}

#[test]
fn an_unreachable_member_returns_the_leadership_at_once_after_each_move() {
    let mut slow = connected(&[], [0; 3], |_, to| to == 0);
    for _ in 0..10 {
        let (term, to) = (slow.term(), slow.cluster.id(1));
        assert_eq!(slow.cluster.members[0].node.transfer_leadership(to, Initiator::Client), Ok(()));
        slow.load(2000, ALL);
        assert_eq!((slow.cluster.leader_among(ALL), slow.term()), (Some(0), term + 2));
    }
}

/// The other voters behave like damaged members, which give the leadership away once a second.
#[test]
fn the_leadership_does_not_circle_between_an_unreachable_member_and_unwilling_voters() {
    for (unwilling, terms_max) in [(&[0][..], 4), (&[2], 4), (&[0, 2], 20)] {
        let mut slow = connected(&[], [0; 3], |_, to| to != 1);
        let (term, to) = (slow.term(), slow.cluster.id(1));
        assert_eq!(slow.cluster.members[0].node.transfer_leadership(to, Initiator::Client), Ok(()));
        for _ in 0..60 {
            slow.load(1000, ALL);
            if let Some(leader) = slow.cluster.leader_among(ALL).filter(|n| unwilling.contains(n)) {
                assert_eq!(
                    slow.cluster.members[leader].node.transfer_leadership(to, Initiator::Leader),
                    Ok(())
                );
            }
        }
        assert!(slow.term() <= term + terms_max, "{unwilling:?}: {} terms", slow.term() - term);
    }
}

#[test]
fn the_successor_of_an_unreachable_leader_stays_for_ten_minutes_and_until_all_leases_could_expire()
{
    // The first handover is after 16 s, and the leases get another second from each new leader.
    for (ttl, held_seconds) in [(30, 600), (698, 720)] {
        let mut slow = avoiding(&[], [0; 3]);
        let (term, lease_exists) = (slow.term(), abandon_lease(&mut slow, ttl));
        cut_streams(&mut slow, 20);
        assert_eq!((slow.term(), lease_exists(&slow)), (term + 1, true), "TTL {ttl}");
        cut_streams(&mut slow, held_seconds - 20);
        assert_eq!((slow.term(), lease_exists(&slow)), (term + 1, false), "TTL {ttl}");
        cut_streams(&mut slow, 40);
        assert_eq!(slow.term(), term + 2, "TTL {ttl}");
    }
}

#[test]
fn the_leadership_of_an_unreachable_member_does_not_circle_through_members_with_the_flag() {
    let mut slow = avoiding(&[1, 2], [0; 3]);
    let (term, lease_exists) = (slow.term(), abandon_lease(&mut slow, 60));
    cut_streams(&mut slow, 140);
    let found = (slow.cluster.leader_among(ALL), slow.term(), lease_exists(&slow));
    assert_eq!(found, (Some(0), term + 2, false));
}

#[test]
fn a_move_or_a_stop_during_a_hold_begins_no_hold() {
    for initiator in [Initiator::Client, Initiator::Leader] {
        let mut slow = connected(&[], [0; 3], |_, to| to != 0);
        slow.load(2000, ALL);
        let (term, to) = (slow.term(), slow.cluster.id(0));
        let held = slow.cluster.leader_among(&[1, 2]).expect("a successor");
        assert_eq!(slow.cluster.members[held].node.transfer_leadership(to, initiator), Ok(()));
        slow.load(2000, ALL);
        assert_eq!(slow.term(), term + 2, "{initiator:?}");
    }
}

#[test]
fn a_leader_that_becomes_unreachable_soon_after_a_move_returns_the_leadership_at_once() {
    let mut slow = avoiding(&[], [0; 3]);
    let to = slow.cluster.id(1);
    assert_eq!(slow.cluster.members[0].node.transfer_leadership(to, Initiator::Client), Ok(()));
    slow.load(1000, &[0, 1]);
    assert_eq!(slow.cluster.leader_among(ALL), Some(1));
    report_streams(&mut slow.cluster, 0, |_, to| to != 1, |_, to| to != 1);
    slow.load(2000, &[0, 1]);
    assert_eq!(slow.cluster.leader_among(ALL), Some(0));
}

#[test]
fn a_leader_with_a_slow_disk_stays_if_no_voter_accepts_connections() {
    let mut slow = connected(&[], [3000, 0, 0], |_, to| to == 0);
    let term = slow.term();
    slow.load(15_000, ALL);
    assert_eq!(slow.term(), term);
}

#[test]
fn a_leader_with_a_slow_disk_prefers_a_voter_that_accepts_connections() {
    let first = connected(&[1], [3000, 0, 0], |_, to| to != 2);
    let second = connected(&[2], [3000, 0, 0], |_, to| to != 1);
    for (mut slow, successor) in [(first, 1), (second, 2)] {
        let term = slow.term();
        slow.load(10_000, ALL);
        assert_eq!((slow.cluster.leader_among(ALL), slow.term()), (Some(successor), term + 1));
    }
}
