//! The last errors of snapshot transfers, for the status page.

use std::collections::BTreeMap;

use etch_raft_transport::Event;
use parking_lot::Mutex;

/// The error of the last transfer to each member, this one included.
#[derive(Default)]
pub struct FailedSnapshots(Mutex<BTreeMap<u64, String>>);

impl FailedSnapshots {
    /// The receivers' ids, and the errors.
    pub fn list(&self) -> Vec<(u64, String)> {
        self.0.lock().clone().into_iter().collect()
    }

    pub(super) fn note(&self, us: u64, event: &Event) {
        match event {
            Event::SnapshotNotSent { member, error, .. } => {
                self.0.lock().insert(*member, error.clone())
            }
            Event::SnapshotNotReceived { error, .. } => self.0.lock().insert(us, error.clone()),
            Event::SnapshotSent { member, .. } | Event::PeerRemoved { member } => {
                self.0.lock().remove(member)
            }
            Event::SnapshotReceived { .. } => self.0.lock().remove(&us),
            _ => None,
        };
    }
}
