//! Checks that the files of a data directory are complete and belong together. A check changes
//! nothing, and its error names the files.

use etch_disk::fs::Disk;
use etch_disk::{snap, wal};
use etch_state::State;
use etch_state::configuration::Configuration;

use super::directory::exists;
use super::{RecoverError, Recovery};

impl Recovery {
    /// Refuses to start beside an unfinished restore. The member would start empty, and its files would block the next
    /// attempt.
    pub(super) fn check_no_restore(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let half = self.member_dir().with_file_name(snap::RESTORING);
        if !exists(disk, &half)? {
            return Ok(());
        }
        Err(RecoverError::Refused(format!(
            "{} was left by a restore that was interrupted or is still running: repeat the restore, or remove that directory to start without data",
            half.display()
        )))
    }

    /// Fails unless the missing database file can be rebuilt from the WAL. That is possible only if
    /// the WAL has no raft snapshot, and so begins at the first entry.
    pub(super) fn check_database_may_be_gone(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let newest = wal::valid_snapshots(disk, &self.wal_dir)?.pop();
        match newest.map_or(0, |s| s.index()) {
            0 => Ok(()),
            index => Err(RecoverError::Mismatch(format!(
                "failed to find database snapshot file (snap: snapshot file doesn't exist): {} is gone, \
                 and the WAL in {} goes back to index {index} only",
                self.db().display(),
                self.wal_dir.display()
            ))),
        }
    }

    /// The error for a database without a WAL.
    pub(super) fn no_wal(&self, state: &State) -> RecoverError {
        RecoverError::Mismatch(format!(
            "{} holds entries up to {}, but there is no WAL in {}",
            self.db().display(),
            state.index(),
            self.wal_dir.display()
        ))
    }

    /// Checks that the database has all entries up to the raft snapshot at which the log begins.
    pub(super) fn check_database_reaches(
        &self,
        state: &State,
        snapshot_index: u64,
    ) -> Result<(), RecoverError> {
        if state.index() >= snapshot_index {
            return Ok(());
        }
        Err(RecoverError::Mismatch(format!(
            "database file ({} index {}) does not match with snapshot (index {snapshot_index}): \
             failed to find database snapshot file (snap: snapshot file doesn't exist)",
            self.db().display(),
            state.index(),
        )))
    }

    /// Checks that the log, which ends at the index `last`, has the last entry of the database.
    pub(super) fn check_log_reaches(&self, state: &State, last: u64) -> Result<(), RecoverError> {
        if last >= state.index() {
            return Ok(());
        }
        Err(RecoverError::Mismatch(format!(
            "{} holds entries up to {}, but the WAL in {} ends at {last}: files of two members, or a \
             WAL that has lost its end",
            self.db().display(),
            state.index(),
            self.wal_dir.display()
        )))
    }

    /// Checks that this member is in the table of members, unless that is empty or has removed it. A member that joins
    /// replays the log from its first entry, and may have stopped before its own addition.
    pub(super) fn check_membership(
        &self,
        state: &State,
        us: u64,
        in_log: Option<&Configuration>,
    ) -> Result<(), RecoverError> {
        let members = state.members();
        if members.is_removed(us) {
            return Ok(());
        }
        let is_to_come = in_log.is_some_and(|in_log| !in_log.has_had(us));
        if !members.is_empty() && members.get(us).is_none() && !is_to_come {
            return Err(RecoverError::Mismatch(format!(
                "{} does not know member {us:x}, whose WAL is in {}: files of two members",
                self.db().display(),
                self.wal_dir.display()
            )));
        }
        Ok(())
    }
}
