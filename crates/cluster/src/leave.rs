//! Removes the voters that are no longer in any member's auto-join list.
//!
//! A listed voter is never removed here. Removing it would not improve fault tolerance, and would
//! turn a reboot into a repair.

use etch_mutant::mutant;

use crate::agent::{Agent, Wait};
use crate::survey::label;
use crate::{List, Machine, MemberStatus, Mode, Row, State, Survey, majority};

/// How long a running member must be missing from all lists before it is removed. A template or an
/// editor can briefly truncate a list file.
const UNLISTED_TIMEOUT_MS: u64 = 30_000;

impl<M: Machine> Agent<'_, M> {
    /// Fails until the member `id` has been unlisted for `UNLISTED_TIMEOUT_MS`.
    pub fn check_has_lasted(&self, id: u64, name: &str) -> Result<(), Wait> {
        mutant!(ShortListActsAtOnce, return Ok(()));
        if self.unlisted.elapsed(id, self.machine.now_ms()) < UNLISTED_TIMEOUT_MS {
            return Err(format!("{name} is not listed, and leaves if that lasts for 30 s").into());
        }
        Ok(())
    }

    /// Takes one step towards the removal of the unlisted voters.
    ///
    /// # Errors
    /// Returns the reason why an unlisted voter cannot be removed yet.
    pub async fn remove_unlisted(
        &mut self,
        survey: &Survey,
        us: &MemberStatus,
    ) -> Result<(), Wait> {
        let lists: Vec<&List> =
            survey.managed_voters(us.cluster).map(|(_, s, _)| &s.list).collect();
        let is_wanted = |row: &&Row| {
            lists.iter().chain([&&survey.list]).any(|list| is_listed(survey, list, row))
        };
        let (running, silent): (Vec<&Row>, Vec<&Row>) = us
            .voters()
            .filter(|row| !is_wanted(row))
            .partition(|row| survey.may_run(us.cluster, row));
        let unlisted: Vec<u64> = running.iter().chain(&silent).map(|row| row.id).collect();
        self.unlisted.set(&unlisted, self.machine.now_ms());
        let due = self.longest_silent(&silent.iter().map(|row| row.id).collect::<Vec<_>>());
        let agrees = |row: &&&Row| survey.managed_voters(us.cluster).any(|(.., m)| m.id == row.id);
        let leaving = if let Some(row) = silent.iter().find(|row| Some(row.id) == due) {
            row
        } else if let Some(row) = running.iter().find(agrees) {
            let has_no_vote = crate::without_vote(&survey.list, &us.members).next();
            if let Some(entry) = has_no_vote {
                return Err(format!(
                    "{} is not listed, and leaves once {} is a voter",
                    label(row),
                    entry.name
                )
                .into());
            }
            self.check_has_lasted(row.id, &label(row))?;
            row
        } else {
            return explain(survey, us, &running, &silent);
        };
        let others: Vec<&Row> = us.voters().filter(|row| row.id != leaving.id).collect();
        let stays = |row: &&&Row| survey.may_run(us.cluster, row) && is_wanted(row);
        let up = others.iter().filter(|row| survey.may_run(us.cluster, row)).count();
        let keeps_quorum = up >= majority(others.len());
        // Also require a running majority of the listed voters alone. Otherwise removing the last
        // unlisted voter would lose the quorum.
        let wanted = others.iter().filter(|row| is_wanted(row)).count();
        let keeps_listed_quorum = others.iter().filter(stays).count() >= majority(wanted);
        if !keeps_quorum || !keeps_listed_quorum {
            return Err(
                format!("{} is not listed, but the quorum needs its vote", label(leaving)).into()
            );
        }
        if leaving.id == us.leader {
            if let Some(to) = others.iter().find(stays).filter(|_| leaving.id == us.id) {
                self.machine.transfer_leadership(to.id).await;
            }
            return Ok(());
        }
        let listed = survey.managed_voters(us.cluster).filter(|(url, s, _)| s.list.has_url(url));
        // The intact voter with the lowest ID acts. A damaged voter only waits for its repair,
        // which may need this removal.
        let intact = listed.filter(|(.., member)| member.damage().or(member.withheld()).is_none());
        if intact.map(|(.., member)| member.id).min() != Some(us.id) {
            return Ok(());
        }
        let mut via = survey.callable(us.cluster);
        via.retain(|row| row.id != leaving.id);
        // Confirm the voters with a linearizable read, because the local member table may be stale.
        let roster = self.roster(survey, us.cluster, &via).await?;
        let voters = roster.members.iter().filter(|row| !row.is_learner);
        if !same(voters, us.voters()) {
            return Ok(());
        }
        let what = format!("remove {}, which is not listed", label(leaving));
        self.remove_other(survey, &via, leaving).await.map_err(|error| Wait::failed(&what, error))
    }
}

/// Returns `true` if `list` contains the member of `row`. A URL can be spelled in several ways, so
/// a matching name is enough, unless a replacement for the member answers at the listed URL.
fn is_listed(survey: &Survey, list: &List, row: &Row) -> bool {
    let has_successor = |url| {
        survey.status(url).is_some_and(|status| {
            let runs_this_member = status.member.as_ref().is_some_and(|member| member.id == row.id);
            status.mode == Mode::AutoJoin
                && !matches!(status.state, State::Starting | State::Held)
                && !runs_this_member
        })
    };
    let has_moved_in = || survey.running().any(|(url, _, m)| m.id == row.id && list.has_url(url));
    list.has_any_url(&row.peer_urls)
        || has_moved_in()
        || list.entries().iter().any(|e| e.name == row.name && !has_successor(&e.url))
}

/// Fails with the reason why no voter is removed now, if a voter is missing from this member's
/// list.
fn explain(
    survey: &Survey,
    us: &MemberStatus,
    running: &[&Row],
    silent: &[&Row],
) -> Result<(), Wait> {
    if let Some(row) = silent.first() {
        return Err(format!(
            "{} is not listed, and is removed after 5 minutes without an answer",
            label(row)
        )
        .into());
    }
    // A single wrong list must not remove healthy members that run without `--auto-join`, and so
    // have no list of their own to contradict it.
    if let Some(row) = running.first() {
        return Err(format!(
            "{} is not listed, but runs without --auto-join; list it or stop it",
            label(row)
        )
        .into());
    }
    match us.voters().find(|row| !is_listed(survey, &survey.list, row)) {
        Some(row) => Err(format!(
            "the lists differ: {} is in another member's list, but not in this member's list",
            label(row)
        )
        .into()),
        None => Ok(()),
    }
}

/// Returns `true` if the member rows `a` and `b` have the same member IDs with the same peer URLs,
/// in any order.
fn same<'a>(a: impl Iterator<Item = &'a Row>, b: impl Iterator<Item = &'a Row>) -> bool {
    let key = |row: &'a Row| (row.id, &row.peer_urls);
    let mut a: Vec<_> = a.map(key).collect();
    let mut b: Vec<_> = b.map(key).collect();
    a.sort();
    b.sort();
    a == b
}
