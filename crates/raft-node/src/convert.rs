//! Converts messages between raft-rs's types and etcd's. Both have the same fields; bytes are shared, not
//! copied.

use bytes::Bytes;
use etch_api::pb::raftpb;
use raft::eraftpb;

/// Converts an entry for the WAL.
pub fn entry_to_wal(entry: &eraftpb::Entry) -> raftpb::Entry {
    let kind = match entry.entry_type {
        eraftpb::EntryType::EntryNormal => {
            return raftpb::Entry::normal(entry.term, entry.index, entry.data.clone());
        }
        eraftpb::EntryType::EntryConfChange => raftpb::EntryType::EntryConfChange,
        eraftpb::EntryType::EntryConfChangeV2 => raftpb::EntryType::EntryConfChangeV2,
    };
    raftpb::Entry::typed(kind, entry.term, entry.index, entry.data.clone())
}

/// Converts an entry for raft-rs.
pub fn entry_to_raft(entry: &raftpb::Entry) -> eraftpb::Entry {
    let entry_type = match entry.r#type() {
        raftpb::EntryType::EntryNormal => eraftpb::EntryType::EntryNormal,
        raftpb::EntryType::EntryConfChange => eraftpb::EntryType::EntryConfChange,
        raftpb::EntryType::EntryConfChangeV2 => eraftpb::EntryType::EntryConfChangeV2,
    };
    eraftpb::Entry {
        entry_type,
        term: entry.term(),
        index: entry.index(),
        data: entry.data.clone().unwrap_or_default(),
        ..eraftpb::Entry::default()
    }
}

/// Converts the hard state for the WAL.
pub fn hard_state_to_wal(state: &eraftpb::HardState) -> raftpb::HardState {
    raftpb::HardState::of(state.term, state.vote, state.commit)
}

/// Converts the configuration for the WAL and for snapshot files.
pub fn conf_state_to_wal(state: &eraftpb::ConfState) -> raftpb::ConfState {
    raftpb::ConfState::simple(state.voters.clone(), state.learners.clone())
}

/// Wraps a configuration change in a proposal. raft-rs decodes proposed changes and numbers their
/// types differently from etcd. So the entry's data stays empty, and the real change travels in the
/// entry's context.
pub(crate) fn change_for_raft(change: Bytes) -> eraftpb::Entry {
    let entry_type = eraftpb::EntryType::EntryConfChange;
    eraftpb::Entry { entry_type, context: change, ..eraftpb::Entry::default() }
}

/// Reverses [`change_for_raft`]. Other entries stay as they are.
pub(crate) fn change_from_raft(entry: &mut eraftpb::Entry) {
    if entry.entry_type == eraftpb::EntryType::EntryConfChange && !entry.context.is_empty() {
        entry.data = std::mem::take(&mut entry.context);
    }
}
