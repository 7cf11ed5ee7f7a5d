//! What is known about a data directory, and what may be done with it.

use etch_api::pb::raftpb::Entry;
use etch_disk::fs::Disk;
use etch_state::members::{Member, StoredMember};

use super::{Database, Finding, Kind, Log, Pending, Purpose, Verdict};
use crate::RecoverError;

/// The result of [`Recovery::examine`](crate::Recovery::examine).
pub struct Report {
    /// The database that a start would use.
    pub database: Database,
    /// Why that database is not the file `db` yet.
    pub pending: Option<Pending>,
    /// The log, if there is one.
    pub log: Option<Log>,
    /// Whether the log has the request that the database's stamp names. Otherwise the log of another cluster with the
    /// same IDs can go unnoticed.
    pub is_proven: bool,
    /// After a restore by etcdctl 3.4, the members that only the log lists. Empty otherwise.
    pub restored_members: Vec<Member>,
    /// Everything that is wrong or unusual, with the most fundamental finding first.
    pub findings: Vec<Finding>,
}

impl Report {
    pub(super) fn new(database: Database, log: Option<Log>, pending: Option<Pending>) -> Self {
        let (restored_members, findings) = (Vec::new(), Vec::new());
        Self { database, pending, log, is_proven: false, restored_members, findings }
    }

    /// Fails with the first finding that forbids `purpose`.
    pub fn allows(&self, purpose: Purpose) -> Result<(), RecoverError> {
        let forbids = |it: &&Finding| it.kind.verdict(purpose) >= Verdict::Refuse;
        match self.findings.iter().find(forbids) {
            None => Ok(()),
            Some(finding) if finding.kind == Kind::Removed => Err(RecoverError::Removed),
            Some(finding) => Err(RecoverError::Found(finding.clone())),
        }
    }

    /// Returns the findings that have this verdict for `purpose`.
    pub fn with_verdict(
        &self,
        purpose: Purpose,
        verdict: Verdict,
    ) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |finding| finding.kind.verdict(purpose) == verdict)
    }

    /// Whether there is a finding of this kind.
    pub fn has(&self, kind: Kind) -> bool {
        self.findings.iter().any(|finding| finding.kind == kind)
    }

    /// Returns the log, unless it belongs to another database.
    pub fn own_log(&self) -> Option<&Log> {
        let others = [Kind::OtherHistory, Kind::OlderThanRestore, Kind::RestoredWithoutLog];
        self.log.as_ref().filter(|_| !others.into_iter().any(|kind| self.has(kind)))
    }

    /// Reads the entries that continue the database. They include uncommitted entries, because the recorded commit
    /// index can lag behind acknowledged writes.
    pub fn unapplied(&self, disk: &dyn Disk) -> Result<Vec<Entry>, RecoverError> {
        // A log that lacks the database's last entry can still be longer, with entries that do not continue the database.
        let Some(log) = self.own_log().filter(|_| !self.has(Kind::LogEndsEarly)) else {
            return Ok(Vec::new());
        };
        Ok(log.entries_after(disk, self.database.applied)?)
    }

    /// Returns the member with its table of members at the end of the log, or `None` if its IDs cannot be read. The
    /// table is empty if the data cannot be read, because an incomplete table could show the member as the sole voter.
    pub fn stored_member(&self) -> Option<StoredMember> {
        let (log, applied) = (self.log.as_ref()?, self.database.applied);
        let stored = self.database.stored_member();
        let is_whole = stored.is_ok() && self.allows(Purpose::Read).is_ok();
        let mut found = stored.unwrap_or_default();
        (found.id, found.cluster) = log.identity.map(|ids| (ids.member, ids.cluster))?;
        found.was_outvoted = self.has(Kind::Outvoted);
        if !self.restored_members.is_empty() {
            found.members = self.restored_members.iter().map(|it| (it.id, it.clone())).collect();
            found.removed.clear();
        }
        if let Some(log) = self.own_log().filter(|log| log.last >= applied) {
            found.last = (log.term_at(log.last).unwrap_or(0), log.last);
            for (index, change) in log.changes.range(applied + 1..) {
                found.follow(change, *index <= log.commit);
            }
        }
        if !is_whole {
            found.members.clear();
        }
        Some(found)
    }
}
