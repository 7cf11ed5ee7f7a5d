//! `member status`: queries the status of every member. Also used to explain why a membership
//! change was refused.

use std::future::pending;
use std::time::Duration;

use etch_cli::{Failure, Matches};
use etch_client::pb::{Member, StatusResponse};
use etch_client::{Client, Error};
use futures_util::future::join_all;

use super::name::label;
use crate::connect::Parts;
use crate::display::member_status::Row;
use crate::usage::is_unknown;
use crate::wait::Attempt;
use crate::{exit, fail};

/// How long a status request may stay unanswered before the command checks whether the port is
/// closed.
const REFUSAL_CHECK_DELAY: Duration = Duration::from_millis(200);

/// A member, and the result of requesting its status.
pub struct ProbedMember {
    /// The member's entry in the member list.
    pub member: Member,
    /// The member's status, or the error.
    pub answer: Result<ReportedStatus, ProbeError>,
}

/// The status that a member reports, and the program that the member runs.
#[derive(Clone)]
pub struct ReportedStatus {
    /// The response to `Status`.
    pub status: StatusResponse,
    /// `etch` or `etcd`, if that is known.
    pub server: Option<&'static str>,
}

/// The reason why the status of a member is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProbeError {
    /// The request has failed. The message names the endpoint.
    #[error("{0}")]
    Failed(String),
    /// The endpoint belongs to another cluster. The message names the endpoint.
    #[error("{0}")]
    OtherCluster(String),
    /// Another member answers at the member's client URL.
    #[error("{url}: member {id:x} answers there")]
    OtherMember { url: String, id: u64 },
    /// The member has not published any client URLs.
    #[error("it was added, but has never started")]
    NeverStarted,
}

/// Runs the `member status` command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let parts = Parts::new(matches)?;
    let (all, strangers) =
        parts.runtime.block_on(probe_cluster(&parts)).map_err(Attempt::give_up)?;
    parts.display.member_status(&rows(&all))?;
    let problem = |ProbedMember { member, answer }: &ProbedMember| match answer {
        Ok(ReportedStatus { status, .. }) if status.errors.is_empty() => None,
        Ok(ReportedStatus { status, .. }) => {
            Some(format!("{}: {}", label(member), status.errors.join(", ")))
        }
        Err(why) => Some(format!("{}: {why}", label(member))),
    };
    let problems: Vec<String> = all.iter().filter_map(problem).chain(strangers).collect();
    if problems.is_empty() { Ok(()) } else { Err(Failure::new(exit::ERROR, problems.join("; "))) }
}

/// Returns the members of a `MemberList` response, or fails if the response is from a read replica.
/// A replica reports its own client URLs for every member, and is not in the list itself.
pub fn with_client_urls(list: etch_client::pb::MemberListResponse) -> Result<Vec<Member>, Attempt> {
    let us = list.header.map_or(0, |header| header.member_id);
    let mut urls =
        list.members.iter().map(|member| &member.client_ur_ls).filter(|urls| !urls.is_empty());
    let are_equal = urls.next().is_some_and(|first| urls.all(|other| other == first));
    // A gRPC proxy lists members with the ID 0, and must not be mistaken for a replica.
    if us != 0 && are_equal && list.members.iter().all(|member| ![0, us].contains(&member.id)) {
        let why = "this endpoint is a read replica, and does not tell the members' client URLs; give that of a member";
        return Err(Attempt::permanent(Failure::new(exit::ERROR, why)));
    }
    Ok(list.members)
}

/// Requests the status of all members, and returns the results sorted by member name. The endpoints that the
/// user has given are tried first, since advertised URLs are often not reachable from this machine, or say
/// `localhost`.
pub async fn probe_all(parts: &Parts) -> Result<Vec<ProbedMember>, Attempt> {
    Ok(probe_cluster(parts).await?.0)
}

/// Like [`probe_all`], but also returns a message for each given endpoint that is not in the member
/// list and belongs to another cluster. A member that has created a cluster of its own lists only itself.
async fn probe_cluster(parts: &Parts) -> Result<(Vec<ProbedMember>, Vec<String>), Attempt> {
    let client = Attempt::login(parts.probing_client()).await?.with_timeout(parts.limit);
    let mut members = with_client_urls(Attempt::call(client.member_list_serializable()).await?)?;
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let mut probes = join_all(parts.endpoints().iter().map(|url| probe(&client, url))).await;
    let is_listed =
        |asked: &str| members.iter().flat_map(|m| &m.client_ur_ls).any(|url| is_same(asked, url));
    let stranger = |(url, answer): &Probe<'_>| match answer {
        Err(ProbeError::OtherCluster(why)) if !is_listed(url) => Some(why.clone()),
        _ => None,
    };
    let strangers = probes.iter().filter_map(stranger).collect();
    let missing = members.iter().filter(|member| answer_of(member, &probes).is_err());
    let urls = missing.flat_map(|member| &member.client_ur_ls);
    let urls = urls.filter(|url| !probes.iter().any(|(asked, _)| is_same(asked, url)));
    let more = join_all(urls.map(|url| probe(&client, url))).await;
    probes.extend(more);
    let probed = |member: &Member| ProbedMember {
        member: member.clone(),
        answer: answer_of(member, &probes),
    };
    Ok((members.iter().map(probed).collect(), strangers))
}

/// An endpoint, and its answer or error.
pub type Probe<'u> = (&'u str, Result<ReportedStatus, ProbeError>);

/// Asks one client port for its status, and finds out which program serves it.
pub async fn probe<'u>(client: &Client, url: &'u str) -> Probe<'u> {
    let asked = tokio::select! {
        status = client.status(url) => status,
        refused = refusal(client, url) => Err(refused),
    };
    let status = match asked {
        Ok(status) => status,
        Err(error @ Error::ClusterMismatch { .. }) => {
            return (url, Err(ProbeError::OtherCluster(fail::at(url, &error))));
        }
        Err(error) => return (url, Err(ProbeError::Failed(fail::at(url, &error)))),
    };
    // etch and etcd both report an etcd version, but only etch implements `Top`. Any refusal other
    // than `Unimplemented` also shows that the call exists.
    let server = match client.top(url).await {
        Err(error) if is_unknown(&error) => Some("etcd"),
        Ok(_) | Err(Error::Refused(_)) => Some("etch"),
        Err(_) => None,
    };
    (url, Ok(ReportedStatus { status, server }))
}

/// Completes with an error if the port refuses connections, and otherwise never completes. Requests
/// `/metrics`, which dials only once, whereas a gRPC call reconnects until the dial timeout.
async fn refusal(client: &Client, url: &str) -> Error {
    tokio::time::sleep(REFUSAL_CHECK_DELAY).await;
    match client.metrics(url).await {
        Err(Error::Unreachable { why, faults }) if faults == [etch_tls::DialFault::Refused] => {
            Error::NoEndpoint(format!("{url}: {why}"))
        }
        _ => pending().await,
    }
}

/// Whether an endpoint is this URL, with or without its scheme.
fn is_same(endpoint: &str, url: &str) -> bool {
    endpoint == url || etch_net::Url::unchecked(url).host == endpoint
}

fn answer_of(member: &Member, probes: &[Probe<'_>]) -> Result<ReportedStatus, ProbeError> {
    let id = |answer: &ReportedStatus| answer.status.header.map_or(0, |header| header.member_id);
    let mut answers = probes.iter().filter_map(|(_, answer)| answer.as_ref().ok());
    if let Some(answer) = answers.find(|answer| id(answer) == member.id) {
        return Ok(answer.clone());
    }
    let is_its = |asked: &str| member.client_ur_ls.iter().any(|url| is_same(asked, url));
    Err(match probes.iter().find(|(asked, _)| is_its(asked)) {
        Some((_, Err(why))) => why.clone(),
        Some((url, Ok(other))) => ProbeError::OtherMember { url: (*url).to_owned(), id: id(other) },
        None => ProbeError::NeverStarted,
    })
}

fn statuses(all: &[ProbedMember]) -> impl Iterator<Item = &StatusResponse> {
    all.iter().filter_map(|one| one.answer.as_ref().ok()).map(|answer| &answer.status)
}

/// Returns the leader of the highest reported term. A partitioned member may still report an
/// earlier leader.
pub fn leader(all: &[ProbedMember]) -> Option<u64> {
    statuses(all).max_by_key(|status| (status.raft_term, status.leader)).map(|status| status.leader)
}

fn rows(all: &[ProbedMember]) -> Vec<Row> {
    let committed = statuses(all).map(|status| status.raft_index).max().unwrap_or(0);
    let leader = leader(all);
    let row = |ProbedMember { member, answer }: &ProbedMember| {
        let answer = answer.as_ref().ok();
        Row {
            name: member.name.clone(),
            id: member.id,
            role: match member.is_learner {
                true => "learner",
                false if leader == Some(member.id) => "leader",
                false => "follower",
            },
            lag: answer.map(|answer| committed.saturating_sub(answer.status.raft_applied_index)),
            server: answer.and_then(|answer| answer.server),
            version: answer.map(|answer| answer.status.version.clone()),
        }
    };
    all.iter().map(row).collect()
}

/// Returns a message that names the unreachable voters and says what to do, or `None` if all voters
/// answer.
pub fn voters_down(all: &[ProbedMember]) -> Option<String> {
    let down = |ProbedMember { member, answer }: &ProbedMember| {
        let why = answer.as_ref().err().filter(|_| !member.is_learner)?;
        let name = label(member);
        let word =
            etch_gotext::shell_word(if member.name.is_empty() { &name } else { &member.name });
        Some(format!(
            "{name} is down ({why}): start it, or remove it first with `etchctl member remove {word}`"
        ))
    };
    let down: Vec<String> = all.iter().filter_map(down).collect();
    (!down.is_empty()).then(|| down.join("; "))
}

#[cfg(test)]
mod tests {
    use etch_client::pb::ResponseHeader;

    use super::*;

    fn member(id: u64, url: &str) -> Member {
        Member { id, name: format!("m{id}"), client_ur_ls: vec![url.into()], ..Member::default() }
    }

    fn answer(member_id: u64, raft_term: u64, leader: u64, index: u64) -> ReportedStatus {
        let header = Some(ResponseHeader { member_id, ..ResponseHeader::default() });
        let raft_index = index;
        let raft_applied_index = index;
        let status = StatusResponse {
            header,
            raft_term,
            leader,
            raft_index,
            raft_applied_index,
            ..<_>::default()
        };
        ReportedStatus { status, server: None }
    }

    #[test]
    fn the_leader_is_that_of_the_newest_term() {
        let answers = [
            Ok(answer(1, 2, 1, 10)),
            Ok(answer(2, 3, 2, 17)),
            Err(ProbeError::Failed("refused".into())),
        ];
        let all =
            (1..).zip(answers).map(|(id, answer)| ProbedMember { member: member(id, ""), answer });
        let all: Vec<ProbedMember> = all.collect();
        let rows: Vec<_> = rows(&all).iter().map(|row| (row.role, row.lag)).collect();
        assert_eq!(rows, [("follower", Some(7)), ("leader", Some(0)), ("follower", None)]);
        assert!(voters_down(&all).is_some_and(|why| why.starts_with("m3 is down (refused)")));
        assert_eq!(voters_down(&all[..2]), None);
    }

    #[test]
    fn an_answer_counts_for_the_member_that_gave_it() {
        let probes = [("localhost:1", Ok(answer(1, 1, 1, 1)))];
        assert!(answer_of(&member(1, "http://elsewhere:1"), &probes).is_ok());
        let other =
            answer_of(&member(2, "http://localhost:1"), &probes).err().map(|why| why.to_string());
        assert_eq!(other.as_deref(), Some("localhost:1: member 1 answers there"));
    }
}
