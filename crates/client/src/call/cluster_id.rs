//! The ID of the client's cluster, and its change after a restore.
//!
//! A restore gives the members at the old addresses a new ID. So the client takes a new ID from an
//! endpoint that has answered with the old ID. Any other endpoint may belong to a foreign cluster.

use std::collections::HashSet;

use etch_api::pb::etcdserverpb as pb;
use tokio::sync::watch;

use crate::error::{Error, Result};

/// The number of remembered endpoints at which the client forgets them, and begins again.
const ENDPOINTS_MAX: usize = 1024;

/// A period in which the cluster has one ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Epoch(u64);

/// The cluster ID that a client expects. Receivers are woken only for a new epoch.
pub(crate) struct ClusterId {
    state: watch::Sender<State>,
    /// Whether the first ID stays forever.
    is_fixed: bool,
}

#[derive(Default)]
struct State {
    /// Zero until the first response.
    id: u64,
    previous_id: u64,
    epoch: Epoch,
    /// The addresses that have answered with `id`. They may have left the client's list meanwhile.
    answered: HashSet<String>,
}

impl State {
    fn mismatch(&self) -> Error {
        Error::ClusterMismatch { expected: self.previous_id, found: self.id }
    }
}

impl ClusterId {
    pub fn new(is_fixed: bool) -> ClusterId {
        ClusterId { state: watch::Sender::default(), is_fixed }
    }

    /// Checks the ID in a response from the endpoint `address`, which may begin a new epoch.
    pub fn accept(&self, header: Option<&pb::ResponseHeader>, address: &str) -> Result<()> {
        let found = header.map_or(0, |header| header.cluster_id);
        let is_known = |state: &State| state.id == found && state.answered.contains(address);
        if found == 0 || is_known(&self.state.borrow()) {
            return Ok(());
        }
        let mut result = Ok(());
        self.state.send_if_modified(|state| {
            let expected = state.id;
            let is_new = expected != 0 && expected != found;
            if is_new && (self.is_fixed || !state.answered.contains(address)) {
                result = Err(Error::ClusterMismatch { expected, found });
                return false;
            }
            if is_new {
                tracing::warn!(
                    endpoint = address,
                    "the cluster ID is now {found:x}, not {expected:x}"
                );
                state.previous_id = expected;
                state.epoch.0 += 1;
            }
            if is_new || state.answered.len() >= ENDPOINTS_MAX {
                state.answered.clear();
            }
            state.id = found;
            state.answered.insert(address.to_owned());
            is_new
        });
        result
    }

    /// Whether the endpoint `address` has answered with the current ID.
    pub fn has_answered(&self, address: &str) -> bool {
        self.state.borrow().answered.contains(address)
    }

    pub fn epoch(&self) -> Epoch {
        self.state.borrow().epoch
    }

    /// Fails with [`Error::ClusterMismatch`] if `epoch` has ended.
    pub fn check(&self, epoch: Epoch) -> Result<()> {
        let state = self.state.borrow();
        if state.epoch == epoch { Ok(()) } else { Err(state.mismatch()) }
    }

    /// Waits until `epoch` has ended, and returns [`Error::ClusterMismatch`].
    pub async fn until_ended(&self, epoch: Epoch) -> Error {
        let mut state = self.state.subscribe();
        // The wait cannot fail, because `self` owns the channel's sender.
        let ended = state.wait_for(|state| state.epoch != epoch).await;
        ended.map_or(Error::Closed, |state| state.mismatch())
    }
}
