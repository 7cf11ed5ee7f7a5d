//! Following new peer URLs in the list. Members first reach each other where they answer, which needs no quorum, and then
//! each writes its own URL into the table. Not here: whether a member may start at a new URL (`identity`).

use etch_disk::mutant;

use crate::agent::{Agent, Wait};
use crate::survey::label;
use crate::{Answer, Machine, MemberStatus, Survey};

impl<M: Machine> Agent<'_, M> {
    /// Has the member dial the others where they run, if its table has other URLs.
    pub fn find_moved(&self, survey: &Survey, us: &MemberStatus) {
        mutant!(MovedMemberNotDialed, return);
        for (url, _, them) in survey.running().filter(|(.., them)| them.cluster == us.cluster) {
            let row = us.members.iter().find(|row| row.id == them.id && row.id != us.id);
            if row.is_some_and(|row| !row.peer_urls.iter().any(|stored| stored == url)) {
                self.machine.dial(them.id, url);
            }
        }
    }

    /// Writes this process's URL into the member's row, once after each start. A later `member update` prepares a move,
    /// and is not undone.
    pub async fn update_own_url(&mut self, us: &MemberStatus) -> Result<(), Wait> {
        let own = &self.machine.settings().url;
        let Some(row) = us.row().filter(|_| !self.has_own_url) else { return Ok(()) };
        if row.peer_urls.contains(own) {
            // An older entry may have had the same URL.
            self.has_own_url = self.machine.is_up_to_date().await
                && self.machine.member().is_ok_and(|now| now.row() == Some(row));
            return Ok(());
        }
        let what = format!("change its peer URL from {} to {own}", row.peer_urls.join(","));
        let survey = self.survey().await;
        self.find_moved(&survey, us);
        self.check_own_url(&survey).map_err(|why| format!("cannot {what}: {why}"))?;
        if let Some(other) = us.members.iter().find(|row| row.peer_urls.contains(own)) {
            let (name, id) = (label(other), other.id);
            let advice = format!("give it another with `etchctl member update {id:x} --peer-urls`");
            return Err(format!("cannot {what}: {name} has that URL; {advice}").into());
        }
        self.machine.update_url(us.id, own).await.map_err(|error| Wait::failed(&what, error))
    }

    /// Repeats the update of another member if this one has applied it, and still has the old URL. etcd up to 3.5.19 did
    /// not write it to the database.
    pub async fn repeat_lost_update(&self, survey: &Survey, us: &MemberStatus) {
        for (_, status, them) in survey.managed_voters(us.cluster) {
            let has_url = |table: &MemberStatus| {
                Some(
                    table
                        .members
                        .iter()
                        .find(|row| row.id == them.id)?
                        .peer_urls
                        .contains(&status.url),
                )
            };
            let still_lacks =
                |now: MemberStatus| now.applied >= them.applied && has_url(&now) == Some(false);
            if them.applied >= us.applied
                && (has_url(them), has_url(us)) == (Some(true), Some(false))
                && self.machine.is_up_to_date().await
                && self.machine.member().is_ok_and(still_lacks)
            {
                // The next round tries again.
                let _ = self.machine.update_url(them.id, &status.url).await;
            }
        }
    }

    /// Checks that this process answers at its peer URL. Otherwise a copy of the flags on another machine, or a typing
    /// error, would change the membership.
    pub fn check_own_url(&self, survey: &Survey) -> Result<(), String> {
        let url = &self.machine.settings().url;
        Answer::check_own(survey.answers.get(url), url, self.machine.instance())
    }

    /// What to say if the list has another name or URL for this process than at its start.
    pub fn changed_entry(&self) -> Option<String> {
        let (own, list) = (self.machine.settings(), self.machine.list());
        let new = list.entries().iter().find(|e| (e.name == own.name) != (e.url == own.url))?;
        Some(format!(
            "runs as {}={}, and becomes {}={} when it is restarted",
            own.name, own.url, new.name, new.url
        ))
    }
}
