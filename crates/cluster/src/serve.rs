//! The membership loop while the member is running. The loop promotes a learner that has caught up,
//! and detects a removal that the member has missed.

use crate::agent::{Agent, POLL_MIN_MS, Wait};
use crate::{
    Command, Ended, Machine, MemberStatus, ReasonKind, Report, Start, State, Survey, majority,
};

/// How long a learner must keep up with the leader before it asks for promotion. The leader's own
/// check is not enough, because it allows a tenth of the whole log to be missing.
const PROBATION_MS: u64 = 5000;
/// How long a member must be without a leader before it asks its peers whether it is still a
/// member.
const CUT_OFF_TIMEOUT_MS: u64 = 5000;

/// Whether the member is in touch with a leader, and since when that is so.
struct Contact {
    is_good: bool,
    since: u64,
}

impl<M: Machine> Agent<'_, M> {
    /// Starts the member, and returns when it has ended or must end.
    pub async fn serve(&mut self, start: Start) -> Ended {
        if let Err(ended) = self.start(start).await {
            return ended;
        }
        let mut contact = Contact { is_good: false, since: self.machine.now_ms() };
        loop {
            if let Err(ended) = self.round(&mut contact).await {
                return ended;
            }
            match self.machine.pause(self.poll_ms).await {
                Some(Command::Init) => self
                    .machine
                    .answer(Err(crate::CommandError::temporary("a cluster exists already"))),
                Some(Command::Recover(code)) => {
                    if self.recover(&code).await
                        && let Err(ended) = self.start(Start::Stored).await
                    {
                        return ended;
                    }
                }
                None => {}
            }
        }
    }

    pub async fn start(&mut self, start: Start) -> Result<(), Ended> {
        self.report(State::Starting, None, false);
        self.machine.new_instance();
        self.has_own_url = false;
        self.had_quorum = false;
        self.unlisted.set(&[], 0);
        self.has_taken_part |= matches!(start, Start::Joined(_));
        self.start_member(start).await?;
        self.stored = None;
        Ok(())
    }

    async fn round(&mut self, contact: &mut Contact) -> Result<(), Ended> {
        let is_observer = self.machine.settings().is_observer;
        let before = self.machine.member()?;
        let list = self.machine.list();
        let is_led_voter = before.is_voter() && before.leader != 0 && self.repair.is_none();
        if !is_led_voter && before.voters().any(|row| !list.has_any_url(&row.peer_urls)) {
            self.find_moved(&self.survey().await, &before);
        }
        let is_refuted = before.integrity.as_ref().is_some_and(|integrity| integrity.is_refuted);
        if let Some(why) = before.damage().or(before.withheld().filter(|_| is_refuted)) {
            return self.repair(&before, why).await;
        }
        self.repair = None;
        // A learner has no election timer, so it keeps reporting a leader that is gone. Test a
        // learner's contact with a read index instead.
        let is_good =
            if before.is_voter() { before.leader != 0 } else { self.machine.is_up_to_date().await };
        let us = self.machine.member()?;
        let now = self.machine.now_ms();
        if is_good != contact.is_good {
            *contact = Contact { is_good, since: now };
        }
        self.had_quorum = is_good && us.is_voter();
        self.has_taken_part |= is_good;
        let lasted = now - contact.since;
        let state = match (us.is_voter(), is_observer) {
            (true, _) => State::Voter,
            (false, true) => State::Observer,
            (false, false) => State::Learner,
        };
        if !is_good {
            self.unlisted.set(&[], now);
            let reason = match state {
                _ if lasted >= CUT_OFF_TIMEOUT_MS => self.check_cut_off(&us).await?,
                State::Voter => ReasonKind::NoLeader.prefix().into(),
                _ => "the member is catching up with the leader".into(),
            };
            // Report a voter as ready: the member's other readiness checks decide whether it can
            // serve.
            let is_voter = state == State::Voter;
            self.publish(Report {
                state,
                reason: Some(reason),
                reason_kind: if is_voter { ReasonKind::NoLeader } else { ReasonKind::Other },
                is_ready: is_voter && !self.is_new_cluster,
                ..Report::default()
            });
        } else if let Some(why) = us.withheld() {
            self.report(state, Some(why.into()), false);
        } else if is_observer {
            let promoted = "this observer was promoted, and the quorum depends on it";
            self.report(state, us.is_voter().then(|| promoted.into()), true);
        } else if let Err(wait) = self.update_own_url(&us).await {
            self.report(state, Some(wait.reason), us.is_voter());
        } else if us.is_voter() {
            self.voter_round(&self.machine.member()?).await?;
        } else if lasted < PROBATION_MS {
            self.report(
                state,
                Some("the member has caught up, and must keep up for 5 s".into()),
                false,
            );
            self.poll_ms = self.poll_ms.min(PROBATION_MS - lasted);
        } else if let Err(wait) = self.promote(&us).await {
            self.report_wait(state, wait);
        } else {
            self.poll_ms = POLL_MIN_MS;
        }
        Ok(())
    }

    /// Asks the peers whether this member is still in the cluster, and returns why it has no
    /// leader.
    ///
    /// Peers that have never heard of this member do not notify it of its removal. This happens
    /// after a recovery from a member whose log lacks this member's addition.
    async fn check_cut_off(&self, us: &MemberStatus) -> Result<String, Ended> {
        let survey = self.survey().await;
        self.find_moved(&survey, us);
        self.check(&survey).not_displaced(us).map_err(|_| Ended::Displaced)?;
        let mut via = survey.callable(us.cluster);
        via.retain(|row| row.id != us.id);
        match self.roster(&survey, us.cluster, &via).await {
            Ok(roster) if !roster.members.iter().any(|row| row.id == us.id) => Err(Ended::Removed),
            Ok(_) if us.is_voter() => {
                Ok("the cluster has a leader that does not reach this member".into())
            }
            Ok(_) => Ok("the member is catching up with the leader".into()),
            // The member has never received a log entry, and its cluster is gone. Stop the
            // member, or `cluster init` would keep saying that the cluster exists.
            Err(_) if us.last_index == 0 && survey.has_lost(us.cluster) => Err(Ended::Removed),
            Err(wait) => Ok(survey.conflict().unwrap_or(wait.reason)),
        }
    }

    /// Asks the leader to promote this learner. Leaves the cluster instead if the learner is no
    /// longer listed.
    async fn promote(&mut self, us: &MemberStatus) -> Result<(), Wait> {
        let survey = self.survey().await;
        let via = survey.callable(us.cluster);
        let is_listed = survey.list.has_url(&self.machine.settings().url);
        self.unlisted.set((!is_listed).then_some(us.id).as_slice(), self.machine.now_ms());
        if !is_listed {
            self.changed_entry().map_or(Ok(()), Err)?;
            self.check_has_lasted(us.id, &self.machine.settings().name)?;
            let removed = self.machine.remove(&via, us.id).await;
            return removed.map_err(|error| Wait::failed("leave the cluster", error));
        }
        let roster = crate::Roster { cluster: us.cluster, members: us.members.clone() };
        self.check_listed(&survey, &roster)?;
        if let Some(why) = us.integrity.as_ref().and_then(|integrity| integrity.objection.clone()) {
            return Err(why.into());
        }
        let leader = us.members.iter().find(|row| row.id == us.leader);
        let leader = leader.ok_or_else(|| "has no leader".to_owned())?;
        let promoted = self.machine.promote(leader, us.id).await;
        promoted.map_err(|error| Wait::failed("be promoted", error))
    }

    /// Runs one round of the membership loop for a voter that has a leader. Sends no requests while
    /// the voters match the auto-join list.
    async fn voter_round(&mut self, us: &MemberStatus) -> Result<(), Ended> {
        let list = self.machine.list();
        let missing: Vec<&str> =
            crate::without_vote(&list, &us.members).map(|e| e.name.as_str()).collect();
        let listed = list.entries().len();
        self.is_new_cluster &= listed - missing.len() < majority(listed);
        self.is_recovering &= !missing.is_empty();
        if missing.is_empty() && us.voters().all(|row| list.has_any_url(&row.peer_urls)) {
            self.longest_silent(&[]);
            self.unlisted.set(&[], 0);
            self.report(State::Voter, self.changed_entry(), true);
            return Ok(());
        }
        let survey = self.survey().await;
        self.find_moved(&survey, us);
        if us.is_sole_voter() {
            self.check(&survey).not_displaced(us).map_err(|_| Ended::Displaced)?;
        }
        if let Some(conflict) = survey.conflict() {
            self.unlisted.set(&[], 0);
            self.report(State::Voter, Some(conflict), !is_stray(&survey, us));
            return Ok(());
        }
        self.repeat_lost_update(&survey, us).await;
        let awaited =
            self.is_new_cluster.then(|| format!("waits for {} to join", missing.join(", ")));
        let reason =
            self.remove_unlisted(&survey, us).await.err().map(|wait| wait.reason).or(awaited);
        self.report(State::Voter, self.changed_entry().or(reason), !self.is_new_cluster);
        Ok(())
    }
}

/// Whether the members in the auto-join list are split among clusters, and another cluster has at
/// least as many of them as the cluster of `us`.
fn is_stray(survey: &Survey, us: &MemberStatus) -> bool {
    let clusters = survey.clusters();
    let ours = clusters.get(&us.cluster).map_or(0, Vec::len);
    clusters.iter().any(|(id, names)| *id != us.cluster && names.len() >= ours)
}
