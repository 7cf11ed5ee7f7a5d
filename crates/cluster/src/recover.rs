//! Recovery from a lost quorum.
//!
//! Recovery is never automatic, because a network partition looks the same as lost members.
//! `etchctl` computes a plan and the operator confirms it. The chosen member computes the plan
//! again before it acts.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::agent::Agent;
use crate::survey::labels;
use crate::{Machine, MemberStatus, Mode, ProbeResult, State, Status, Survey, majority};

/// The member from which the cluster is recovered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The chosen member's peer URL.
    pub url: String,
    /// The chosen member's ID.
    pub id: u64,
    /// The term and index of the chosen member's last log entry.
    pub last: (u64, u64),
    /// The voters that are down or have lost their data. Writes that only they had are lost.
    pub lost: Vec<String>,
    /// The names and last indexes of damaged survivors whose logs are ahead of the chosen member's.
    /// The writes in their extra entries are lost.
    pub passed_over: Vec<(String, u64)>,
    /// A checksum of the survivors and their positions, which the operator confirms.
    pub code: String,
}

/// Why the cluster cannot be recovered now.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// The most advanced survivor is not a listed member with `--auto-join`.
    #[error(
        "{name} is the most advanced: put it in the list of all members and restart it with --auto-join, or stop it \
         to give up its last writes"
    )]
    NotManaged {
        /// The name of that survivor.
        name: String,
    },
    /// The cluster runs without `--auto-join`.
    #[error(
        "the members run without --auto-join, which this command needs. If the missing members have lost their data, \
         stop all members, find the newest copy with `etchutl inspect`, and run `etchutl recover` on its data \
         directory. Start that member, and add the others again with `etchctl member add`"
    )]
    NoAutoJoin,
    /// Any other cause, with the message for the operator.
    #[error("{0}")]
    Refused(String),
}

/// Chooses the intact survivor with the most advanced log, as an election would.
///
/// # Errors
/// The cluster needs no recovery, or the survivors cannot be compared.
pub fn plan_recovery(survey: &Survey) -> Result<Plan, PlanError> {
    check_comparable(survey)?;
    let survivors = survivors(survey);
    let survivors = || survivors.iter().copied();
    let best = survivors().max_by_key(|(url, status, member)| {
        let is_fit = status.mode == Mode::AutoJoin && status.list.has_url(url);
        let is_intact = member.damage().is_none() && !member.is_outvoted();
        (
            is_intact,
            !member.is_in_doubt(),
            member.last_term,
            member.last_index,
            is_fit,
            status.member.is_some(),
            member.is_voter(),
            Reverse(member.id),
        )
    });
    let Some((url, status, chosen)) = best else {
        if lacks_auto_join(survey) {
            return Err(PlanError::NoAutoJoin);
        }
        return Err(PlanError::Refused(
            "no member that answers has data; list the removed members that still have \
         data, or restore a backup with \
             `cluster init --snapshot`, or the archive with `cluster init --from-archive`"
                .into(),
        ));
    };
    let (up, lost): (Vec<_>, Vec<_>) =
        chosen.voters().partition(|row| survey.may_run(chosen.cluster, row));
    if survivors().any(|(.., member)| member.cluster != chosen.cluster) {
        return Err(PlanError::Refused("the removed members have data of different clusters; stop those whose data is not wanted".into()));
    }
    if up.len() >= majority(up.len() + lost.len()) {
        let up = labels(up);
        return Err(PlanError::Refused(format!(
            "{} have their data and are a majority: they elect a leader once they reach each other",
            up.join(", ")
        )));
    }
    check_trusted(
        survey.name(url),
        chosen,
        &survivors().map(|(.., member)| member).collect::<Vec<_>>(),
    )?;
    if lacks_auto_join(survey) {
        return Err(PlanError::NoAutoJoin);
    }
    if status.mode != Mode::AutoJoin || !status.list.has_url(url) {
        return Err(PlanError::NotManaged { name: survey.name(url).into() });
    }
    let positions: BTreeSet<[u64; 4]> =
        survivors().map(|(.., m)| [m.cluster, m.id, m.last_term, m.last_index]).collect();
    let last = (chosen.last_term, chosen.last_index);
    let ahead = || survivors().filter(|(.., m)| (m.last_term, m.last_index) > last);
    // Include the skipped survivors in the code. A code that the operator confirmed before their
    // damage was found must not also confirm the loss of their entries.
    let numbers = positions.into_iter().flatten().chain(ahead().map(|(.., m)| m.id));
    let bytes: Vec<u8> = numbers.flat_map(u64::to_be_bytes).collect();
    Ok(Plan {
        url: url.to_owned(),
        id: chosen.id,
        last,
        passed_over: ahead().map(|(url, _, m)| (survey.name(url).into(), m.last_index)).collect(),
        lost: labels(lost.into_iter().filter(|row| row.id != chosen.id)),
        code: format!("{:08x}", crc32c::crc32c(&bytes)),
    })
}

/// Whether the cluster is known to run without `--auto-join`. An observer has a list in such a
/// cluster too.
fn lacks_auto_join(survey: &Survey) -> bool {
    let has =
        |mode| survey.answers.values().filter_map(ProbeResult::status).any(|s| s.mode == mode);
    survey.list.entries().is_empty() || has(Mode::Manual) && !has(Mode::AutoJoin)
}

/// Fails if the chosen member's data may be wrong. All members will copy this data, so no later
/// comparison could detect a fault in it.
fn check_trusted(
    name: &str,
    chosen: &MemberStatus,
    survivors: &[&MemberStatus],
) -> Result<(), PlanError> {
    if chosen.is_outvoted() {
        return Err(PlanError::Refused(format!(
            "a majority of the voters had other data than {name}, and no survivor is intact; restore a backup, or \
             delete its file member/outvoted and restart it to use its data anyway"
        )));
    }
    if survivors.iter().all(|member| member.damage().is_some() || member.is_outvoted()) {
        return Err(PlanError::Refused(format!(
            "all survivors are damaged, and no member could join them; restore a backup, or stop {name} and save its \
             intact keys with `etchutl salvage`"
        )));
    }
    if survivors.iter().filter(|member| member.is_in_doubt() && !member.is_outvoted()).count() > 1
        && chosen.is_in_doubt()
    {
        return Err(PlanError::Refused(
            "the survivors have different data, and their logs name the keys; keep one \
         survivor with the right data running, and stop the others"
                .into(),
        ));
    }
    Ok(())
}

/// Returns the members that have data. Removed members count too, unless their data predates an
/// earlier recovery: the operator has given that data up, although its log may be the longest.
fn survivors<'s>(survey: &'s Survey) -> Vec<(&'s str, &'s Status, &'s MemberStatus)> {
    let removed = survey.answers.iter().filter_map(|(url, answer)| {
        let status = answer.status().filter(|s| s.state == State::Removed && s.member.is_none())?;
        Some((url.as_str(), status, status.stored.as_ref()?))
    });
    let removed = removed.filter(|(.., m)| survey.running().all(|(.., r)| r.cluster == m.cluster));
    let all: Vec<_> = survey.running().chain(removed).collect();
    let is_given_up = |data| all.iter().any(|(.., other)| other.was_recovered_after(data));
    let counts = |(_, status, member): &(&str, &Status, &'s MemberStatus)| {
        member.last_index > 0 && (status.member.is_some() || !is_given_up(member))
    };
    all.iter().copied().filter(counts).collect()
}

fn check_comparable(survey: &Survey) -> Result<(), PlanError> {
    // Consider only voters: a learner keeps reporting a leader that is gone.
    if let Some((url, ..)) = survey.running().find(|(.., m)| m.is_voter() && m.leader != 0) {
        return Err(PlanError::Refused(format!(
            "{} has a leader, so the quorum is not lost",
            survey.name(url)
        )));
    }
    if let Some(why) = survey.held() {
        return Err(PlanError::Refused(why));
    }
    let clusters: BTreeSet<u64> = survey.running().map(|(.., member)| member.cluster).collect();
    if clusters.len() > 1 {
        let unlisted = || "a member that is not listed is in another cluster".into();
        return Err(PlanError::Refused(survey.conflict().unwrap_or_else(unlisted)));
    }
    for (url, answer) in &survey.answers {
        let name = survey.name(url);
        match answer {
            ProbeResult::Etcd(_) if lacks_auto_join(survey) => {
                return Err(PlanError::NoAutoJoin);
            }
            ProbeResult::Etcd(_) => {
                return Err(PlanError::Refused(format!(
                    "{name} runs etcd, which does not tell where its log ends; start etch with --auto-join on its \
                     data directory"
                )));
            }
            ProbeResult::Etch(status)
                if status.state == State::Starting && status.member.is_none() =>
            {
                return Err(PlanError::Refused(format!("{name} is still reading its data")));
            }
            ProbeResult::Etch(_) | ProbeResult::Silent(_) => {}
        }
    }
    Ok(())
}

impl<M: Machine> Agent<'_, M> {
    /// Handles `cluster recover`. Returns `true` if the member was stopped for the recovery and
    /// must be started again.
    pub async fn recover(&mut self, code: &str) -> bool {
        let us = self.stored.clone().or_else(|| self.machine.member().ok()).map(|member| member.id);
        let plan = plan_recovery(&self.survey().await).and_then(|plan| {
            let is_confirmed = plan.code == code && Some(plan.id) == us;
            let changed =
                || PlanError::Refused("the survivors differ from those that were confirmed".into());
            is_confirmed.then_some(plan).ok_or_else(changed)
        });
        let plan = match plan {
            Ok(plan) => plan,
            Err(why) => {
                self.machine.answer(Err(why.to_string().into()));
                return false;
            }
        };
        self.report(State::Starting, Some("the member is recovering the cluster".into()), false);
        self.stop_member().await;
        let recovered = self.machine.recover(plan.last).await;
        self.is_recovering |= recovered.is_ok();
        self.machine.answer(recovered.map_err(Into::into));
        self.stored = None;
        self.allow_start();
        true
    }
}
