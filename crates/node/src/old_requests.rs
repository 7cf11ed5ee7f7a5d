//! Requests of etcd 3.5 in the log. etcd 3.7 cannot read them, and ends if its log has one or its leader sends it one. So
//! once the cluster has left 3.5, and no member writes more of them, a raft snapshot lets the log begin behind them, and
//! the log in memory forgets them. Not here: what they ask for (`etch_state`).

use etch_state::is_old_request;
use raft::eraftpb::Entry;

use crate::Caller;
use crate::node::Node;

/// The index of the last one among these entries.
pub(crate) fn last<'e>(mut entries: impl DoubleEndedIterator<Item = &'e Entry>) -> Option<u64> {
    entries.rfind(|entry| is_old_request(&entry.data)).map(|entry| entry.index)
}

impl<T: Caller> Node<T> {
    /// Whether one was applied behind this index, and the cluster has left 3.5.
    pub(crate) fn has_old_requests_after(&self, index: u64) -> bool {
        let is_later = self.tree.old_request > index;
        is_later && self.state.members().storage_version().is_some()
    }

    /// Up to which entry the log in memory is to be forgotten for their sake: a member that needs one gets the store.
    pub(crate) fn unreadable_in_memory(&self) -> u64 {
        let has_some = self.has_old_requests_after(self.raft.log().compacted());
        if has_some { self.tree.old_request } else { 0 }
    }
}
