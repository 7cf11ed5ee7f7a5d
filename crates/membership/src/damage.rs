//! What a running member does about damage in its database. Its log is intact and every read is checked, so it keeps
//! its vote until a quorum has removed it, and it serves while no intact voter can. Not here: finding damage
//! (`etch_disk`), and the new member (`join`).

use etch_disk::mutant;

use crate::agent::{Agent, Wait};
use crate::survey::label;
use crate::{Answer, Ended, Machine, MemberStatus, Mode, Roster, Row, State, Survey, majority};

/// How long a repair waits for that of another member, so that the cluster keeps as many copies as it can.
const TURN_TIMEOUT_MS: u64 = 60_000;

impl MemberStatus {
    /// What the member has found damaged in its own database.
    pub fn damage(&self) -> Option<&str> {
        self.integrity.as_ref()?.damage.as_deref()
    }

    pub(crate) fn is_outvoted(&self) -> bool {
        self.integrity.as_ref().is_some_and(|integrity| integrity.is_outvoted)
    }

    /// The difference from other voters for which it refuses clients.
    pub fn withheld(&self) -> Option<&str> {
        self.integrity.as_ref().filter(|integrity| integrity.is_withheld)?.difference.as_deref()
    }
}

/// The voter that takes the place of the damaged member `us`: it gets the leadership and the clients. It knows of no
/// damage, has a leader, and has what `us` had applied before the survey: one that is behind may need a snapshot, which
/// a damaged leader cannot send. Without such a voter the damaged member goes on.
pub fn substitute<'a>(us: &'a MemberStatus, survey: &'a Survey) -> Option<&'a Row> {
    let is_intact = |member: &MemberStatus| {
        mutant!(LastCopyGivenUp, return true);
        member.damage().is_none() && member.withheld().is_none()
    };
    let voters = survey.answers.iter().filter_map(|(url, answer)| {
        let (_, rows) = answer.table().filter(|(cluster, _)| *cluster == us.cluster)?;
        let (row, last_index) = match answer {
            Answer::Etch(status) => {
                let member = status
                    .member
                    .as_ref()
                    .filter(|m| m.leader != 0 && m.last_index >= us.applied && is_intact(m))?;
                (rows.iter().find(|row| row.id == member.id)?, member.last_index)
            }
            _ => (rows.iter().find(|row| row.peer_urls.contains(url))?, 0),
        };
        (!row.is_learner && row.id != us.id).then_some((last_index, row))
    });
    voters.max_by_key(|(last_index, row)| (*last_index, row.id)).map(|(_, row)| row)
}

/// The damage of the running member.
pub(crate) struct Repair {
    pub why: String,
    /// When the backoff ends.
    pub from: u64,
}

impl<M: Machine> Agent<'_, M> {
    /// The round of a damaged member. It ends the member once a quorum has removed it.
    pub async fn repair(&mut self, us: &MemberStatus, why: &str) -> Result<(), Ended> {
        let from = match &self.repair {
            Some(repair) => repair.from,
            None => self.next_repair(self.machine.now_ms()),
        };
        self.repair = Some(Repair { why: why.into(), from });
        let survey = self.survey().await;
        if substitute(us, &survey).is_none() {
            let reason = format!("no intact voter can take its place; the damage: {why}");
            self.report(State::Damaged, Some(reason), true);
            return Ok(());
        }
        mutant!(DamageNotRepaired, return Ok(()));
        let Err(mut wait) = self.resign(us, &survey, from).await else {
            return Err(Ended::Removed);
        };
        wait.reason = format!("{}; the damage: {why}", wait.reason);
        self.report_wait(State::Damaged, wait);
        Ok(())
    }

    async fn resign(&self, us: &MemberStatus, survey: &Survey, from: u64) -> Result<(), Wait> {
        if us.leader == us.id {
            return Err("hands over its leadership".to_owned().into());
        }
        // The member's own table is outdated if it is stalled.
        let via = survey.callable(us.cluster);
        let roster = self.roster(survey, us.cluster, &via).await?;
        let Some(own) = roster.members.iter().find(|row| row.id == us.id) else { return Ok(()) };
        let Some(waited) = self.machine.now_ms().checked_sub(from) else {
            return Err("was repaired a short time ago, and backs off; check its disk"
                .to_owned()
                .into());
        };
        if !own.is_learner {
            check_quorum_without(us.id, survey, &roster)?;
            // A stalled member accepts entries only for a while, and its removal may need its vote.
            let is_stalled = us.integrity.as_ref().is_some_and(|integrity| integrity.is_stalled);
            if !is_stalled && waited < TURN_TIMEOUT_MS {
                check_turn(us.id, survey)?;
            }
        }
        self.machine.check_room(survey.database_bytes(us.cluster)).await?;
        let removed = self.machine.remove(&via, us.id).await;
        removed.map_err(|error| Wait::failed("leave the cluster", error))
    }
}

fn check_quorum_without(us: u64, survey: &Survey, roster: &Roster) -> Result<(), String> {
    let others = roster.members.iter().filter(|row| !row.is_learner && row.id != us);
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|row| survey.may_run(roster.cluster, row));
    if up.len() >= majority(up.len() + down.len()) {
        return Ok(());
    }
    let down: Vec<String> = down.into_iter().map(label).collect();
    Err(format!("the quorum needs its vote until {} is back", down.join(" or ")))
}

/// Members that are getting their data go first, and then damaged ones by their ids.
fn check_turn(us: u64, survey: &Survey) -> Result<(), String> {
    let goes_first = |url: &&String| {
        let managed = survey
            .status(url)
            .filter(|status| status.mode == Mode::AutoJoin && survey.list.has_url(url));
        managed.is_some_and(|status| match &status.member {
            Some(other) => {
                other.id != us && (!other.is_voter() || other.damage().is_some() && other.id < us)
            }
            None => true,
        })
    };
    let first = survey.answers.keys().find(goes_first);
    first.map_or(Ok(()), |url| Err(format!("waits until {} has its data", survey.name(url))))
}
