//! The checks that a member makes before it proposes a change of the membership. They depend on its connections and
//! flags. Not here: the checks in apply, which all members make alike ([`Members::validate`]).

use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;

use super::{Member, Members};

/// A member counts as connected after this long without interruption.
const CONNECTED_TIME_MIN: Duration = Duration::from_secs(5);

/// What a member knows when it is asked to change the membership.
pub struct Admission<'a> {
    /// This member's membership table.
    pub table: &'a Members,
    /// This member's id.
    pub us: u64,
    /// Refuse changes that would cost the quorum (`--strict-reconfig-check`).
    pub is_strict: bool,
    /// For how long another member has been connected; none if it is not.
    pub connected_for: &'a dyn Fn(u64) -> Option<Duration>,
}

impl Admission<'_> {
    /// Checks a `MemberAdd`.
    pub fn check_add(&self, member: &Member) -> Result<(), Error> {
        let (started, all) = self.voters(0);
        if self.is_strict {
            // A new voter is refused if the started voters would be no majority afterwards. A cluster with one voter is
            // exempt, because it could never grow otherwise.
            let first = started == 1 && all == 1;
            if !member.is_learner && !first && started < majority(all + 1) {
                return Err(Error::MemberNotEnoughStarted);
            }
            if all > 1 && self.connected() < majority(all + 1) {
                return Err(Error::Unhealthy);
            }
        }
        let table = self.table;
        let learners = table.iter().filter(|m| m.is_learner).count();
        let taken = |m: &Member| {
            m.id == member.id || m.peer_urls.iter().any(|url| member.peer_urls.contains(url))
        };
        // A duplicate member is refused later, with the error for duplicates.
        if member.is_learner && learners >= table.max_learners && !table.iter().any(taken) {
            return Err(Error::TooManyLearners);
        }
        Ok(())
    }

    /// Checks a `MemberRemove`.
    pub fn check_remove(&self, id: u64) -> Result<(), Error> {
        if !self.is_strict || self.table.get(id).is_some_and(|m| m.is_learner) {
            return Ok(());
        }
        let (started, left) = self.voters(id);
        if started < majority(left) {
            return Err(Error::MemberNotEnoughStarted);
        }
        // An unreachable member does not contribute to the quorum, so removing it is safe.
        if id != self.us && (self.connected_for)(id).is_none() {
            return Ok(());
        }
        let (_, all) = self.voters(0);
        if self.connected() < 2 + (all - 1) / 2 {
            return Err(Error::Unhealthy);
        }
        Ok(())
    }

    /// Checks a `MemberPromote`, except for the learner's progress, which only the leader knows. Returns the context of
    /// the configuration change.
    pub fn check_promote(&self, id: u64) -> Result<Bytes, Error> {
        let (started, all) = self.voters(0);
        if self.is_strict && started + 1 < majority(all + 1) {
            return Err(Error::MemberNotEnoughStarted);
        }
        let learner = self.table.get(id).ok_or(Error::MemberNotFound)?;
        if !learner.is_learner {
            return Err(Error::MemberNotLearner);
        }
        Ok(Member { id, ..Member::default() }.change_context(true))
    }

    /// Counts the voters other than `except`: those that have started, and all.
    fn voters(&self, except: u64) -> (usize, usize) {
        let voters = self.table.iter().filter(|m| !m.is_learner && m.id != except);
        voters.fold((0, 0), |(started, all), m| (started + usize::from(m.is_started()), all + 1))
    }

    /// The number of voters that have been connected for [`CONNECTED_TIME_MIN`], including this member.
    fn connected(&self) -> usize {
        let is_steady = |id| id == self.us || (self.connected_for)(id) >= Some(CONNECTED_TIME_MIN);
        self.table.iter().filter(|m| !m.is_learner && is_steady(m.id)).count()
    }
}

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
