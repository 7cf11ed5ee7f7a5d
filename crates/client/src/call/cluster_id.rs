//! The ID of the client's cluster, and its change after a restore.
//!
//! A restore gives the members at the old addresses a new ID. So the client takes a new ID only from
//! an endpoint that has answered with the old ID. Any other endpoint may belong to a foreign cluster.
//!
//! A member that was wiped can also start an empty cluster at its old address. Therefore more
//! endpoints must have the new ID than the old ID. If the revision has fallen, the new ID also needs a
//! majority of all endpoints, and must not be the ID that the client has left last: a proxy can lead to
//! both clusters in turn.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use etch_api::Method;
use etch_api::pb::etcdserverpb as pb;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::timeout;

use super::erased::Erased;
use super::unary::Attempt;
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
    /// The highest revision of a response with `id`.
    revision: AtomicI64,
    /// The addresses that have answered with `id`. They may have left the client's list meanwhile.
    answered: HashSet<String>,
}

/// A response with another ID than the client expects.
#[derive(Clone, Copy)]
struct Change {
    expected: u64,
    found: u64,
    /// Whether the response has a lower revision than the client has seen.
    has_fallen: bool,
    /// Whether `found` is the ID that the client has left last.
    is_return: bool,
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

    /// Returns the change that a response from the endpoint `address` asks for, if that endpoint may
    /// bring a new ID.
    fn change(&self, header: &pb::ResponseHeader, address: &str) -> Option<Change> {
        let state = self.state.borrow();
        let found = header.cluster_id;
        (!self.is_fixed && found != state.id && state.answered.contains(address)).then(|| Change {
            expected: state.id,
            found,
            has_fallen: header.revision < state.revision.load(Ordering::Relaxed),
            is_return: found == state.previous_id,
        })
    }

    /// Records a response from the endpoint `address`, which may begin a new epoch.
    fn accept(&self, header: &pb::ResponseHeader, address: &str) -> Result<()> {
        let found = header.cluster_id;
        if let state = self.state.borrow()
            && state.id == found
            && state.answered.contains(address)
        {
            state.revision.fetch_max(header.revision, Ordering::Relaxed);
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
                state.revision = AtomicI64::new(0);
            }
            if is_new || state.answered.len() >= ENDPOINTS_MAX {
                state.answered.clear();
            }
            state.id = found;
            state.revision.fetch_max(header.revision, Ordering::Relaxed);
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
        let Some(header) = header.filter(|header| header.cluster_id != 0) else { return Ok(()) };
        if let Some(change) = self.cluster.change(header, address)
            && !Box::pin(self.is_confirmed(change, address)).await
        {
            return Err(Error::ClusterMismatch { expected: change.expected, found: change.found });
        }
        self.cluster.accept(header, address)
    }

    /// Whether a stream that has met another cluster at `address` may continue at another endpoint.
    pub fn has_cluster_elsewhere(&self, address: &str) -> bool {
        let endpoints = self.balancer.endpoints();
        let mut addresses = endpoints.iter().map(|endpoint| endpoint.address.text.as_str());
        !self.cluster.is_fixed
            && addresses.any(|other| other != address && self.cluster.has_answered(other))
    }

    /// Asks the connected endpoints other than `address` for their IDs, and decides on `change`.
    async fn is_confirmed(&self, change: Change, address: &str) -> bool {
        let request = pb::MemberListRequest { linearizable: false };
        let request = Erased::new::<pb::MemberListResponse>(request);
        let (options, token) = (CallOptions::default(), self.tokens.current());
        let id_of = async |picked: Picked| {
            let asking =
                self.attempt(&picked, &options, token.as_ref(), Method::MemberList, &request, None);
            match timeout(SURVEY_TIMEOUT, asking).await.ok()? {
                Ok(list) => list.header().map(|header| header.cluster_id),
                // The old cluster refuses a token that the new cluster has issued.
                Err(Attempt::Refused(error)) if error.wants_token() => Some(change.expected),
                Err(_) => None,
            }
        };
        let endpoints = self.balancer.endpoints();
        let mut asked = Vec::new();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.address.text != address) {
            if let Some(sender) = endpoint.sender() {
                asked.push(id_of(Picked { endpoint: endpoint.clone(), sender }));
            }
        }
        let ids = join_all(asked).await;
        let count = |id| ids.iter().filter(|other| **other == Some(id)).count();
        let (old, new) = (count(change.expected), count(change.found) + 1);
        new > old && (!change.has_fallen || (2 * new > endpoints.len() && !change.is_return))
    }
}
