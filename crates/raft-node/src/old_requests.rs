//! Requests in etcd 3.5's format. etcd 3.7 exits if such a request is in its log or comes from its
//! leader; from 3.7.4 on, only if a client has sent the request. So once the cluster version is
//! above 3.5, a raft snapshot moves the start of the WAL past them, and the log in memory drops
//! them.

use etch_state::is_old_request;
use raft::eraftpb::Entry;

/// The index of the last request in etcd 3.5's format among these entries.
pub(crate) fn last<'e>(mut entries: impl DoubleEndedIterator<Item = &'e Entry>) -> Option<u64> {
    entries.rfind(|entry| is_old_request(&entry.data)).map(|entry| entry.index)
}
