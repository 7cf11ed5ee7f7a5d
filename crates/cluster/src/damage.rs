//! Self-repair of a running member whose database is damaged.
//!
//! The member's log is intact and every read is verified, so the member keeps its vote until a
//! quorum has removed it. It also keeps serving clients while no intact voter can. After the
//! removal, `join` adds the process as a new member.

use etch_mutant::mutant;

use crate::absence::Repair;
use crate::agent::{Agent, Wait};
use crate::survey::label;
use crate::{
    Ended, Machine, MemberStatus, Mode, ProbeResult, Roster, Row, State, Survey, majority,
};

/// How long a repair waits for another member's repair to finish. Repairing one member at a time
/// keeps as many copies of the data as possible.
const TURN_TIMEOUT_MS: u64 = 60_000;

impl MemberStatus {
    /// Describes the damage that the member has found in its own database, if any.
    pub fn damage(&self) -> Option<&str> {
        self.integrity.as_ref()?.damage.as_deref()
    }

    pub(crate) fn is_outvoted(&self) -> bool {
        self.integrity.as_ref().is_some_and(|integrity| integrity.is_outvoted)
    }

    /// Whether the comparison with other voters has shown that the member's keys may be wrong.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.integrity.as_ref().is_some_and(|data| data.is_in_doubt || data.is_withheld)
    }

    /// Describes how the member's data differs from that of other voters, if the member refuses
    /// clients because of the difference.
    pub fn withheld(&self) -> Option<&str> {
        self.integrity.as_ref().filter(|integrity| integrity.is_withheld)?.difference.as_deref()
    }
}

/// Returns the voter that can take over the leadership and the clients from the damaged member
/// `us`. Without such a voter, the damaged member keeps serving.
///
/// The voter must report no damage, have a leader, and have all entries that `us` had applied
/// before the survey. A voter that is behind may need a snapshot, which a damaged leader cannot
/// send.
pub fn substitute<'a>(us: &'a MemberStatus, survey: &'a Survey) -> Option<&'a Row> {
    let is_intact = |member: &MemberStatus| member.damage().is_none() && !member.is_in_doubt();
    let is_current = |member: &MemberStatus| member.leader != 0 && member.last_index >= us.applied;
    let voters = survey.answers.iter().filter_map(|(url, answer)| {
        let (_, rows) = answer.table().filter(|(cluster, _)| *cluster == us.cluster)?;
        let (row, last_index) = match answer {
            ProbeResult::Etch(status) => {
                let member = status.member.as_ref().filter(|m| is_current(m) && is_intact(m))?;
                (rows.iter().find(|row| row.id == member.id)?, member.last_index)
            }
            _ => (rows.iter().find(|row| row.peer_urls.contains(url))?, 0),
        };
        (!row.is_learner && row.id != us.id).then_some((last_index, row))
    });
    voters.max_by_key(|(last_index, row)| (*last_index, row.id)).map(|(_, row)| row)
}

impl<M: Machine> Agent<'_, M> {
    /// Runs one round of the membership loop for a damaged member. Returns [`Ended::Removed`] once
    /// a quorum has removed the member.
    pub async fn repair(&mut self, us: &MemberStatus, why: &str) -> Result<(), Ended> {
        let from = match &self.repair {
            Some(repair) => repair.from,
            None => self.next_repair(self.machine.now_ms()),
        };
        self.repair = Some(Repair { why: why.into(), from });
        let survey = self.survey().await;
        if substitute(us, &survey).is_none() {
            let reason = format!(
                "no intact voter can take its place, so the member keeps its data; the damage: {why}"
            );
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
            return Err("the member hands over its leadership".into());
        }
        // Ask the cluster for the member table: the local table is outdated if the damage keeps
        // this member from applying entries.
        let via = survey.callable(us.cluster);
        let roster = self.roster(survey, us.cluster, &via).await?;
        let Some(own) = roster.members.iter().find(|row| row.id == us.id) else { return Ok(()) };
        let Some(waited) = self.machine.now_ms().checked_sub(from) else {
            return Err("the member was repaired a short time ago, and waits before the next repair; check its disk".into());
        };
        if !own.is_learner {
            check_quorum_without(us.id, survey, &roster)?;
            // A stalled member, which cannot apply entries, does not wait for other repairs. It
            // accepts new entries only for a while, and its removal may need its own vote.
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

fn check_quorum_without(us: u64, survey: &Survey, roster: &Roster) -> Result<(), Wait> {
    let others = roster.members.iter().filter(|row| !row.is_learner && row.id != us);
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|row| survey.may_run(roster.cluster, row));
    if up.len() >= majority(up.len() + down.len()) {
        return Ok(());
    }
    let down: Vec<String> = down.into_iter().map(label).collect();
    Err(format!("the quorum needs this member's vote until {} is back", down.join(" or ")).into())
}

/// Fails if another member must be repaired first. Members that are still joining go first, and
/// then damaged members in the order of their IDs.
fn check_turn(us: u64, survey: &Survey) -> Result<(), Wait> {
    let goes_first = |url: &&String| {
        let managed = survey
            .status(url)
            .filter(|status| status.mode == Mode::AutoJoin && survey.list.has_url(url));
        managed.is_some_and(|status| match &status.member {
            Some(other) => {
                let is_joining = !other.is_voter();
                let is_repaired_first = other.damage().is_some() && other.id < us;
                other.id != us && (is_joining || is_repaired_first)
            }
            None => true,
        })
    };
    let first = survey.answers.keys().find(goes_first);
    first.map_or(Ok(()), |url| {
        Err(format!("the repair waits until {} has its data", survey.name(url)).into())
    })
}
