//! Messages between members: converts etcd's type to that of raft-rs and back, field by field, so
//! that only known fields pass and raft-rs's own parser never reads bytes from the network.
//! Messages on which raft-rs would panic are refused here.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use etch_api::pb::raftpb::{self, MessageType as Kind};
use etch_mutant::mutant;
use raft::eraftpb::{self, MessageType};

use crate::convert::{change_for_raft, change_from_raft, entry_to_raft, entry_to_wal};

/// Why a message from another member is not given to raft.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The message is for another member, or claims to be from this member.
    Misdirected,
    /// Members do not send this type to each other.
    Kind(Kind),
    /// The message's content violates the protocol.
    Broken(&'static str),
    /// This member lacks entries that it has acknowledged: its data was lost, or replaced by an older copy. Continuing
    /// could lose committed writes.
    LogLost {
        /// The leader's commit index.
        commit: u64,
        /// The last index of this member's log.
        last: u64,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Misdirected => f.write_str("the message is for another member"),
            Self::Kind(kind) => {
                write!(f, "a message of type {} is not expected", kind.as_str_name())
            }
            Self::Broken(why) => f.write_str(why),
            Self::LogLost { commit, last } => write!(
                f,
                "the cluster has committed entries up to {commit}, and this member's log ends at {last}: it has lost \
                 entries that it once acknowledged. Remove the member from the cluster, and add it again with an \
                 empty data directory"
            ),
        }
    }
}

/// The message types that members exchange, in etcd's and raft-rs's names.
const KINDS: &[(Kind, MessageType)] = &[
    (Kind::MsgApp, MessageType::MsgAppend),
    (Kind::MsgAppResp, MessageType::MsgAppendResponse),
    (Kind::MsgHeartbeat, MessageType::MsgHeartbeat),
    (Kind::MsgHeartbeatResp, MessageType::MsgHeartbeatResponse),
    (Kind::MsgProp, MessageType::MsgPropose),
    (Kind::MsgReadIndex, MessageType::MsgReadIndex),
    (Kind::MsgReadIndexResp, MessageType::MsgReadIndexResp),
    (Kind::MsgVote, MessageType::MsgRequestVote),
    (Kind::MsgVoteResp, MessageType::MsgRequestVoteResponse),
    (Kind::MsgPreVote, MessageType::MsgRequestPreVote),
    (Kind::MsgPreVoteResp, MessageType::MsgRequestPreVoteResponse),
    (Kind::MsgTransferLeader, MessageType::MsgTransferLeader),
    (Kind::MsgTimeoutNow, MessageType::MsgTimeoutNow),
    (Kind::MsgSnap, MessageType::MsgSnapshot),
];

/// Coalesces consecutive appends for the same follower. raft-rs's `batch_append` is not used, since it also adds
/// entries to an empty append with a different index.
pub(crate) fn join_appends(messages: &mut Vec<eraftpb::Message>, bytes_max: u64) {
    let mut joined: Vec<eraftpb::Message> = Vec::with_capacity(messages.len());
    for mut message in messages.drain(..) {
        let append = message.get_msg_type() == MessageType::MsgAppend;
        let before = joined.iter_mut().rfind(|m| append && m.to == message.to);
        match before.filter(|before| may_join(before, &message, bytes_max)) {
            Some(before) => {
                let mut entries: Vec<_> = before.take_entries().into();
                entries.extend(message.take_entries());
                before.set_entries(entries.into());
                before.commit = message.commit;
            }
            None => joined.push(message),
        }
    }
    *messages = joined;
}

fn may_join(before: &eraftpb::Message, next: &eraftpb::Message, bytes_max: u64) -> bool {
    let end = match before.entries.last() {
        Some(last) => (last.index, last.term),
        None => (before.index, before.log_term),
    };
    let bytes = |m: &eraftpb::Message| m.entries.iter().map(|e| e.data.len() as u64).sum::<u64>();
    before.get_msg_type() == MessageType::MsgAppend
        && before.term == next.term
        && end == (next.index, next.log_term)
        && bytes(before) + bytes(next) <= bytes_max
}

/// Converts a message for another member. Snapshots do not pass here.
pub(crate) fn to_peer(mut message: eraftpb::Message) -> raftpb::Message {
    let kind = message.get_msg_type();
    let kind = KINDS.iter().find(|(_, raft)| *raft == kind).map_or(Kind::MsgHup, |(kind, _)| *kind);
    // Only these two types have a commit index in etcd; raft-rs also sets it in others.
    let commits = matches!(kind, Kind::MsgApp | Kind::MsgHeartbeat);
    let entries = message.take_entries().into_iter().map(|mut entry| {
        change_from_raft(&mut entry);
        entry_to_wal(&entry)
    });
    let mut context = message.take_context();
    if kind == Kind::MsgHeartbeatResp {
        mutant!(HeartbeatContextCut, drop_trailing_zeros(&mut context));
    }
    raftpb::Message {
        r#type: Some(kind.into()),
        to: Some(message.to),
        from: Some(message.from),
        term: Some(message.term),
        log_term: Some(message.log_term),
        index: Some(message.index),
        entries: entries.collect(),
        commit: Some(if commits { message.commit } else { 0 }),
        reject: Some(message.reject),
        reject_hint: Some(message.reject_hint),
        context: (!context.is_empty()).then_some(context),
        ..raftpb::Message::default()
    }
}

/// Used only by the `HeartbeatContextCut` mutant, a deliberate bug that tests must detect.
fn drop_trailing_zeros(context: &mut Bytes) {
    context.truncate(context.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1));
}

/// Checks a message of another member, and converts it for raft-rs; `us` is this member.
pub(crate) fn from_peer(message: raftpb::Message, us: u64) -> Result<eraftpb::Message, Refusal> {
    let kind = message.r#type();
    let to = message.to();
    let from = message.from();
    // A forwarded proposal comes back if its sender has become the leader meanwhile.
    let may_be_ours = kind == Kind::MsgProp;
    if to != us || from == 0 || from == us && !may_be_ours {
        return Err(Refusal::Misdirected);
    }
    let known = KINDS.iter().find(|(known, _)| *known == kind).ok_or(Refusal::Kind(kind))?;
    let mut out = eraftpb::Message {
        to,
        from,
        term: message.term(),
        log_term: message.log_term(),
        index: message.index(),
        commit: message.commit(),
        reject: message.reject(),
        reject_hint: message.reject_hint(),
        ..eraftpb::Message::default()
    };
    out.set_msg_type(known.1);
    check_term(kind, out.term)?;
    match kind {
        Kind::MsgApp => continues(&message)?,
        Kind::MsgProp if message.entries.is_empty() => {
            return Err(Refusal::Broken("a proposal without entries"));
        }
        Kind::MsgReadIndex | Kind::MsgReadIndexResp if message.entries.len() != 1 => {
            return Err(Refusal::Broken("a request for a read index has one entry"));
        }
        Kind::MsgSnap => out.set_snapshot(metadata_only(message.snapshot.as_ref())?),
        _ => {}
    }
    let entry = |entry: &raftpb::Entry| match entry.r#type() {
        raftpb::EntryType::EntryConfChangeV2 => {
            Err(Refusal::Broken("a change of several members at once"))
        }
        // The leader's raft-rs decodes proposed changes.
        raftpb::EntryType::EntryConfChange if kind == Kind::MsgProp => {
            Ok(change_for_raft(entry.data.clone().unwrap_or_default()))
        }
        _ => Ok(entry_to_raft(entry)),
    };
    let entries: Result<Vec<eraftpb::Entry>, Refusal> = message.entries.iter().map(entry).collect();
    out.set_entries(entries?.into());
    out.set_context(message.context.unwrap_or_default());
    Ok(out)
}

/// Checks that a message has a term, because raft treats a message without a term as local. A
/// read-index request must have none, and a proposal has one only if it is bound to that term.
fn check_term(kind: Kind, term: u64) -> Result<(), Refusal> {
    match (kind, term) {
        (Kind::MsgReadIndex, 1..) => Err(Refusal::Broken("a forwarded request with a term")),
        (Kind::MsgProp | Kind::MsgReadIndex, _) | (_, 1..) => Ok(()),
        (_, 0) => Err(Refusal::Broken("a message without a term")),
    }
}

/// Checks that the entries are consecutive, and that none has a later term than the message.
fn continues(message: &raftpb::Message) -> Result<(), Refusal> {
    let mut last = message.index();
    // For raft-rs a missing entry has term 0, so a log term of 0 would match an entry that does not
    // exist.
    if message.log_term() == 0 && last > 0 {
        return Err(Refusal::Broken("entries that continue no log"));
    }
    for entry in &message.entries {
        if last.checked_add(1) != Some(entry.index()) || entry.term() > message.term() {
            return Err(Refusal::Broken("entries that do not continue the log"));
        }
        last = entry.index();
    }
    Ok(())
}

/// Keeps only a snapshot's metadata. The database arrives separately, and the v2 store in the message is not needed.
fn metadata_only(snapshot: Option<&raftpb::Snapshot>) -> Result<eraftpb::Snapshot, Refusal> {
    let metadata = snapshot.and_then(|s| s.metadata.as_ref());
    let metadata = metadata.ok_or(Refusal::Broken("a snapshot without its metadata"))?;
    let conf_state = metadata.conf_state.as_ref();
    let conf_state = conf_state.ok_or(Refusal::Broken("a snapshot without a configuration"))?;
    if metadata.index() == 0 || metadata.term() == 0 {
        return Err(Refusal::Broken("a snapshot of nothing"));
    }
    if !conf_state.voters_outgoing.is_empty() {
        return Err(Refusal::Broken("a snapshot within a change of several members"));
    }
    let members: BTreeSet<u64> =
        conf_state.voters.iter().chain(&conf_state.learners).copied().collect();
    let count = conf_state.voters.len() + conf_state.learners.len();
    if conf_state.voters.is_empty() || members.contains(&0) || members.len() < count {
        return Err(Refusal::Broken("a snapshot with an impossible configuration"));
    }
    let mut out = eraftpb::Snapshot::default();
    let to = out.mut_metadata();
    (to.index, to.term) = (metadata.index(), metadata.term());
    to.set_conf_state(eraftpb::ConfState {
        voters: conf_state.voters.clone(),
        learners: conf_state.learners.clone(),
        ..eraftpb::ConfState::default()
    });
    Ok(out)
}

/// The id of a request for a read index, which is the data of its only entry.
pub(crate) fn read_id(message: &eraftpb::Message) -> Bytes {
    message.entries.first().map(|entry| entry.data.clone()).unwrap_or_default()
}

/// Sets the id of a read-index request or response.
pub(crate) fn set_read_id(message: &mut eraftpb::Message, id: Bytes) {
    let entry = eraftpb::Entry { data: id, ..eraftpb::Entry::default() };
    message.set_entries(vec![entry].into());
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: u64 = 7;

    fn append(index: u64, entries: &[(u64, u64)]) -> raftpb::Message {
        let entry = |(index, term): &(u64, u64)| raftpb::Entry::normal(*term, *index, "x".into());
        raftpb::Message {
            r#type: Some(Kind::MsgApp.into()),
            to: Some(US),
            from: Some(8),
            term: Some(3),
            log_term: Some(2),
            index: Some(index),
            commit: Some(4),
            entries: entries.iter().map(entry).collect(),
            ..raftpb::Message::default()
        }
    }

    #[test]
    fn a_message_comes_through_both_ways_unchanged() {
        let sent = append(4, &[(5, 2), (6, 3)]);
        let inside = from_peer(sent.clone(), US).expect("a valid message");
        let back = to_peer(inside);
        assert_eq!((back.index(), back.log_term(), back.commit(), back.term()), (4, 2, 4, 3));
        assert_eq!(back.entries, sent.entries);
    }

    #[test]
    fn appends_are_joined_only_where_they_continue_one_another() {
        let inside = |message| from_peer(message, US).expect("a valid message");
        let joined = |messages: Vec<raftpb::Message>| {
            let mut messages = messages.into_iter().map(inside).collect();
            join_appends(&mut messages, crate::tuning::APPEND_BYTES_MAX);
            messages.into_iter().map(to_peer).collect::<Vec<_>>()
        };
        let later = raftpb::Message { log_term: Some(3), commit: Some(5), ..append(6, &[(7, 3)]) };
        let one = joined(vec![append(4, &[(5, 2), (6, 3)]), later]);
        assert_eq!((one.len(), one[0].index(), one[0].commit()), (1, 4, 5));
        assert_eq!(one[0].entries.iter().map(raftpb::Entry::index).collect::<Vec<_>>(), [5, 6, 7]);
        // An empty append carries the commit index. It may be ahead of the next append, if the follower has rejected
        // it.
        assert_eq!(joined(vec![append(9, &[]), append(4, &[(5, 2)])]).len(), 2);
        assert_eq!(joined(vec![append(4, &[]), append(4, &[(5, 2)])]).len(), 1);
    }

    #[test]
    fn messages_on_which_raft_would_panic_are_refused() {
        let refused = |message: raftpb::Message| from_peer(message, US).expect_err("broken");
        let gap = append(4, &[(6, 2)]);
        let early = append(4, &[(5, 2), (6, 9)]);
        assert!(matches!(refused(gap), Refusal::Broken(_)));
        assert!(matches!(refused(early), Refusal::Broken(_)));
        let overflow = append(u64::MAX, &[(0, 2)]);
        assert!(matches!(refused(overflow), Refusal::Broken(_)));
        let other = raftpb::Message { to: Some(9), ..append(4, &[]) };
        assert_eq!(refused(other), Refusal::Misdirected);
        let ourselves = raftpb::Message { from: Some(US), ..append(4, &[]) };
        assert_eq!(refused(ourselves), Refusal::Misdirected);
        let proposal = raftpb::Message {
            r#type: Some(Kind::MsgProp.into()),
            from: Some(US),
            term: None,
            ..append(4, &[(0, 0)])
        };
        from_peer(proposal, US).expect("our own, forwarded by a former leader");
        // To raft-rs the term of an entry that is not there is 0.
        let from_nowhere = raftpb::Message { log_term: None, ..append(9, &[]) };
        assert!(matches!(refused(from_nowhere), Refusal::Broken(_)));
        for (voters, learners) in [(vec![], vec![US]), (vec![US, 0], vec![]), (vec![US], vec![US])]
        {
            let conf_state = raftpb::ConfState::simple(voters, learners);
            let snapshot = Some(raftpb::Snapshot::of(7, 2, conf_state, Bytes::new()));
            let kind = Some(Kind::MsgSnap.into());
            let message = raftpb::Message { r#type: kind, snapshot, ..append(0, &[]) };
            assert!(matches!(refused(message), Refusal::Broken(_)));
        }
        for local in
            [Kind::MsgHup, Kind::MsgCheckQuorum, Kind::MsgStorageApply, Kind::MsgForgetLeader]
        {
            let message = raftpb::Message { r#type: Some(local.into()), ..append(4, &[]) };
            assert_eq!(refused(message), Refusal::Kind(local));
        }
        for (kind, term) in
            [(Kind::MsgProp, 0), (Kind::MsgReadIndex, 0), (Kind::MsgSnap, 3), (Kind::MsgVote, 0)]
        {
            let message =
                raftpb::Message { r#type: Some(kind.into()), term: Some(term), ..append(4, &[]) };
            assert!(matches!(refused(message), Refusal::Broken(_)), "{kind:?}");
        }
    }

    #[test]
    fn joint_consensus_and_empty_snapshots_are_refused() {
        let simple = || raftpb::ConfState::simple(vec![US], vec![]);
        let snapshot = |index, term, conf_state| raftpb::Message {
            r#type: Some(Kind::MsgSnap.into()),
            snapshot: Some(raftpb::Snapshot::of(index, term, conf_state, Bytes::new())),
            ..append(0, &[])
        };
        from_peer(snapshot(7, 2, simple()), US).expect("a valid message");
        let joint = raftpb::Entry::typed(raftpb::EntryType::EntryConfChangeV2, 2, 5, Bytes::new());
        for message in [
            snapshot(0, 2, simple()),
            snapshot(7, 0, simple()),
            snapshot(7, 2, raftpb::ConfState { voters_outgoing: vec![8], ..simple() }),
            raftpb::Message { entries: vec![joint], ..append(4, &[]) },
        ] {
            assert!(matches!(from_peer(message, US), Err(Refusal::Broken(_))));
        }
    }

    /// raft-rs numbers the types of changes differently from etcd, so it must not see them.
    #[test]
    fn a_proposed_change_is_hidden_from_raft_and_comes_out_whole() {
        let change =
            raftpb::Entry::typed(raftpb::EntryType::EntryConfChange, 0, 0, "change".into());
        let proposal = raftpb::Message {
            r#type: Some(Kind::MsgProp.into()),
            term: None,
            entries: vec![change],
            ..append(0, &[])
        };
        let inside = from_peer(proposal, US).expect("a valid message");
        assert!(inside.entries[0].data.is_empty());
        assert_eq!(to_peer(inside).entries[0].data(), b"change");
    }
}
