//! Warns if endpoints do not belong to one cluster, although each of them answers.

use etch_api::pb::etcdserverpb::{Member, ResponseHeader, StatusResponse};

use crate::connect::Parts;

/// The cluster ID, member ID, term and leader that an endpoint has reported.
pub struct EndpointView {
    endpoint: String,
    header: ResponseHeader,
    /// The ID of the endpoint's leader; 0 if it has none.
    leader: u64,
}

impl EndpointView {
    /// Extracts the values from a status response. Returns `None` if the response has no header.
    pub fn new(endpoint: &str, status: &StatusResponse) -> Option<Self> {
        Some(Self { endpoint: endpoint.to_owned(), header: status.header?, leader: status.leader })
    }
}

/// Writes a warning to standard error for the first two endpoints that cannot be of one cluster.
pub fn warn(parts: &Parts, seen: &[EndpointView]) {
    // Equal member IDs can mean two URLs of one member, or two clusters that were restored with the
    // same flags. Compare each endpoint's own entry in its member list to tell the cases apart.
    let ask = |one: &EndpointView| {
        let has_twin =
            seen.iter().filter(|s| s.header.member_id == one.header.member_id).count() > 1;
        has_twin.then(|| parts.runtime.block_on(own_row(parts, one))).flatten()
    };
    let seen: Vec<(&EndpointView, Option<Member>)> =
        seen.iter().map(|one| (one, ask(one))).collect();
    for (at, (a, a_row)) in seen.iter().enumerate() {
        for (b, b_row) in &seen[at + 1..] {
            if let Some(why) = contradiction(a, b, a_row.as_ref().zip(b_row.as_ref())) {
                let a = &a.endpoint;
                let b = &b.endpoint;
                return eprintln!("Warning: {a} and {b} are not one cluster: {why}");
            }
        }
    }
}

async fn own_row(parts: &Parts, seen: &EndpointView) -> Option<Member> {
    let client = parts.client_of(&seen.endpoint).await.ok()?.with_timeout(parts.limit);
    let list = client.member_list_serializable().await.ok()?;
    list.members.into_iter().find(|member| member.id == seen.header.member_id)
}

fn contradiction(
    a: &EndpointView,
    b: &EndpointView,
    rows: Option<(&Member, &Member)>,
) -> Option<String> {
    let ours = &a.header;
    let theirs = &b.header;
    if ours.cluster_id != theirs.cluster_id {
        return Some(format!(
            "their cluster IDs are {:x} and {:x}",
            ours.cluster_id, theirs.cluster_id
        ));
    }
    if ours.member_id == theirs.member_id && rows.is_some_and(|(a, b)| a != b) {
        return Some(format!("they are two servers with the member ID {:x}", ours.member_id));
    }
    let both_have_one = a.leader != 0 && b.leader != 0;
    (both_have_one && a.leader != b.leader && ours.raft_term == theirs.raft_term).then(|| {
        format!("their leaders in term {} are {:x} and {:x}", ours.raft_term, a.leader, b.leader)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(cluster_id: u64, member_id: u64, raft_term: u64, leader: u64) -> EndpointView {
        let header = ResponseHeader { cluster_id, member_id, raft_term, revision: 1 };
        EndpointView { endpoint: String::new(), header, leader }
    }

    #[test]
    fn an_election_and_two_urls_of_one_member_are_no_contradiction() {
        let first = seen(1, 1, 5, 1);
        for (other, is_split) in [
            (seen(1, 2, 5, 1), false),
            (seen(1, 2, 5, 0), false),
            (seen(1, 2, 6, 2), false),
            (seen(1, 2, 5, 2), true),
            (seen(2, 2, 5, 1), true),
        ] {
            assert_eq!(
                contradiction(&first, &other, None).is_some(),
                is_split,
                "{:?}",
                other.header
            );
        }
        let row = |name: &str| Member { id: 1, name: name.into(), ..Member::default() };
        assert_eq!(contradiction(&first, &first, Some((&row("a"), &row("a")))), None);
        assert!(contradiction(&first, &first, Some((&row("a"), &row("b")))).is_some());
    }
}
