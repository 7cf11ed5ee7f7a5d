//! `cluster shrink`: removes members whose machines are about to stop, when there is no time for
//! them to leave by themselves through a shortened auto-join list.

use anyhow::{anyhow, bail};
use etch_cli::{Failure, Matches, print_line};
use etch_cluster::{Row, Survey};

use super::auth;
use super::peers::Peers;
use crate::wait::{Attempt, Wait};
use crate::{bad_args, exit};

/// Runs the `cluster shrink` command.
pub fn run(matches: &Matches) -> Result<(), Failure> {
    let kept = matches.list("keep");
    if kept.is_empty() {
        return Err(bad_args("shrink needs --keep"));
    }
    let peers = Peers::new(matches)?;
    let runs = || {
        peers.may_any_seed_run() || peers.survey().is_ok_and(|survey| survey.running().count() > 0)
    };
    if matches.is_on("if-running") && !runs() {
        return print_line("No running member answers. Nothing was changed.");
    }
    let pending = |why: String| Attempt::temporary(Failure::new(exit::ERROR, why));
    Wait::always(matches).retry(|| {
        let survey = peers.survey()?;
        let Some(row) = next(&survey, kept).map_err(|why| pending(why.to_string()))? else {
            return Ok(());
        };
        peers.parts.runtime.block_on(async {
            let client = auth::log_in(&peers.parts).await?.with_timeout(peers.parts.limit);
            Attempt::call(client.member_remove(row.id)).await
        })?;
        Err(pending(format!("member {:x} is still leaving", row.id)))
    })?;
    print_line(&format!("The cluster has no other voters than {}.", kept.join(", ")))
}

/// Returns the member to remove next. Members that are down come first, and the leader comes last.
/// Observers are never removed.
fn next<'s>(survey: &'s Survey, kept: &[String]) -> anyhow::Result<Option<&'s Row>> {
    if let Some(conflict) = survey.conflict() {
        bail!(conflict);
    }
    let members = || survey.running().map(|(.., member)| member);
    let newest =
        members().max_by_key(|member| member.applied).ok_or_else(|| anyhow!("no member runs"))?;
    let leaves = |row: &&Row| {
        !kept.contains(&row.name) && (!row.is_learner || survey.list.has_any_url(&row.peer_urls))
    };
    let order = |row: &&Row| (members().any(|m| m.id == row.id), row.id == newest.leader);
    let Some(row) = newest.members.iter().filter(leaves).min_by_key(order) else { return Ok(None) };
    let votes = |name: &String| {
        survey.running().any(|(_, status, member)| {
            let is_intact = member.damage().is_none() && member.withheld().is_none();
            status.name == *name && member.is_voter() && member.leader != 0 && is_intact
        })
    };
    match kept.iter().find(|name| !votes(name)) {
        Some(name) => {
            Err(anyhow!("{name} is named in --keep, but is not an intact voter with a leader"))
        }
        None => Ok(Some(row)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::{etch, silent, survey, voter};
    use super::*;

    #[test]
    fn members_leave_only_while_those_that_stay_vote() {
        let survey = survey([etch(voter("a", 1, 7)), etch(voter("b", 1, 7)), silent()]);
        let leaving = |kept: &str| {
            let kept: Vec<String> = kept.split(',').map(Into::into).collect();
            next(&survey, &kept).map(|row| row.map(|row| row.name.as_str())).map_err(drop)
        };
        assert_eq!(leaving("a"), Ok(Some("c")));
        assert_eq!(leaving("a,b,c"), Ok(None));
        assert!(leaving("c").is_err() && leaving("a,typo").is_err());
    }
}
