//! Removing the voters that are in no list any more. A listed voter is never removed: that would gain no tolerance of
//! faults, and turn a reboot into a repair. Not here: a member that removes its own old id (`join`).

use etch_disk::mutant;

use crate::agent::{Agent, Wait};
use crate::survey::label;
use crate::{List, Machine, MemberStatus, Mode, Row, State, Survey, majority};

/// How long a running member must be in no list before it leaves. A template or an editor can cut a list short for a
/// moment.
const UNLISTED_TIMEOUT_MS: u64 = 30_000;

impl<M: Machine> Agent<'_, M> {
    /// Fails until this member has been unlisted for the whole timeout.
    pub fn check_has_lasted(&self, id: u64, name: &str) -> Result<(), String> {
        mutant!(ShortListActsAtOnce, return Ok(()));
        if self.unlisted.elapsed(id, self.machine.now_ms()) < UNLISTED_TIMEOUT_MS {
            return Err(format!("{name} is not listed, and leaves if that lasts for 30 s"));
        }
        Ok(())
    }

    /// Takes one step towards the removal of the unlisted voters.
    ///
    /// # Errors
    /// Why such a voter stays for now.
    pub async fn remove_unlisted(
        &mut self,
        survey: &Survey,
        us: &MemberStatus,
    ) -> Result<(), String> {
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
            let has_no_vote = survey.list.without_vote(&us.members).next();
            if let Some(entry) = has_no_vote {
                return Err(format!(
                    "{} is not listed, and leaves once {} votes",
                    label(row),
                    entry.name
                ));
            }
            self.check_has_lasted(row.id, &label(row))?;
            row
        } else {
            return explain(survey, us, &running, &silent);
        };
        let others: Vec<&Row> = us.voters().filter(|row| row.id != leaving.id).collect();
        let stays = |row: &&&Row| survey.may_run(us.cluster, row) && is_wanted(row);
        // Those that leave next do not count. Otherwise the last of them could not leave without the quorum.
        let wanted = others.iter().filter(|row| is_wanted(row)).count();
        let up = others.iter().filter(|row| survey.may_run(us.cluster, row)).count();
        if up < majority(others.len()) || others.iter().filter(stays).count() < majority(wanted) {
            return Err(format!("{} is not listed, but the quorum needs it", label(leaving)));
        }
        if leaving.id == us.leader {
            if let Some(to) = others.iter().find(stays).filter(|_| leaving.id == us.id) {
                self.machine.transfer_leadership(to.id).await;
            }
            return Ok(());
        }
        let listed = survey.managed_voters(us.cluster).filter(|(url, s, _)| s.list.has_url(url));
        if listed.map(|(.., member)| member.id).min() != Some(us.id) {
            return Ok(());
        }
        let mut via = survey.callable(us.cluster);
        via.retain(|row| row.id != leaving.id);
        // This member's table may be behind.
        let roster = self.roster(survey, us.cluster, &via).await.map_err(|wait| wait.reason)?;
        let voters = roster.members.iter().filter(|row| !row.is_learner);
        if !same(voters, us.voters()) {
            return Ok(());
        }
        let what = format!("remove {}, which is not listed", label(leaving));
        self.machine.remove(&via, leaving.id).await.map_err(|e| Wait::failed(&what, e).reason)
    }
}

/// Whether a list has this member. Its name is enough, since a URL can be spelled in several ways, unless a successor
/// answers at the listed URL.
fn is_listed(survey: &Survey, list: &List, row: &Row) -> bool {
    let has_successor = |url| {
        survey.status(url).is_some_and(|status| {
            let is_it = status.member.as_ref().is_some_and(|member| member.id == row.id);
            status.mode == Mode::AutoJoin
                && !matches!(status.state, State::Starting | State::Held)
                && !is_it
        })
    };
    let has_moved_in = || survey.running().any(|(url, _, m)| m.id == row.id && list.has_url(url));
    list.has_row(row)
        || has_moved_in()
        || list.entries().iter().any(|e| e.name == row.name && !has_successor(&e.url))
}

/// Why no voter leaves now, if one is not in this member's list.
fn explain(
    survey: &Survey,
    us: &MemberStatus,
    running: &[&Row],
    silent: &[&Row],
) -> Result<(), String> {
    if let Some(row) = silent.first() {
        return Err(format!(
            "{} is not listed, and is removed after 5 minutes of silence",
            label(row)
        ));
    }
    // One wrong list must not remove healthy members that have no list to object with.
    if let Some(row) = running.first() {
        return Err(format!(
            "{} is not listed, but runs without --auto-join; list it or stop it",
            label(row)
        ));
    }
    match us.voters().find(|row| !is_listed(survey, &survey.list, row)) {
        Some(row) => {
            Err(format!("the lists differ: {} is not in this one, but in another", label(row)))
        }
        None => Ok(()),
    }
}

fn same<'a>(a: impl Iterator<Item = &'a Row>, b: impl Iterator<Item = &'a Row>) -> bool {
    let key = |row: &'a Row| (row.id, &row.peer_urls);
    let (mut a, mut b): (Vec<_>, Vec<_>) = (a.map(key).collect(), b.map(key).collect());
    a.sort();
    b.sort();
    a == b
}
