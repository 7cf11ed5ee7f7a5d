//! An observer, and a learner without the flag, that follow a leader whose messages the test writes.

use etch_api::Method;
use etch_api::internal::encode_entry_from;
use etch_api::pb::etcdserverpb::{self as pb, alarm_request::AlarmAction, request_op::Request};
use etch_api::pb::raftpb::{ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType};

use super::*;
use crate::{Note, observer};

fn leader() -> Member {
    Member::new("leader", &["http://127.0.0.1:2381".into()], "token", None)
}

fn us() -> Member {
    Member { is_learner: true, ..recovery().new_member }
}

/// A learner that has applied its own addition.
fn learner(is_observer: bool, quota_bytes: u64) -> World {
    let mut recovery = Recovery { new_member: us(), joins: Some(1), ..recovery() };
    recovery.state.quota_bytes = quota_bytes;
    let mut world =
        World::start_with(MemDisk::new(), &recovery, |id| Config { is_observer, ..config(id) });
    assert_eq!(world.node.view().is_observer(), is_observer, "before the first entry");
    world.follow_change(ConfChangeType::ConfChangeAddNode, &leader(), false);
    world.follow_change(ConfChangeType::ConfChangeAddLearnerNode, &us(), false);
    world
}

impl World {
    /// Receives and applies one committed entry.
    fn follow(&mut self, kind: EntryType, data: Bytes) {
        let index = self.node.raft.last_index();
        let log_term = self.node.raft.last_term();
        let append = Message {
            r#type: Some(MessageType::MsgApp.into()),
            from: Some(leader().id),
            to: Some(self.node.id()),
            term: Some(2),
            index: Some(index),
            log_term: Some(log_term),
            entries: vec![Entry::typed(kind, 2, index + 1, data)],
            commit: Some(index + 1),
            ..Message::default()
        };
        assert_eq!(self.node.step(append), Ok(()));
        self.settle();
    }

    fn follow_change(&mut self, kind: ConfChangeType, member: &Member, is_promotion: bool) {
        let change = ConfChange::of(1, kind, member.id, member.change_context(is_promotion));
        self.follow(EntryType::EntryConfChange, change.encode_to_vec().into());
    }

    fn follow_put(&mut self) {
        let put = PutRequest { key: "k".into(), ..PutRequest::default() }.encode_to_vec();
        let header = Header { id: 1, ..Header::default() };
        self.follow(EntryType::EntryNormal, encode_entry_from(&header, RequestKind::Put, &put));
    }

    /// The number of entries that the member has sent to the leader.
    fn forwarded(&self) -> usize {
        let proposals = self.out.messages.iter().filter(|m| m.r#type() == MessageType::MsgProp);
        proposals.map(|message| message.entries.len()).sum()
    }
}

#[test]
fn an_observer_beyond_its_quota_stops_and_proposes_no_alarm() {
    for is_observer in [false, true] {
        let mut world = learner(is_observer, 1);
        world.follow_put();
        assert_eq!(world.revision(), 2, "the quota does not change what is applied");
        assert_eq!(world.forwarded(), usize::from(!is_observer));
        let stops = world.out.notes.iter().any(|note| matches!(note, Note::ObserverOutOfSpace));
        assert_eq!(stops, is_observer);
    }
}

#[test]
fn a_lost_alarm_is_proposed_again_after_the_request_timeout() {
    let mut world = learner(false, 1);
    world.follow_put();
    world.follow_put();
    assert_eq!(world.forwarded(), 1);
    world.now_ms += config(0).request_timeout_ms;
    world.follow_put();
    assert_eq!(world.forwarded(), 2);
}

#[test]
fn an_observer_proposes_only_its_attributes_and_logins_until_it_is_promoted() {
    let mut world = learner(true, 0);
    for kind in [RequestKind::Put, RequestKind::Alarm, RequestKind::Compaction] {
        world.node.propose(&Header::default(), kind, &[], Some(1));
    }
    world.node.propose_change(ConfChangeType::ConfChangeRemoveNode, leader().id, Bytes::new(), 2);
    for kind in [RequestKind::ClusterMemberAttrSet, RequestKind::Authenticate] {
        world.propose(&Header::default(), kind, &[]);
    }
    world.turn();
    let errors: Vec<_> = world.answers.drain(..).map(|(_, answer)| answer.err()).collect();
    assert_eq!(errors, [Some(Error::NotSupportedForLearner); 4]);
    assert_eq!(world.forwarded(), 2);

    world.follow_change(ConfChangeType::ConfChangeAddNode, &us(), true);
    assert!(!world.node.view().is_observer() && !world.node.view().is_learner());
    world.put("a", 3);
    world.turn();
    assert_eq!(world.forwarded(), 3);
}

#[test]
fn an_observer_forgets_a_silent_leader_and_does_not_campaign() {
    for is_observer in [false, true] {
        let mut world = learner(is_observer, 0);
        let view = world.node.view();
        assert_eq!(view.leader(), leader().id, "after less than an election timeout");
        world.out.messages.clear();
        world.settle();
        assert_eq!(view.leader(), if is_observer { 0 } else { leader().id });
        (0..4).for_each(|_| world.settle());
        assert!(world.out.messages.is_empty(), "{:?}", world.out.messages);
        world.follow_put();
        assert_eq!((view.leader(), view.term()), (leader().id, 2));
    }
}

#[test]
fn an_observer_serves_transactions_and_alarm_requests_only_if_they_read() {
    let txn = |request| {
        let failure = vec![pb::RequestOp { request: Some(request) }];
        let txn = pb::TxnRequest { failure, ..pb::TxnRequest::default() };
        observer::serves(Method::Txn, &txn.encode_to_vec().into())
    };
    assert!(txn(Request::RequestRange(pb::RangeRequest::default())));
    assert!(!txn(Request::RequestPut(PutRequest::default())));
    for action in [AlarmAction::Get, AlarmAction::Activate, AlarmAction::Deactivate] {
        let alarm = pb::AlarmRequest { action: action.into(), ..pb::AlarmRequest::default() };
        let is_served = observer::serves(Method::Alarm, &alarm.encode_to_vec().into());
        assert_eq!(is_served, action == AlarmAction::Get);
    }
}
