//! Handles peer URLs that have changed in the auto-join list.
//!
//! Members first dial each other at the new URLs, which needs no quorum. Each member then writes
//! its own new URL into the member table. `identity` decides whether a member may start at a new
//! URL.

use etch_mutant::mutant;

use crate::agent::{Agent, Wait};
use crate::survey::label;
use crate::{Machine, MemberStatus, ProbeResult, Survey};

impl<M: Machine> Agent<'_, M> {
    /// Makes the local member dial each peer at the URL where the peer answered the survey, if the
    /// member table lacks that URL.
    pub fn find_moved(&self, survey: &Survey, us: &MemberStatus) {
        mutant!(MovedMemberNotDialed, return);
        for (url, _, them) in survey.running().filter(|(.., them)| them.cluster == us.cluster) {
            let row = us.members.iter().find(|row| row.id == them.id && row.id != us.id);
            if row.is_some_and(|row| !row.peer_urls.iter().any(|stored| stored == url)) {
                self.machine.dial(them.id, url);
            }
        }
    }

    /// Writes this process's peer URL into its row of the member table, once after each start. A
    /// later `member update` by the operator prepares a move, so it is not undone.
    pub async fn update_own_url(&mut self, us: &MemberStatus) -> Result<(), Wait> {
        let own = &self.machine.settings().url;
        let Some(row) = us.row().filter(|_| !self.has_own_url) else { return Ok(()) };
        if row.peer_urls.contains(own) {
            // Trust the row only once the member has caught up: the URL may come from an old log
            // entry that a later entry overrides.
            self.has_own_url = self.machine.is_up_to_date().await
                && self.machine.member().is_ok_and(|now| now.row() == Some(row));
            return Ok(());
        }
        let what = format!("change its peer URL from {} to {own}", row.peer_urls.join(","));
        let survey = self.survey().await;
        self.find_moved(&survey, us);
        self.check_own_url(&survey).map_err(|why| format!("the member cannot {what}: {why}"))?;
        if let Some(other) = us.members.iter().find(|row| row.peer_urls.contains(own)) {
            let name = label(other);
            let id = other.id;
            let advice = format!(
                "give that member another URL with `etchctl member update {id:x} --peer-urls`"
            );
            return Err(format!("the member cannot {what}: {name} has that URL; {advice}").into());
        }
        self.machine.update_url(us.id, own).await.map_err(|error| Wait::failed(&what, error))
    }

    /// Proposes another member's peer URL update again if the local member has applied the update
    /// but still has the old URL. etcd up to 3.5.19 did not write such updates to the database.
    pub async fn repeat_lost_update(&self, survey: &Survey, us: &MemberStatus) {
        for (_, status, them) in survey.managed_voters(us.cluster) {
            let has_url = |table: &MemberStatus| {
                let row = table.members.iter().find(|row| row.id == them.id)?;
                Some(row.peer_urls.contains(&status.url))
            };
            let lacks_update = has_url(them) == Some(true) && has_url(us) == Some(false);
            let still_lacks =
                |now: MemberStatus| now.applied >= them.applied && has_url(&now) == Some(false);
            if them.applied >= us.applied
                && lacks_update
                && self.machine.is_up_to_date().await
                && self.machine.member().is_ok_and(still_lacks)
            {
                // Ignore a failure: the next round retries the update.
                let _ = self.machine.update_url(them.id, &status.url).await;
            }
        }
    }

    /// Checks that this process answers at its peer URL. Otherwise a copy of the flags on another machine, or a typing
    /// error, would change the membership.
    pub fn check_own_url(&self, survey: &Survey) -> anyhow::Result<()> {
        let url = &self.machine.settings().url;
        ProbeResult::check_own(survey.answers.get(url), url, self.machine.instance())
    }

    /// Returns a message for the operator if this process's name or peer URL in the auto-join list
    /// has changed since the process started.
    pub fn changed_entry(&self) -> Option<String> {
        let own = self.machine.settings();
        let list = self.machine.list();
        let new = list.entries().iter().find(|e| (e.name == own.name) != (e.url == own.url))?;
        Some(format!(
            "the member runs as {}={}, and becomes {}={} when it is restarted",
            own.name, own.url, new.name, new.url
        ))
    }
}
