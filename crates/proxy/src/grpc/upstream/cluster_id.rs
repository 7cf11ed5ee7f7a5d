//! Which cluster the endpoints belong to. A member that was wiped can start an empty cluster at its old
//! address, so the proxy uses no link whose cluster ID a majority of the endpoints contradicts.
//!
//! After a restore on fewer machines, no majority may ever answer again. So the proxy also follows a
//! minority that has a raised revision, if all other endpoints are silent. A majority that returns wins again.
//! For the first cluster of a new proxy, either sign is enough.

use std::time::Duration;

use etch_client::is_raised_revision;
use etch_net::Address;
use tokio::time::Instant;

use super::{Link, Upstream};

/// How long a restored minority must be the only cluster that answers. In this time, each other endpoint is
/// dialed at least twice.
const ALONE_TIME: Duration = Duration::from_secs(5);

/// The cluster IDs of the endpoints.
#[derive(Default)]
pub(super) struct ClusterIds {
    /// Each listed endpoint, and the ID that it has given last. The ID outlasts the link, because a
    /// contradicted link ends at once, and the members of a restored cluster return one by one.
    latest: Vec<(Address, Option<u64>)>,
    /// The last ID that more than half of the endpoints have had, or that of a restored minority.
    agreed: Option<u64>,
    /// The highest revision that a health check has found in the agreed cluster.
    revision: i64,
    alone: Option<Alone>,
}

/// A restored cluster that has given all the latest answers, without a long break.
#[derive(Clone, Copy)]
struct Alone {
    id: u64,
    first_answer: Instant,
    last_answer: Instant,
}

impl ClusterIds {
    /// Replaces the list of endpoints.
    pub(super) fn set_endpoints<'a>(&mut self, addresses: impl Iterator<Item = &'a Address>) {
        let known = |address: &Address| self.latest.iter().find(|(known, _)| known == address)?.1;
        self.latest = addresses.map(|address| (address.clone(), known(address))).collect();
    }

    /// Records the answer of an endpoint. Returns whether the agreed ID has changed.
    fn record(&mut self, address: &Address, id: u64, revision: i64, now: Instant) -> bool {
        if let Some((_, latest)) = self.latest.iter_mut().find(|(known, _)| known == address) {
            *latest = Some(id);
        }
        let alone = self.alone.take();
        if self.agreed == Some(id) {
            self.revision = self.revision.max(revision);
            return false;
        }
        let count = self.latest.iter().filter(|(_, latest)| *latest == Some(id)).count();
        let is_raised = is_raised_revision(revision, self.revision);
        // A new proxy takes a restored cluster at once, in case an empty cluster answers too.
        if 2 * count <= self.latest.len() && (self.agreed.is_some() || !is_raised) {
            if self.agreed.is_some() && !is_raised {
                return false;
            }
            // After a break, the proxy's own network may have failed, and this endpoint is only the first to return.
            let alone =
                alone.filter(|alone| alone.id == id && now < alone.last_answer + ALONE_TIME);
            let first_answer = alone.map_or(now, |alone| alone.first_answer);
            if now < first_answer + ALONE_TIME {
                self.alone = Some(Alone { id, first_answer, last_answer: now });
                return false;
            }
            // The silent endpoints lose their votes, or the first one to return would be a majority.
            for (_, latest) in &mut self.latest {
                latest.take_if(|latest| *latest != id);
            }
        }
        (self.agreed, self.revision) = (Some(id), revision);
        true
    }
}

impl Upstream {
    /// Records the cluster ID of a link whose member has just answered.
    pub(super) fn record_cluster(&self, link: &Link) {
        let identity = link.identity.get();
        link.checked_cluster.set(identity.cluster_id);
        let Some(id) = identity.cluster_id.filter(|_| self.chooses_cluster) else { return };
        let now = Instant::now();
        if self.cluster_ids.borrow_mut().record(&link.address, id, identity.revision, now) {
            self.changed.notify_waiters();
        }
    }

    /// If the cluster ID of a link is not the agreed ID, returns a message that says so.
    pub(super) fn contradiction(&self, link: &Link) -> Option<String> {
        let id = link.identity.get().cluster_id?;
        let agreed = self.cluster_ids.borrow().agreed.filter(|agreed| *agreed != id)?;
        Some(format!(
            "the member belongs to cluster {id:x}, but the proxy serves cluster {agreed:x}. \
             If you have restored the cluster, and this message goes on, restart the proxy"
        ))
    }

    /// Completes when the cluster ID of a link is not the agreed ID, with a message that says so.
    pub(super) async fn until_contradicted(&self, link: &Link) -> String {
        loop {
            // A link that ended in the middle of its health check would lose its vote for a restored cluster.
            if link.checked_cluster.get() == link.identity.get().cluster_id
                && let Some(why) = self.contradiction(link)
            {
                return why;
            }
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAISED: i64 = 3_000_000;

    /// Returns the agreed ID after these answers. Each has its second, the number of its endpoint, the ID
    /// and the revision.
    fn agreed_in_time(listed: usize, answers: &[(u64, usize, u64, i64)]) -> Option<u64> {
        let address = |n| Address::of_endpoint(&format!("127.0.0.1:{}", n + 1), false).unwrap();
        let addresses: Vec<Address> = (0..listed).map(address).collect();
        let (mut ids, began) = (ClusterIds::default(), Instant::now());
        for &(second, endpoint, id, revision) in answers {
            ids.set_endpoints(addresses.iter());
            ids.record(&addresses[endpoint], id, revision, began + Duration::from_secs(second));
        }
        ids.agreed
    }

    /// Returns the agreed ID after the endpoints, numbered from zero, have given these IDs.
    fn agreed(listed: usize, answers: &[(usize, u64)]) -> Option<u64> {
        let answers: Vec<_> = answers.iter().map(|&(endpoint, id)| (0, endpoint, id, 1)).collect();
        agreed_in_time(listed, &answers)
    }

    #[test]
    fn a_minority_needs_a_raised_revision_and_silent_others() {
        let after = |answers: &[(u64, usize, u64, i64)]| {
            agreed_in_time(
                3,
                &[&[(0, 0, 7, 5), (0, 1, 7, 5), (0, 2, 7, 2_000_000)], answers].concat(),
            )
        };
        let alone = |revision| [1, 4, 6].map(|second| (second, 0, 8, revision));
        let [first, second, third] = alone(RAISED);
        assert_eq!(after(&[first, second, third]), Some(8));
        assert_eq!(after(&[first, second]), Some(7), "too early");
        assert_eq!(after(&[first, third]), Some(7), "after a break");
        assert_eq!(after(&[first, (2, 1, 7, 5), second, third]), Some(7));
        assert_eq!(after(&alone(2_000_000)), Some(7));

        let returned = [first, second, third, (7, 1, 7, 5), (8, 2, 7, 5)];
        assert_eq!(after(&returned[..4]), Some(8), "one member is no majority");
        assert_eq!(after(&returned), Some(7));
        let again = [9, 12, 14].map(|second| (second, 0, 8, RAISED));
        assert_eq!(after(&[&returned[..], &again].concat()), Some(8));
    }

    #[test]
    fn a_new_proxy_keeps_the_only_cluster_that_answers() {
        let alone = [(0, 0, 7, 5), (3, 0, 7, 5), (5, 0, 7, 5), (6, 1, 8, 1)];
        assert_eq!(agreed_in_time(3, &alone), Some(7));
        assert_eq!(agreed_in_time(3, &[&alone[..], &[(7, 2, 8, 1)]].concat()), Some(8));
        let restored = [(7, 2, 9, RAISED), (8, 0, 7, 5)];
        assert_eq!(agreed_in_time(3, &[&alone[..], &restored].concat()), Some(7));
        assert_eq!(agreed_in_time(3, &[&alone[..1], &restored].concat()), Some(9));
    }

    #[test]
    fn a_majority_changes_the_agreed_id_at_any_revision() {
        assert_eq!(agreed(3, &[(0, 7), (0, 7), (1, 8)]), None);
        assert_eq!(agreed(3, &[(0, 7), (1, 8), (2, 8)]), Some(8));
        assert_eq!(agreed(3, &[(0, 7), (1, 7), (0, 8), (1, 9)]), Some(7));
        assert_eq!(agreed(3, &[(0, 7), (1, 7), (2, 7), (0, 8), (1, 8)]), Some(8));
        assert_eq!(agreed(2, &[(0, 7), (1, 7), (0, 8)]), Some(7));
        assert_eq!(agreed(1, &[(0, 7), (0, 8)]), Some(8));
    }
}
