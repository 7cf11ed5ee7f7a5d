//! The steps that start a member, remove another member, or replace data. Each step first asserts
//! the rule that the membership loop must have established.
//!
//! The assertions depend only on the loop's own state, and on values that the loop has already
//! checked. No answer of a peer and no file can make them fail.

use crate::agent::{Agent, Phase};
use crate::{CallError, Ended, Machine, Roster, Row, Start, Survey};

impl<M: Machine> Agent<'_, M> {
    /// Starts the member.
    pub async fn start_member(&mut self, start: Start) -> Result<(), Ended> {
        assert_eq!(self.phase, Phase::Admitted, "invariant I14: a member starts without a check");
        self.phase = Phase::Started;
        self.machine.start(start).await
    }

    /// Stops the member if it runs.
    pub async fn stop_member(&mut self) {
        self.machine.stop().await;
        self.phase = Phase::Stopped;
    }

    /// Allows one start of the member. The caller has checked the data directory, or has just
    /// created, joined or recovered the cluster.
    pub fn allow_start(&mut self) {
        assert_ne!(self.phase, Phase::Started, "invariant I14: the last member was not stopped");
        self.phase = Phase::Admitted;
    }

    /// Removes a member that does not run in this process, through one of the voters `via`.
    pub async fn remove_other(
        &self,
        survey: &Survey,
        via: &[Row],
        row: &Row,
    ) -> Result<(), CallError> {
        let is_listed_voter = !row.is_learner && survey.list.has_any_url(&row.peer_urls);
        assert!(
            !is_listed_voter || self.is_ours(survey, row),
            "invariant I15: the listed voter {:x} of another process is removed",
            row.id
        );
        self.machine.remove(via, row.id).await
    }

    /// Moves the old member's data out of the data directory. A quorum has confirmed `roster`.
    pub async fn set_aside(&self, survey: &Survey, roster: &Roster) -> anyhow::Result<()> {
        assert_eq!(self.phase, Phase::Stopped, "invariant I16: data in use is set aside");
        assert!(
            !roster.members.iter().any(|row| self.is_ours(survey, row)),
            "invariant I16: the data of a member is set aside before its removal"
        );
        self.machine.set_aside().await
    }
}
