//! Requests in etcd 3.5's format. etcd 3.7 exits if such a request is in its log or comes from its
//! leader; from 3.7.4 on, only if a client has sent the request. So once the cluster version is
//! above 3.5, a raft snapshot moves the start of the WAL past them, and the log in memory drops
//! them.

use etch_state::is_old_request;
use raft::eraftpb::Entry;

use crate::Caller;
use crate::node::Node;

/// The index of the last request in etcd 3.5's format among these entries.
pub(crate) fn last<'e>(mut entries: impl DoubleEndedIterator<Item = &'e Entry>) -> Option<u64> {
    entries.rfind(|entry| is_old_request(&entry.data)).map(|entry| entry.index)
}

impl<T: Caller> Node<T> {
    /// Whether a request in etcd 3.5's format was applied after this index, and the cluster version
    /// is above 3.5.
    pub(crate) fn has_old_requests_after(&self, index: u64) -> bool {
        let is_later = self.tree.old_request() > index;
        is_later && self.state.members().storage_version().is_some()
    }

    /// The index up to which the log in memory must be dropped to remove the requests in etcd 3.5's
    /// format. A member that needs those entries gets a snapshot.
    pub(crate) fn unreadable_in_memory(&self) -> u64 {
        let has_some = self.has_old_requests_after(self.raft.log().compacted());
        if has_some { self.tree.old_request() } else { 0 }
    }
}
