//! What the node's queues do at their bounds.

use crate::pending::Pending;
use crate::reads::{PeerRead, Reads, Requester};
use crate::tuning::{LATE_CALLERS_MAX, PEER_READS_MAX};

#[test]
fn the_oldest_of_too_many_late_callers_is_dropped() {
    let mut pending = Pending::new(1, 0, 7);
    let last = LATE_CALLERS_MAX as u64;
    (0..=last).for_each(|id| pending.register_late(id, id, 1000));
    assert!((0..=last).filter_map(|id| pending.take_late(id)).eq(1..=last));
}

#[test]
fn the_oldest_of_too_many_read_index_requests_is_dropped() {
    let mut reads = Reads::<u32>::default();
    let last = PEER_READS_MAX as u64;
    let request = |link| PeerRead { from: Requester::Replica(link), id: "id".into() };
    (0..=last).for_each(|link| reads.push_peer(request(link)));
    reads.ask(0, || 1);
    let mut answered = Vec::new();
    reads.answered(0, [(Some(1), 7)], |peer, _| answered.push(peer));
    assert!(answered.into_iter().eq((1..=last).map(request)));
}
