//! Members with `--avoid-leadership`, and members that accept no connections. In each test the first
//! member has won the election.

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
        let to = |other: &usize| Connection {
            member: cluster.id(*other),
            since_ms: 0,
            checks_terms: true,
            is_etcd: false,
            avoids_leadership: flagged.contains(other),
            has_inbound_stream: can_dial(*other, *us),
            has_outbound_stream: can_dial(*us, *other),
        };
        let connections = ALL.iter().filter(|other| *other != us).map(to).collect();
        let node = &mut cluster.members[*us].node;
        node.set_connected(connections);
        node.config.avoids_leadership = flagged.contains(us);
        // `Slow` delivers no snapshots.
        node.config.catchup_entries = 5000;
    }
    slow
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
