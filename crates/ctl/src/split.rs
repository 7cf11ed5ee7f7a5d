//! Detects endpoints that do not belong to one cluster, although each of them answers.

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

    /// Extracts the values from the header of any other response, which does not name the leader.
    pub fn of_header(endpoint: &str, header: ResponseHeader) -> Self {
        Self { endpoint: endpoint.to_owned(), header, leader: 0 }
    }
}

/// Two endpoints that cannot be of one cluster.
pub struct Split {
    /// The message, which names both endpoints and the evidence.
    pub text: String,
    /// Whether only the leaders differ. During an election, a member can report its new leader a
    /// moment before its new term.
    pub may_be_election: bool,
}

/// Writes a warning to standard error if two endpoints cannot be of one cluster.
pub fn warn(parts: &Parts, seen: &[EndpointView]) {
    if let Some(split) = find(parts, seen) {
        eprintln!("Warning: {}", split.text);
    }
}

/// Returns the first two endpoints that cannot be of one cluster.
pub fn find(parts: &Parts, seen: &[EndpointView]) -> Option<Split> {
    // Clusters that were restored with the same flags, or recovered from one cluster, have the same
    // ID. Only their member lists tell them from two URLs of one member, and from an election.
    let ask = |one: &EndpointView| {
        let has_twin =
            seen.iter().filter(|s| s.header.member_id == one.header.member_id).count() > 1;
        let has_rival = seen.iter().any(|other| other.leader != one.leader || other.leader == 0);
        (has_twin || has_rival).then(|| parts.runtime.block_on(member_list(parts, one))).flatten()
    };
    let seen: Vec<(&EndpointView, Option<Vec<Member>>)> =
        seen.iter().map(|one| (one, ask(one))).collect();
    for (at, (a, a_list)) in seen.iter().enumerate() {
        for (b, b_list) in &seen[at + 1..] {
            if let Some(split) = contradiction(a, b, a_list.as_deref().zip(b_list.as_deref())) {
                return Some(split);
            }
        }
    }
    None
}

async fn member_list(parts: &Parts, seen: &EndpointView) -> Option<Vec<Member>> {
    let client = parts.client_of(&seen.endpoint).await.ok()?.with_timeout(parts.limit);
    Some(client.member_list_serializable().await.ok()?.members)
}

fn contradiction(
    a: &EndpointView,
    b: &EndpointView,
    lists: Option<(&[Member], &[Member])>,
) -> Option<Split> {
    let ours = &a.header;
    let theirs = &b.header;
    let split = |why: String, may_be_election| {
        let text = format!("{} and {} are not one cluster: {why}", a.endpoint, b.endpoint);
        Some(Split { text, may_be_election })
    };
    if ours.cluster_id != theirs.cluster_id {
        let why =
            format!("their cluster IDs are {:x} and {:x}", ours.cluster_id, theirs.cluster_id);
        return split(why, false);
    }
    let row = |list: &[Member], id| list.iter().find(|member| member.id == id).cloned();
    let rows = lists.and_then(|(a, b)| row(a, ours.member_id).zip(row(b, theirs.member_id)));
    let are_strangers = |(a, b)| row(a, theirs.member_id).or(row(b, ours.member_id)).is_none();
    if rows.is_some() && lists.is_some_and(are_strangers) {
        return split("each is missing from the member list of the other".into(), false);
    }
    if ours.member_id == theirs.member_id && rows.is_some_and(|(a, b)| a != b) {
        return split(
            format!("they are two servers with the member ID {:x}", ours.member_id),
            false,
        );
    }
    let both_have_one = a.leader != 0 && b.leader != 0;
    if both_have_one && a.leader != b.leader && ours.raft_term == theirs.raft_term {
        let term = ours.raft_term;
        let why = format!("their leaders in term {term} are {:x} and {:x}", a.leader, b.leader);
        return split(why, true);
    }
    None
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
        let row = |id, name: &str| Member { id, name: name.into(), ..Member::default() };
        let (a, b, second) = (row(1, "a"), row(2, "b"), seen(1, 2, 9, 2));
        for (other, lists, is_split) in [
            (&first, [vec![a.clone()], vec![a.clone()]], false),
            (&first, [vec![a.clone()], vec![row(1, "b")]], true),
            (&second, [vec![a.clone()], vec![a.clone(), b.clone()]], false),
            (&second, [vec![a.clone()], vec![b.clone()]], true),
            // A read replica is in no list.
            (&second, [vec![a.clone()], vec![]], false),
        ] {
            let found = contradiction(&first, other, Some((&lists[0], &lists[1])));
            assert_eq!(found.is_some(), is_split, "{lists:?}");
        }
    }
}
