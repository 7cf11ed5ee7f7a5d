//! Raft's snapshot in etcd's format: the index at which the log may begin, and the members as the JSON of etcd's v2
//! store. Not here: the files (`etch_disk::snap`), and when they are made (`etch_node`).

use etch_api::pb::raftpb;
use etch_disk::snap::{self, MemberRecord};
use etch_node::SaveSnapshot;

/// The message that `.snap` files hold and that goes to members which are behind.
pub fn encode(snapshot: &SaveSnapshot) -> raftpb::Snapshot {
    let version = snapshot.version.map(|v| v.to_string());
    let members: Vec<MemberRecord> = snapshot.members.iter().map(MemberRecord::from).collect();
    let data = snap::encode_v2(&members, &snapshot.removed, version.as_deref());
    let SaveSnapshot { index, term, conf_state, .. } = snapshot;
    raftpb::Snapshot::of(*index, *term, conf_state.clone(), data)
}
