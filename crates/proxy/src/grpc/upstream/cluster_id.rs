//! Which cluster the endpoints belong to. A member that was wiped can start an empty cluster at its old
//! address, so the proxy uses no link whose cluster ID a majority of the endpoints contradicts.

use etch_net::Address;

use super::{Link, Upstream};

/// The cluster IDs of the endpoints.
#[derive(Default)]
pub(super) struct ClusterIds {
    /// Each listed endpoint, and the ID that it has given last. The ID outlasts the link, because a
    /// contradicted link ends at once, and the members of a restored cluster return one by one.
    latest: Vec<(Address, Option<u64>)>,
    /// The last ID that more than half of the endpoints have had.
    agreed: Option<u64>,
}

impl ClusterIds {
    /// Replaces the list of endpoints.
    pub(super) fn set_endpoints<'a>(&mut self, addresses: impl Iterator<Item = &'a Address>) {
        let known = |address: &Address| self.latest.iter().find(|(known, _)| known == address)?.1;
        self.latest = addresses.map(|address| (address.clone(), known(address))).collect();
    }

    /// Records the ID of an endpoint. Returns whether the majority has a new ID.
    fn record(&mut self, address: &Address, id: u64) -> bool {
        if let Some((_, latest)) = self.latest.iter_mut().find(|(known, _)| known == address) {
            *latest = Some(id);
        }
        let count = self.latest.iter().filter(|(_, latest)| *latest == Some(id)).count();
        2 * count > self.latest.len() && self.agreed.replace(id) != Some(id)
    }
}

impl Upstream {
    /// Records the cluster ID of a link. If a majority contradicts that ID, returns a message that says so.
    pub(super) fn contradiction(&self, link: &Link) -> Option<String> {
        let id = link.identity.get().cluster_id?;
        let mut ids = self.cluster_ids.borrow_mut();
        if ids.record(&link.address, id) {
            self.changed.notify_waiters();
        }
        let agreed = ids.agreed.filter(|agreed| *agreed != id)?;
        Some(format!(
            "the member belongs to cluster {id:x}, but most endpoints gave the ID {agreed:x}"
        ))
    }

    /// Completes when a majority contradicts the cluster ID of a link, with a message that says so.
    pub(super) async fn until_contradicted(&self, link: &Link) -> String {
        loop {
            if let Some(why) = self.contradiction(link) {
                return why;
            }
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the agreed ID after the endpoints, numbered from zero, have given these IDs.
    fn agreed(listed: usize, answers: &[(usize, u64)]) -> Option<u64> {
        let address = |n| Address::of_endpoint(&format!("127.0.0.1:{}", n + 1), false).unwrap();
        let addresses: Vec<Address> = (0..listed).map(address).collect();
        let mut ids = ClusterIds::default();
        for (endpoint, id) in answers {
            ids.set_endpoints(addresses.iter());
            ids.record(&addresses[*endpoint], *id);
        }
        ids.agreed
    }

    #[test]
    fn only_a_majority_changes_the_agreed_id() {
        assert_eq!(agreed(3, &[(0, 7), (0, 7), (1, 8)]), None);
        assert_eq!(agreed(3, &[(0, 7), (1, 8), (2, 8)]), Some(8));
        assert_eq!(agreed(3, &[(0, 7), (1, 7), (0, 8), (1, 9)]), Some(7));
        assert_eq!(agreed(3, &[(0, 7), (1, 7), (2, 7), (0, 8), (1, 8)]), Some(8));
        assert_eq!(agreed(2, &[(0, 7), (1, 7), (0, 8)]), Some(7));
        assert_eq!(agreed(1, &[(0, 7), (0, 8)]), Some(8));
    }
}
