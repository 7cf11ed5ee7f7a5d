//! Joins a cluster when the process has no running member.
//!
//! The process removes its old member from the cluster, sets the old data aside, and is added as a
//! learner. Each round begins by querying the cluster, so a crash at any step needs no journal.
//! `serve` promotes the learner afterwards.

use std::collections::BTreeSet;

use etch_mutant::mutant;

use crate::absence::Absence;
use crate::agent::{Agent, Wait};
use crate::survey::{label, labels};
use crate::{
    CallError, Command, Machine, Mode, Roster, Row, Start, State, Survey, enumerate, majority,
};

const OUTLIVED_RECOVERY: &str = "the member had a quorum while another member recovered the cluster, and may have \
    writes that the recovered cluster lacks. To keep these writes, stop the member and run `etchutl salvage` on its \
    data directory. The member joins the recovered cluster after a restart";

impl<M: Machine> Agent<'_, M> {
    /// Waits until this process has joined, created or recovered a cluster, and returns how to
    /// start the member.
    ///
    /// # Errors
    /// The data directory cannot be changed.
    pub async fn join(&mut self, mut absence: Absence) -> anyhow::Result<Start> {
        loop {
            let survey = self.survey_with(self.machine.probers()).await;
            if matches!(absence, Absence::Removed { .. }) && self.has_outlived_recovery(&survey) {
                self.hold_until_restart(OUTLIVED_RECOVERY).await;
            }
            self.had_quorum = false;
            mutant!(SetAsideEarly, self.machine.set_aside().await?);
            let is_alone = matches!(absence, Absence::Empty) && survey.clusters().is_empty();
            let mut wait = match self.remove_old_member(&survey, &mut absence).await {
                Ok((via, roster)) => {
                    if !matches!(absence, Absence::Empty) {
                        self.set_aside(&survey, &roster).await?;
                        absence = Absence::Empty;
                        self.stored = None;
                    }
                    match self.add(&survey, &via, &roster).await {
                        Ok(start) => {
                            self.allow_start();
                            return Ok(start);
                        }
                        Err(wait) => wait,
                    }
                }
                Err(wait) => wait,
            };
            wait.reason = absence.explain(Some(wait.reason)).unwrap_or_default();
            self.report_wait(if is_alone { State::Empty } else { absence.state() }, wait);
            match self.machine.pause(self.poll_ms).await {
                Some(Command::Init) => {
                    let created = self.create_cluster().await;
                    self.machine.answer(created.clone());
                    // `create_cluster` can fail after its last rename, when the new cluster is already on
                    // disk.
                    let is_written = matches!(absence, Absence::Empty) && !self.machine.is_empty();
                    if created.is_ok() || is_written {
                        self.allow_start();
                        return Ok(Start::Stored);
                    }
                }
                Some(Command::Recover(code)) if self.recover(&code).await => {
                    return Ok(Start::Stored);
                }
                Some(Command::Recover(_)) | None => {}
            }
        }
    }

    /// Returns `true` if the member was part of a working majority while another member recovered
    /// the cluster, which can happen in a network partition.
    fn has_outlived_recovery(&self, survey: &Survey) -> bool {
        let Some(us) = self.stored.as_ref().filter(|_| self.had_quorum) else { return false };
        // After an ordinary removal, the member would have applied the removal and no longer be a
        // voter in its own table.
        us.is_voter() && survey.running().any(|(.., them)| them.was_recovered_after(us))
    }

    /// Removes any old member that has this process's peer URL. Returns the voters to send calls
    /// to, and the remaining members as a quorum has confirmed them.
    async fn remove_old_member(
        &mut self,
        survey: &Survey,
        absence: &mut Absence,
    ) -> Result<(Vec<Row>, Roster), Wait> {
        let cluster = self.check_may_join(survey, absence)?;
        let via = survey.callable(cluster);
        let mut roster = self.roster(survey, cluster, &via).await?;
        self.check_listed(survey, &roster)?;
        let is_damaged = |row: &Row| survey.is_damaged(row);
        if !matches!(absence, Absence::Empty) && via.iter().all(is_damaged) {
            return Err(
                "the member keeps its data, since all voters that answer are damaged".into()
            );
        }
        self.machine.check_room(survey.database_bytes(cluster)).await?;
        // Remove the old member by ID, never by name. Do not reuse its ID either: the old member
        // may have acknowledged entries or voted.
        while let Some(old) = roster.members.iter().find(|row| self.is_ours(survey, row)) {
            if self.machine.settings().is_observer && !old.is_learner {
                let old = label(old);
                return Err(format!("the voter {old} has the peer URL of this observer").into());
            }
            if let Some(url) = survey.find(cluster, old.id) {
                return Err(format!(
                    "the member that has this peer URL in the member table runs at {url}"
                )
                .into());
            }
            mutant!(OldSelfKept, break);
            mutant!(OldIdTakenOver, break);
            let id = old.id;
            let what = "remove the old member with this peer URL";
            self.remove_other(survey, &via, old)
                .await
                .map_err(|error| Wait::failed(what, error))?;
            roster.members.retain(|row| row.id != id);
        }
        Ok((via, roster))
    }

    /// Checks the conditions for joining that need no call to the cluster. Returns the cluster ID.
    fn check_may_join(&self, survey: &Survey, absence: &mut Absence) -> Result<u64, Wait> {
        let machine = self.machine;
        let url = &self.machine.settings().url;
        if !machine.settings().is_observer && !survey.list.has_url(url) {
            // The member was removed for being unlisted, so it may rejoin without a delay once it
            // is listed again.
            if let Absence::Removed { until } = absence {
                *until = 0;
            }
            let unlisted = || format!("the list has no member with the peer URL {url}");
            return Err(self.changed_entry().unwrap_or_else(unlisted).into());
        }
        self.check_own_url(survey)?;
        if let Some(conflict) = survey.conflict() {
            return Err(conflict.into());
        }
        let Some((cluster, names)) = survey.clusters().pop_first() else {
            return Err(no_cluster(survey, machine.settings().is_observer));
        };
        let until = match absence {
            Absence::Empty => return Ok(cluster),
            Absence::Damaged { until, .. } | Absence::Removed { until } => *until,
        };
        if let Some(stored) =
            self.stored.as_ref().map(|us| us.cluster).filter(|stored| *stored != cluster)
        {
            let names = names.join(", ");
            return Err(format!(
                "the data directory belongs to cluster {stored:x}, but cluster {cluster:x} runs on {names}"
            )
            .into());
        }
        let is_recovering = survey.running().any(|(_, status, _)| status.is_recovering);
        match absence {
            _ if machine.now_ms() >= until || is_recovering => Ok(cluster),
            Absence::Removed { .. } => {
                Err("the member was removed, and joins again after a delay unless it is stopped".into())
            }
            _ => Err("the member was repaired a short time ago, and waits before the next repair; check its disk".into()),
        }
    }

    /// Fetches a linearizable member list of `cluster` through one of the voters `via`. On failure,
    /// the returned reason names any voters that are down or have lost their data.
    pub async fn roster(&self, survey: &Survey, cluster: u64, via: &[Row]) -> Result<Roster, Wait> {
        let error = match via {
            [] => CallError::Other("no voter answers".into()),
            _ => match self.machine.members(via).await {
                Ok(roster) if roster.cluster == cluster => return Ok(roster),
                Ok(roster) => {
                    CallError::Other(format!("a client URL leads to cluster {:x}", roster.cluster))
                }
                Err(error) => error,
            },
        };
        let lost =
            survey.rows(cluster).filter(|row| !row.is_learner && !survey.may_run(cluster, row));
        let mut lost = labels(lost);
        lost.dedup();
        let voters = survey.rows(cluster).filter(|row| !row.is_learner);
        let voters: BTreeSet<u64> = voters.map(|row| row.id).collect();
        let names = enumerate(&lost);
        let (is, has) =
            if lost.len() == 1 { ("is", "has lost its") } else { ("are", "have lost their") };
        Err(match error {
            CallError::Other(_) if !lost.is_empty() && survey.held().is_some() => {
                format!("no quorum: {names} {is} held or down").into()
            }
            CallError::Other(why) if !lost.is_empty() => {
                // The error of the call adds nothing if lost or starting voters explain the failure.
                let mut statuses = survey.answers.values().filter_map(|answer| answer.status());
                let is_explained = voters.len().saturating_sub(lost.len()) < majority(voters.len())
                    || statuses.any(|status| status.state == State::Starting);
                let cause = if is_explained { String::new() } else { format!(" ({why})") };
                format!("no quorum: {names} {is} down or {has} data{cause}").into()
            }
            error => Wait::failed("list the members", error),
        })
    }

    /// Checks that the cluster expects this member. Every voter with `--auto-join` must list this
    /// member. If there is no such voter, this member's own list must contain all voters.
    pub fn check_listed(&self, survey: &Survey, roster: &Roster) -> Result<(), Wait> {
        let settings = self.machine.settings();
        if settings.is_observer {
            return Ok(());
        }
        let mut is_expected = false;
        for (url, status, _) in survey.managed_voters(roster.cluster) {
            if !status.list.has_url(&settings.url) {
                let name = survey.name(url);
                let list = &status.list;
                return Err(format!(
                    "the lists differ: the list of {name} lacks this member ({list})"
                )
                .into());
            }
            is_expected = true;
        }
        let mut voters = roster.members.iter().filter(|row| !row.is_learner);
        match voters
            .find(|row| !survey.list.has_any_url(&row.peer_urls) && !self.is_ours(survey, row))
        {
            Some(stranger) if !is_expected => Err(format!(
                "cluster {:x} may be the wrong cluster: the list lacks its voter {}",
                roster.cluster,
                stranger.listed()
            )
            .into()),
            _ => Ok(()),
        }
    }

    /// Returns `true` if one of `row`'s peer URLs leads to this process, however the URL is
    /// spelled. The URL of another list entry never counts, because an outdated DNS record can
    /// point it at this process.
    pub fn is_ours(&self, survey: &Survey, row: &Row) -> bool {
        let answers_here = |url: &String| {
            !survey.list.has_url(url)
                && survey.status(url).is_some_and(|s| s.instance == self.machine.instance())
        };
        mutant!(
            SilentVoterRemoved,
            if survey.status(&row.peer_urls[0]).is_none() {
                return true;
            }
        );
        // Match by ID too: a damaged data directory may have been moved here before its member
        // could update the peer URL.
        let has_stored_id = self.stored.as_ref().is_some_and(|stored| stored.id == row.id);
        let leads_here = |url: &String| *url == self.machine.settings().url || answers_here(url);
        has_stored_id || row.peer_urls.iter().any(leads_here)
    }

    async fn add(&mut self, survey: &Survey, via: &[Row], roster: &Roster) -> Result<Start, Wait> {
        mutant!(
            OldIdTakenOver,
            if let Some(us) = roster.members.iter().find(|row| self.is_ours(survey, row)) {
                return Ok(Start::Joined(crate::Added {
                    cluster: roster.cluster,
                    us: us.clone(),
                    others: Vec::new(),
                }));
            }
        );
        match self.machine.add(via).await {
            Ok(added) => Ok(Start::Joined(added)),
            Err(CallError::TooManyLearners) => {
                Err(self.free_learner_slot(survey, via, roster).await)
            }
            Err(error) => Err(Wait::failed("be added as a learner", error)),
        }
    }

    /// Frees a learner slot for a future voter by removing an observer, or a learner that has been
    /// unreachable for a long time. Returns the reason to report until the next attempt to join.
    async fn free_learner_slot(&mut self, survey: &Survey, via: &[Row], roster: &Roster) -> Wait {
        let learners: Vec<&Row> = roster.members.iter().filter(|row| row.is_learner).collect();
        let observes = |row: &&&Row| {
            row.peer_urls
                .iter()
                .filter_map(|url| survey.status(url))
                .any(|s| s.mode == Mode::Observer)
        };
        let silent = learners.iter().filter(|row| !survey.may_run(roster.cluster, row));
        let silent: Vec<u64> = silent.map(|row| row.id).collect();
        let silent = self.longest_silent(&silent);
        let silent = learners.iter().find(|row| Some(row.id) == silent);
        if !self.machine.settings().is_observer
            && let Some(row) = learners.iter().find(observes).or(silent)
            && let Err(error) = self.remove_other(survey, via, row).await
        {
            return Wait::failed("remove the learner that is in the way", error);
        }
        let names = labels(learners);
        match names.as_slice() {
            [] => "another learner has just joined".into(),
            _ => format!(
                "the cluster allows no more learners, so the member waits for {}",
                names.join(", ")
            )
            .into(),
        }
    }
}

fn no_cluster(survey: &Survey, is_observer: bool) -> Wait {
    match crate::check_may_create(survey) {
        _ if is_observer => "no listed member runs in a cluster".into(),
        Ok(_) => Wait::for_init(),
        Err(why) => format!("no running cluster answers: {why}").into(),
    }
}
