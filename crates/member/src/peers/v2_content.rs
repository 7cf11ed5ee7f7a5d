//! The warning about data of etcd's v2 API, which etch drops. A member finds such data in its data
//! directory, or receives it from a leader that runs etcd 3.5.

use etch_api::pb::raftpb::Message;
use etch_disk::snap::has_v2_content;
use etch_os::log_warn;
use etch_os::logging::Logger;
use etch_state::writes_v2_content;

/// Returns whether the entries or the snapshot of a raft message have keys, users or roles of the v2 API.
pub fn is_in(message: &Message) -> bool {
    let store = message.snapshot.as_ref().and_then(|snapshot| snapshot.data.as_ref());
    store.is_some_and(|store| has_v2_content(store))
        || message.entries.iter().filter_map(|entry| entry.data.as_ref()).any(writes_v2_content)
}

/// Logs that `holder`, such as "the data directory", has data of the v2 API.
pub fn warn(log: &Logger, holder: &str) {
    let message = format!(
        "{holder} has keys, users or roles of the v2 API. etch does not serve them, and drops them with its next raft \
         snapshot. That snapshot also drops them on a member of etcd that receives it. If you need them, copy them now \
         from a member of etcd 3.5 or from a copy of the data directory; a backup by `snapshot save` does not contain them"
    );
    log_warn!(log, &message);
}
