//! The ID of the client's cluster, and the two cases in which it changes.
//!
//! A member that was wiped can start an empty cluster at its old address. A new client waits for
//! nobody, so its first ID may be that of such a cluster. Until more than half of the endpoints have
//! *confirmed* the ID, a majority with another ID therefore corrects it.
//!
//! A confirmed ID changes only for a restore, which has three signs:
//!
//! - An endpoint that has answered for the client's cluster has the new ID. Any other endpoint may belong
//!   to a foreign cluster.
//! - A majority of the endpoints has the new ID. After a restore on fewer machines, it is enough that all
//!   other endpoints are silent. If a majority then returns with the old ID, the client returns to that ID.
//! - The revision was raised. This sign also works if the client has only one endpoint.

use std::collections::HashSet;
use std::sync::atomic::{AtomicI64, Ordering};

use etch_api::pb::etcdserverpb::ResponseHeader;
use tokio::sync::watch;

use crate::error::{Error, Result};

/// The number of remembered endpoints at which the client forgets them, and begins again.
const ENDPOINTS_MAX: usize = 1024;
/// A restored cluster has a higher revision than this. An empty cluster can soon pass the revision of a
/// small cluster, because it also applies the writes whose responses the clients refuse.
const RESTORED_REVISION_FLOOR: i64 = 1_000_000;

/// Whether a cluster at `revision` was restored with a raised revision. `seen` is the highest revision of
/// the cluster before it. The gRPC proxy shares this rule. It may change in any release.
#[doc(hidden)]
pub fn is_raised_revision(revision: i64, seen: i64) -> bool {
    revision > seen.max(RESTORED_REVISION_FLOOR)
}

/// A period in which the cluster has one ID.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Epoch(u64);

/// The endpoints that decide on the ID.
pub(super) struct Voters {
    /// The addresses of the client's endpoints.
    pub addresses: Vec<String>,
    /// The number of listed endpoints, including those that the client does not use at the moment.
    pub listed: usize,
}

impl Voters {
    fn most(&self, agrees: impl Fn(&str) -> bool) -> bool {
        2 * self.addresses.iter().filter(|address| agrees(address)).count() > self.listed
    }
}

/// The address of an endpoint, and the header of its response.
pub(super) type Answer = (String, ResponseHeader);

/// What a survey shows about the endpoints that have not answered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Others {
    /// They were not asked, or may be about to reconnect.
    Unknown,
    /// They have had the time to reconnect and to answer.
    Silent,
}

/// The cluster ID that a client expects. Receivers are woken only for the first ID, for a new epoch, and
/// when the first endpoint becomes foreign.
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
    /// Whether a majority of the endpoints has given `id`, or the client has followed a restore to `id`.
    is_confirmed: bool,
    /// The ID that a restore on a minority of the endpoints has replaced, until a majority has given `id`.
    displaced_id: Option<u64>,
    /// The highest revision in a response with `id`.
    revision: AtomicI64,
    /// The addresses that have answered with `id`. They may have left the client's list meanwhile.
    answered: HashSet<String>,
    /// The addresses that have answered with the ID of an earlier epoch.
    answered_earlier: HashSet<String>,
    /// The addresses whose latest answer had another ID.
    foreign: HashSet<String>,
}

impl State {
    fn mismatch(&self) -> Error {
        Error::ClusterMismatch { expected: self.previous_id, found: self.id }
    }

    /// Records an answer. Returns whether its endpoint is the first to become foreign.
    fn record(&mut self, address: &str, header: &ResponseHeader, voters: &Voters) -> bool {
        let had_none = self.foreign.is_empty();
        if self.answered.len() + self.answered_earlier.len() + self.foreign.len() >= ENDPOINTS_MAX {
            self.answered.clear();
            self.answered_earlier.clear();
            self.foreign.clear();
        }
        if header.cluster_id == self.id {
            self.revision.fetch_max(header.revision, Ordering::Relaxed);
            self.answered.insert(address.to_owned());
            self.foreign.remove(address);
        } else {
            self.foreign.insert(address.to_owned());
        }
        if voters.most(|address| self.answered.contains(address)) {
            (self.is_confirmed, self.displaced_id) = (true, None);
        }
        had_none && !self.foreign.is_empty()
    }

    fn is_raised(&self, header: &ResponseHeader) -> bool {
        is_raised_revision(header.revision, self.revision.load(Ordering::Relaxed))
    }

    /// Returns the ID that replaces the current ID because a majority has given it in these answers.
    fn successor(&self, answers: &[Answer], voters: &Voters) -> Option<u64> {
        let with = |id: u64| answers.iter().filter(move |(_, header)| header.cluster_id == id);
        let mut ids = answers.iter().map(|(_, header)| header.cluster_id);
        let id = ids.find(|id| voters.most(|voter| with(*id).any(|(from, _)| from == voter)))?;
        let is_raised = with(id).any(|(_, header)| self.is_raised(header));
        let has_returned = self.displaced_id == Some(id);
        (id != self.id && (is_raised || has_returned || !self.is_confirmed)).then_some(id)
    }

    /// Returns the new ID if all these answers are from one restored cluster, and one is from a voter.
    fn sole_restore(&self, answers: &[Answer], voters: &Voters) -> Option<u64> {
        let id = answers.iter().find(|(from, _)| voters.addresses.contains(from))?.1.cluster_id;
        let is_sole = answers.iter().all(|(_, header)| header.cluster_id == id);
        let is_raised = answers.iter().any(|(_, header)| self.is_raised(header));
        (id != self.id && is_sole && is_raised).then_some(id)
    }

    /// Begins the epoch of a new ID. `displaced_id` is set if only a minority has the new ID.
    fn change_to(&mut self, id: u64, displaced_id: Option<u64>) {
        tracing::warn!("the cluster ID is now {id:x}, not {:x}", self.id);
        let mut answered_earlier = std::mem::take(&mut self.answered_earlier);
        answered_earlier.extend(self.answered.drain());
        *self = State {
            id,
            previous_id: self.id,
            epoch: Epoch(self.epoch.0 + 1),
            is_confirmed: true,
            displaced_id,
            answered_earlier,
            ..State::default()
        };
    }
}

impl ClusterId {
    pub fn new(is_fixed: bool) -> ClusterId {
        ClusterId { state: watch::Sender::default(), is_fixed }
    }

    /// Records a response from the endpoint `address`. Fails if the response has another ID.
    pub(super) fn accept(
        &self,
        address: &str,
        header: &ResponseHeader,
        voters: impl FnOnce() -> Voters,
    ) -> Result<()> {
        let found = header.cluster_id;
        {
            let state = self.state.borrow();
            if state.id == found
                && state.answered.contains(address)
                && !state.foreign.contains(address)
            {
                state.revision.fetch_max(header.revision, Ordering::Relaxed);
                return Ok(());
            }
        }
        let voters = voters();
        let mut expected = found;
        self.state.send_if_modified(|state| {
            let is_first = state.id == 0;
            if is_first {
                state.id = found;
            }
            expected = state.id;
            let is_first_foreign = state.record(address, header, &voters);
            is_first || is_first_foreign
        });
        if expected == found { Ok(()) } else { Err(Error::ClusterMismatch { expected, found }) }
    }

    /// Whether another ID from the endpoint `address` is a reason to ask the other endpoints.
    pub(super) fn may_change_at(&self, address: &str) -> bool {
        let state = self.state.borrow();
        let is_known = state.answered.contains(address) || state.answered_earlier.contains(address);
        !self.is_fixed && (!state.is_confirmed || is_known)
    }

    /// Records the answers to a survey of the endpoints, which may begin a new epoch.
    pub(super) fn count(&self, answers: &[Answer], voters: &Voters, others: Others) {
        self.state.send_if_modified(|state| {
            let epoch = state.epoch;
            if let Some(id) = state.successor(answers, voters) {
                state.change_to(id, None);
            } else if others == Others::Silent
                && let Some(id) = state.sole_restore(answers, voters)
            {
                state.change_to(id, state.displaced_id.or(Some(state.id)));
            }
            let mut must_wake = state.epoch != epoch;
            for (address, header) in answers {
                must_wake |= state.record(address, header, voters);
            }
            must_wake
        });
    }

    /// Whether these answers begin a new epoch if the other endpoints stay silent.
    pub(super) fn depends_on_silence(&self, answers: &[Answer], voters: &Voters) -> bool {
        self.state.borrow().sole_restore(answers, voters).is_some()
    }

    /// Whether a stream that has met another cluster at `address` may continue at another endpoint.
    pub(super) fn is_elsewhere(&self, address: &str, voters: &Voters) -> bool {
        let state = self.state.borrow();
        let mut others = voters.addresses.iter().filter(|other| *other != address);
        others.any(|other| state.answered.contains(other))
            && !voters.most(|voter| state.foreign.contains(voter))
    }

    /// Whether the endpoint `address` has answered with the current ID.
    pub fn has_answered(&self, address: &str) -> bool {
        self.state.borrow().answered.contains(address)
    }

    /// Whether the latest answer of the endpoint `address` had another ID.
    pub(super) fn differs_at(&self, address: &str) -> bool {
        self.state.borrow().foreign.contains(address)
    }

    /// Whether the latest answer of the endpoint `address` has contradicted a confirmed ID.
    pub(super) fn is_foreign(&self, address: &str) -> bool {
        let state = self.state.borrow();
        state.is_confirmed && state.foreign.contains(address)
    }

    /// Completes when the latest answer of some endpoint has another ID, or the client is dropped.
    pub(super) fn until_any_foreign(&self) -> impl Future<Output = ()> + use<> {
        let mut state = self.state.subscribe();
        async move { drop(state.wait_for(|state| !state.foreign.is_empty()).await) }
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.state.borrow().is_confirmed
    }

    /// Completes when the client has its first ID, or is dropped.
    pub(super) fn until_known(&self) -> impl Future<Output = ()> + use<> {
        let mut state = self.state.subscribe();
        async move { drop(state.wait_for(|state| state.id != 0).await) }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(addresses: &str, listed: usize) -> Voters {
        Voters { addresses: addresses.chars().map(String::from).collect(), listed }
    }

    fn answers(addresses: &str, cluster_id: u64, revision: i64) -> Vec<Answer> {
        let header = ResponseHeader { cluster_id, revision, ..ResponseHeader::default() };
        addresses.chars().map(|address| (address.into(), header)).collect()
    }

    /// Returns the state of a client with the endpoints a, b and c, after these have given the ID 1.
    fn after(addresses: &str, revision: i64) -> ClusterId {
        let cluster = ClusterId::new(false);
        for (address, header) in answers(addresses, 1, revision) {
            cluster.accept(&address, &header, || voters("abc", 3)).expect("the same ID");
        }
        cluster
    }

    fn changes(cluster: &ClusterId, answers: &[Answer], voters: &Voters) -> bool {
        let epoch = cluster.epoch();
        cluster.count(answers, voters, Others::Unknown);
        cluster.check(epoch).is_err()
    }

    fn changes_in_silence(cluster: &ClusterId, answers: &[Answer]) -> bool {
        let epoch = cluster.epoch();
        cluster.count(answers, &voters("abc", 3), Others::Silent);
        cluster.check(epoch).is_err()
    }

    #[test]
    fn a_minority_changes_the_id_only_alone_and_with_a_raised_revision() {
        let restored = || answers("a", 2, 3_000_000);
        for (answers, is_restore) in [
            (restored(), true),
            (answers("a", 2, 2_000_000), false),
            (answers("x", 2, 3_000_000), false),
            ([restored(), answers("b", 1, 5)].concat(), false),
            ([restored(), answers("b", 3, 1)].concat(), false),
        ] {
            let has_changed = changes_in_silence(&after("abc", 2_000_000), &answers);
            assert_eq!(has_changed, is_restore, "{answers:?}");
        }
    }

    #[test]
    fn only_the_displaced_majority_wins_again_at_a_lower_revision() {
        let (cluster, all) = (after("abc", 5), voters("abc", 3));
        assert!(changes_in_silence(&cluster, &answers("a", 2, 2_000_000)));
        assert!(changes_in_silence(&cluster, &answers("a", 3, 3_000_000)), "a second restore");
        assert!(cluster.may_change_at("b") && !cluster.may_change_at("x"));
        assert!(!changes_in_silence(&cluster, &answers("b", 1, 5)), "one member is no majority");
        assert!(!changes(&cluster, &answers("bc", 4, 1), &all), "an empty cluster");
        assert!(changes(&cluster, &answers("bc", 1, 5), &all));

        // The old members are stopped, and later join the restored cluster.
        assert!(cluster.may_change_at("a"));
        assert!(changes_in_silence(&cluster, &answers("a", 3, 3_000_000)));
        assert!(!changes(&cluster, &answers("ab", 3, 3_000_000), &all));
        assert!(!changes(&cluster, &answers("bc", 1, 5), &all));
    }

    #[test]
    fn a_majority_changes_a_confirmed_id_only_with_a_raised_revision() {
        for (seen, from, revision, is_restore) in [
            (5, "ab", 1_000_001, true),
            (5, "ab", 1_000_000, false),
            (5, "a", 9_000_000, false),
            (2_000_000, "abc", 2_000_001, true),
            (2_000_000, "abc", 2_000_000, false),
        ] {
            // The highest revision comes from an endpoint that has answered before.
            let cluster = after("ab", 1);
            let (address, header) = &answers("a", 1, seen)[0];
            cluster.accept(address, header, || voters("abc", 3)).expect("the same ID");
            let has_changed = changes(&cluster, &answers(from, 2, revision), &voters("abc", 3));
            assert_eq!(has_changed, is_restore, "{seen}, then {revision} from {from}");
        }
    }

    #[test]
    fn a_majority_corrects_the_first_id_once() {
        let (cluster, all) = (after("a", 9), voters("abc", 3));
        assert!(!changes(&cluster, &answers("b", 2, 1), &all));
        assert!(!changes(&cluster, &answers("bx", 2, 1), &all), "x is not listed");
        assert!(changes(&cluster, &answers("bc", 2, 1), &all));
        assert!(!changes(&cluster, &answers("abc", 1, 9), &all));
    }

    #[test]
    fn the_only_endpoint_in_use_is_no_majority_of_three() {
        let cluster = after("a", 9);
        assert!(!changes(&cluster, &answers("b", 2, 1), &voters("b", 3)));
        cluster.count(&answers("a", 1, 9), &voters("a", 3), Others::Unknown);
        assert!(!cluster.is_confirmed());
    }
}
