//! The ID of the client's cluster, and its change after a restore.
//!
//! A restore gives the members at the old addresses a new ID. So the client takes a new ID only from
//! an endpoint that has answered with the old ID. Any other endpoint may belong to a foreign cluster.
//!
//! A member that was wiped can also start an empty cluster at its old address, and its responses do
//! not differ from those of a restored member. The new ID therefore needs a majority of the endpoints.

use std::collections::HashSet;
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use super::erased::Erased;
use super::{CallOptions, Core};
use crate::error::{Error, Result};
use crate::net::balancer::Picked;

/// The number of remembered endpoints at which the client forgets them, and begins again.
const ENDPOINTS_MAX: usize = 1024;
/// How long the other endpoints have to tell their cluster ID.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Returns the current ID if [`ClusterId::accept`] would replace it.
    fn replaced_by(&self, found: u64, address: &str) -> Option<u64> {
        let state = self.state.borrow();
        (!self.is_fixed && found != state.id && state.answered.contains(address))
            .then_some(state.id)
    }

    /// Records the ID `found` from the endpoint `address`, which may begin a new epoch.
    fn accept(&self, found: u64, address: &str) -> Result<()> {
        let is_known = |state: &State| state.id == found && state.answered.contains(address);
        if is_known(&self.state.borrow()) {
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

impl Core {
    /// Checks the cluster ID in a response from the endpoint `address`, which may begin a new epoch.
    /// Waits only if the ID is new.
    pub async fn check_cluster(
        &self,
        header: Option<&pb::ResponseHeader>,
        address: &str,
    ) -> Result<()> {
        let Some(found) = cluster_of(header) else { return Ok(()) };
        if let Some(expected) = self.cluster.replaced_by(found, address)
            && !Box::pin(self.has_majority(found, address)).await
        {
            return Err(Error::ClusterMismatch { expected, found });
        }
        self.cluster.accept(found, address)
    }

    /// Whether a stream that has met another cluster at `address` may continue at another endpoint.
    pub fn has_cluster_elsewhere(&self, address: &str) -> bool {
        let endpoints = self.balancer.endpoints();
        let mut addresses = endpoints.iter().map(|endpoint| endpoint.address.text.as_str());
        !self.cluster.is_fixed
            && addresses.any(|other| other != address && self.cluster.has_answered(other))
    }

    /// Whether most endpoints belong to the cluster `id`, with which the endpoint `address` has answered.
    async fn has_majority(&self, id: u64, address: &str) -> bool {
        let request = pb::MemberListRequest { linearizable: false };
        let request = Erased::new::<pb::MemberListResponse>(request);
        let (options, token) = (CallOptions::default(), self.tokens.current());
        let id_of = async |picked: Picked| {
            let asking =
                self.attempt(&picked, &options, token.as_ref(), Method::MemberList, &request, None);
            cluster_of(timeout(SURVEY_TIMEOUT, asking).await.ok()?.ok()?.header())
        };
        let endpoints = self.balancer.endpoints();
        let mut asked = Vec::new();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.address.text != address) {
            if let Some(sender) = endpoint.sender() {
                asked.push(id_of(Picked { endpoint: endpoint.clone(), sender }));
            }
        }
        let others = join_all(asked).await.into_iter().filter(|other| *other == Some(id)).count();
        2 * (others + 1) > endpoints.len()
    }
}

fn cluster_of(header: Option<&pb::ResponseHeader>) -> Option<u64> {
    header.map(|header| header.cluster_id).filter(|id| *id != 0)
}
