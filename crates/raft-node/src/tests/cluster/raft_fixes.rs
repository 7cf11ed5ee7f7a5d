//! Faults of raft-rs 0.7.0 that were fixed later, in raft-rs (`rs` and the number of the fix) or in
//! etcd's raft (`r`, or `i` for a number in etcd's own repository). Some tests in other files have
//! such numbers too.

use super::*;
use crate::status::Progress;

impl Cluster {
    /// The progress of the last member, as the first member tracks it.
    fn progress(&self) -> Progress {
        let mut progress = self.members[0].node.raft_status().progress.into_iter();
        progress.find(|member| member.id == self.id(2)).expect("the first member leads")
    }

    /// Reports the last member as unreachable, so that the leader probes it.
    fn begin_probe(&mut self) {
        let id = self.id(2);
        self.members[0].node.unreachable(id);
        assert_eq!(self.progress().state, "StateProbe");
    }

    /// Delivers all messages except the last member's responses to appends, and returns those
    /// responses.
    fn delay_responses(&mut self) -> Vec<Message> {
        let id = self.id(2);
        self.delay(|message| message.from() == id && message.r#type() == MessageType::MsgAppResp)
    }

    /// Returns the messages that `is_delayed` accepts, and delivers all others.
    fn delay(&mut self, is_delayed: impl Fn(&Message) -> bool) -> Vec<Message> {
        let delayed = RefCell::new(Vec::new());
        self.exchange_in_memory(|message| {
            delayed.borrow_mut().extend(is_delayed(message).then(|| message.clone()));
            !is_delayed(message)
        });
        delayed.into_inner()
    }

    /// Delivers these messages, and all messages that they cause.
    fn deliver_delayed(&mut self, messages: impl IntoIterator<Item = Message>) {
        self.wire.extend(messages);
        self.exchange_in_memory(|_| true);
    }
}

/// The rejection arrives when the follower has caught up, and the leader has dropped the entries
/// that the rejection asks for.
#[test]
fn rs557_r149_a_late_rejection_causes_no_snapshot() {
    let mut cluster = Cluster::new();
    (0..20).for_each(|caller| cluster.put(0, &[0, 1], caller));
    // Each heartbeat causes a probe, which the follower rejects.
    let [first, late] = [(); 2].map(|()| {
        cluster.members[0].now_ms += 100;
        cluster.delay_responses().into_iter().find(Message::reject).expect("entries are missing")
    });
    cluster.deliver_delayed([first]);
    assert_eq!(cluster.progress().matched, late.index());
    assert!(cluster.members[0].node.raft.log().compacted() > late.reject_hint());

    cluster.begin_probe();
    cluster.deliver_delayed([late]);
    let Progress { state, matched, next, .. } = cluster.progress();
    assert_eq!((state.as_str(), next), ("StateProbe", matched + 1));
    cluster.members[2].put("key", 20);
    cluster.exchange_in_memory(|_| true);
    assert_eq!(cluster.outcome(2, 20), Some(Ok(())));
}

/// A follower that is probed gets only one append in each round trip.
#[test]
fn r52_heartbeats_end_the_probing_of_a_follower_that_has_all_entries() {
    let mut cluster = Cluster::new();
    cluster.wait(500, ALL);
    let last_index = cluster.members[0].node.raft.last_index();
    cluster.begin_probe();
    cluster.wait(200, ALL);
    let Progress { state, matched, .. } = cluster.progress();
    assert_eq!((state.as_str(), matched), ("StateReplicate", last_index));
}

/// The leader begins a snapshot because the follower's acknowledgements are late. The transfer of a
/// large database takes minutes, during which the follower would get no entries.
#[test]
fn r110_a_follower_that_can_continue_from_the_log_does_not_wait_for_its_snapshot() {
    let mut cluster = Cluster::new();
    let mut late = Vec::new();
    for caller in 0..60 {
        cluster.members[0].put("key", caller);
        late.extend(cluster.delay_responses());
    }
    cluster.begin_probe();
    cluster.members[0].put("key", 60);
    cluster.exchange_in_memory(|_| true);
    let compacted = cluster.members[0].node.raft.log().compacted();
    let acknowledgement = |index| late.iter().find(|m| m.index() == index).cloned();

    cluster.deliver_delayed(acknowledgement(compacted - 1));
    let Progress { state, matched, .. } = cluster.progress();
    assert_eq!((state.as_str(), matched), ("StateSnapshot", compacted - 1));
    let sufficient = acknowledgement(compacted).expect("each entry is acknowledged");
    assert_eq!(cluster.members[0].node.step(sufficient), Ok(()));
    let mut responses = cluster.delay_responses();
    for caller in 61..70 {
        cluster.members[0].put("key", caller);
        responses.extend(cluster.delay_responses());
    }
    assert_eq!(cluster.members[0].node.raft.log().compacted(), compacted, "needed entries stay");
    cluster.deliver_delayed(responses);
    assert_eq!(cluster.progress().state, "StateReplicate");
    assert_eq!(cluster.members[2].revision(), cluster.members[0].revision());
}

/// raft-rs gives a dropped entry the term 0. A probe with that term would match an entry that the
/// follower lacks.
#[test]
fn r31_no_probe_refers_to_a_dropped_entry() {
    let mut cluster = Cluster::new();
    cluster.begin_probe();
    (0..60).for_each(|caller| cluster.put(0, &[0, 1], caller));
    cluster.members[0].now_ms += 100;
    let id = cluster.id(2);
    assert_eq!(cluster.delay(|m| m.to() == id && m.r#type() == MessageType::MsgApp), []);
    assert_eq!(cluster.progress().state, "StateSnapshot");
}

/// raft-rs drops a read-index request until the leader has committed an entry of its term. No clock
/// advances here, so no request is retried.
#[test]
fn i12762_reads_at_a_new_leader_need_no_retry() {
    let mut cluster = Cluster::new();
    let next = cluster.id(1);
    assert_eq!(cluster.members[0].node.transfer_leadership(next, Initiator::Leader), Ok(()));
    let is_response = |message: &Message| message.r#type() == MessageType::MsgAppResp;
    let mut late = cluster.delay(is_response);
    assert!(cluster.members[1].node.raft.is_new_leader());
    cluster.members.iter_mut().for_each(|member| member.node.read(7));
    late.extend(cluster.delay(is_response));
    assert_eq!([0, 1, 2].map(|member| cluster.outcome(member, 7)), [None; 3]);
    cluster.deliver_delayed(late);
    assert_eq!([0, 1, 2].map(|member| cluster.outcome(member, 7)), [Some(Ok(())); 3]);
}
