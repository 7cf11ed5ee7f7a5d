//! Waits until members have become voters, after `cluster init` and `cluster recover`. The members
//! join by themselves.

use std::collections::BTreeSet;

use anyhow::{anyhow, bail};
use etch_cli::Failure;
use etch_cluster::{Entry, MemberStatus, ProbeResult, State, Survey};

use super::peers::Peers;
use crate::exit;
use crate::wait::{Attempt, Wait};

/// Waits until the `wanted` members are voters in the cluster of the member at the URL `founder`.
/// Prints a line as each member becomes a voter.
pub fn wait(peers: &Peers, wait: Wait, founder: &str, wanted: &[Entry]) -> Result<(), Failure> {
    let mut printed = BTreeSet::new();
    wait.retry(|| {
        let survey = peers.survey()?;
        let table = survey.status(founder).and_then(|status| status.member.as_ref());
        let mut reasons = Vec::new();
        for Entry { name, url } in wanted {
            match check_vote(&survey, table, url) {
                Ok(()) if printed.insert(name) => {
                    super::say(&format!("{name} votes.")).map_err(Attempt::permanent)?;
                }
                Ok(()) => {}
                Err(why) => reasons.push(format!("{name}: {why}")),
            }
        }
        if reasons.is_empty() {
            return Ok(());
        }
        let text =
            "not all members vote yet; they keep trying, and `etchctl cluster status` shows them";
        Err(Attempt::temporary(Failure::new(exit::ERROR, text).because(reasons.join("\n"))))
    })
}

/// Waits until a cluster that already existed has a leader and all listed members as its voters.
/// Returns the survey that showed this.
pub fn wait_for_existing(peers: &Peers, wait: Wait, cluster: u64) -> Result<Survey, Failure> {
    wait.retry(|| {
        let survey = peers.survey()?;
        let reasons = missing_votes(&survey);
        if reasons.is_empty() {
            return Ok(survey);
        }
        let text = format!("cluster {cluster:x} exists already, but not all members vote");
        Err(Attempt::temporary(Failure::new(exit::ERROR, text).because(reasons.join("\n"))))
    })
}

/// Returns why listed members are not voters. A voter that is down still counts as long as the
/// others have a leader, so that a deployment can repeat `cluster init` during maintenance.
fn missing_votes(survey: &Survey) -> Vec<String> {
    let led = survey.running().map(|(.., member)| member).filter(|member| member.leader != 0);
    let table = led.max_by_key(|member| member.applied);
    let check = |Entry { name, url }: &Entry| {
        let is_down = matches!(survey.answers.get(url), Some(ProbeResult::Silent(_)));
        let mut voters = table.iter().flat_map(|table| table.voters());
        if is_down && voters.any(|row| row.peer_urls.contains(url)) {
            return None;
        }
        check_vote(survey, table, url).err().map(|why| format!("{name}: {why}"))
    };
    survey.list.entries().iter().filter_map(check).collect()
}

/// Checks that the member at `url` is a voter in `founder`'s member table. The member's own status
/// is not enough: after a recovery, the other survivors consider themselves voters until they learn
/// of their removal.
fn check_vote(survey: &Survey, founder: Option<&MemberStatus>, url: &str) -> anyhow::Result<()> {
    let mut voters = founder.iter().flat_map(|founder| founder.voters());
    // A member publishes its client URLs just before it serves clients.
    let row =
        voters.find(|row| row.peer_urls.iter().any(|u| u == url) && !row.client_urls.is_empty());
    let status = match survey.answers.get(url) {
        Some(ProbeResult::Etch(status)) => status,
        Some(ProbeResult::Etcd(_)) => return row.map(drop).ok_or_else(|| anyhow!("runs etcd")),
        Some(ProbeResult::Silent(why)) => bail!("no answer: {why}"),
        None => bail!("the member is no longer listed"),
    };
    let is_that_row = |us: &MemberStatus| us.leader != 0 && row.is_some_and(|row| row.id == us.id);
    match (status.state, &status.reason) {
        (State::Voter, _) if status.member.as_ref().is_some_and(is_that_row) => Ok(()),
        (State::Voter, None) => Err(anyhow!("starting")),
        (state, None) => Err(anyhow!(state.name())),
        (_, Some(reason)) => Err(anyhow!(reason.clone())),
    }
}

#[cfg(test)]
mod tests {
    use etch_cluster::Status;

    use super::super::fixtures::{empty, etch, silent, survey, url, voter};
    use super::*;

    #[test]
    fn an_existing_cluster_needs_a_leader_and_the_listed_voters() {
        let missing = |leader, c| {
            missing_votes(&survey([etch(voter("a", leader, 7)), etch(voter("b", leader, 7)), c]))
        };
        assert_eq!(missing(1, etch(voter("c", 1, 7))), [""; 0]);
        assert_eq!(missing(1, silent()), [""; 0]);
        assert_eq!(missing(1, etch(empty("c"))), ["c: empty"]);
        assert_eq!(missing(0, silent()).len(), 3);
        let mut founder = voter("a", 1, 7);
        founder.member.as_mut().expect("it runs").members.truncate(1);
        assert_eq!(missing_votes(&survey([etch(founder), silent(), silent()])).len(), 2);
    }

    #[test]
    fn a_survivor_that_has_not_learned_of_its_removal_has_no_vote() {
        let mut founder = voter("a", 1, 9);
        founder.member.as_mut().expect("it runs").members.truncate(1);
        let table = founder.member.clone();
        let waiting = Status { reason: Some("the learner place is taken".into()), ..empty("c") };
        let survey = survey([etch(founder), etch(voter("b", 1, 7)), etch(waiting)]);
        let vote =
            |name| check_vote(&survey, table.as_ref(), &url(name)).map_err(|why| why.to_string());
        assert_eq!(vote("a"), Ok(()));
        assert!(vote("b").is_err());
        assert_eq!(vote("c"), Err("the learner place is taken".into()));
    }
}
