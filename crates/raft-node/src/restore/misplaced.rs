//! Finds a restore that was made without the member's `--wal-dir`, or with another one.
//!
//! The log from before such a restore can have the same IDs and indexes, so the member would apply
//! the old entries to the restored database.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::walpb;
use etch_disk::backend;
use etch_disk::fs::Disk;
use etch_disk::snap::{self, DATABASE};
use etch_disk::wal;
use etch_state::offline;

use super::{RESTORE_ID, RestoreId, TERM};
use crate::{RecoverError, Recovery};

impl Recovery {
    /// Returns the directory `member/wal` if a restore has written its log there, no member has
    /// changed the database since, and `wal_dir` is not a copy of that log. Returns `None` if a
    /// directory cannot be read.
    pub fn misplaced_log(&self, disk: &dyn Disk) -> Option<PathBuf> {
        let place = self.member_dir().join("wal");
        if self.wal_dir == place {
            return None;
        }
        let restored = unused_restore(disk, &place).ok()??;
        let database = backend::open_read_only(disk, &self.snap_dir.join(DATABASE)).ok()?;
        let id = self.log_metadata(disk).and_then(|RestoreId { id }| id);
        let is_other = match unused_restore(disk, &self.wal_dir) {
            _ if id.is_some() && id == self.restore_id(disk).ok()? => false,
            Ok(found) => found.as_ref() != Some(&restored),
            Err(error) => error.is_damage(),
        };
        (is_other && offline::consistent_index(&database).ok()? == restored.index).then_some(place)
    }

    /// Fails if the files show that the database has not followed this log, as after a restore. `applied` is the
    /// database's index. Files that cannot be read are no reason to fail.
    pub fn check_log_fits(&self, disk: &Arc<dyn Disk>, applied: u64) -> Result<(), RecoverError> {
        self.check_no_misplaced_log(disk.as_ref())?;
        let Ok(start) = self.log_start(disk, applied) else { return Ok(()) };
        self.check_log_knows_restore(disk.as_ref(), &start, applied)?;
        // A start refuses every log that is a snapshot ahead of the database. A tool may replay such a log onto an older
        // copy of the database, but not onto a database that has followed another log.
        let names = disk.list(&self.snap_dir).unwrap_or_default();
        let newest = names
            .iter()
            .filter_map(|name| snap::parse_name(name))
            .filter(|it| it.1 <= applied)
            .max();
        if start.index() > applied
            && lacks_file(&names, &start)
            && newest.is_some_and(|file| self.lacks_record(disk.as_ref(), file))
        {
            return Err(RecoverError::Mismatch(format!(
                "the log in {} has other snapshots than {}, so it belongs to another database. Check that --wal-dir \
                 is not missing or wrong",
                self.wal_dir.display(),
                self.snap_dir.display()
            )));
        }
        Ok(())
    }

    /// Fails if the directory was restored, but the log in `--wal-dir` is older than that restore. `start` is the log's
    /// last snapshot, and `applied` is the database's index.
    pub(crate) fn check_log_knows_restore(
        &self,
        disk: &dyn Disk,
        start: &walpb::Snapshot,
        applied: u64,
    ) -> Result<(), RecoverError> {
        let files = self.signs_of_another_log(disk, start, applied)?;
        let place = self.member_dir().join("wal");
        // etcd also runs with an old log, or creates a new one. A database that has changed although the restore's log
        // is unused has followed such a log.
        let has_changed =
            || matches!(unused_restore(disk, &place), Ok(Some(log)) if log.index < applied);
        if applied == 0 || files.is_empty() || has_changed() {
            return Ok(());
        }
        Err(RecoverError::Refused(format!(
            "the data was restored, but the log in {} may be older than the restore, and would then undo it. Check \
             that --wal-dir is not missing or wrong. Otherwise move the files in that directory away, and move the \
             files of the restore's log there. That log is in the --wal-dir of the restore, or in {}. If the member \
             has served with the refused log since the restore, keep that log, and delete {} in {} instead",
            self.wal_dir.display(),
            place.display(),
            files.join(" and "),
            self.snap_dir.display()
        )))
    }

    /// Returns the names of the files beside the database which show that a restore has written another log.
    pub(crate) fn signs_of_another_log(
        &self,
        disk: &dyn Disk,
        start: &walpb::Snapshot,
        applied: u64,
    ) -> Result<Vec<String>, RecoverError> {
        // Lossy: a directory that cannot be read is no evidence of a restore.
        let mut names = disk.list(&self.snap_dir).unwrap_or_default();
        let own_id = self.restore_id(disk)?;
        let log = self.log_metadata::<RestoreId>(disk);
        let has_other_id = log.is_some_and(|log| log.id != own_id);
        let lacks_file = lacks_file(&names, start);
        names.retain(|name| match snap::parse_name(name) {
            // Another program has made this restore, unless the file with the ID was deleted later.
            Some((TERM, index)) if index == applied && own_id.is_none() && has_other_id => true,
            // The log of a restore begins with the restore's snapshot, and the database reaches its later snapshots.
            Some((TERM, index)) => {
                lacks_file
                    && (!(1..=applied).contains(&start.index())
                        || self.lacks_record(disk, (TERM, index)))
            }
            Some(_) => false,
            None => name == RESTORE_ID && own_id.is_some() && has_other_id,
        });
        Ok(names)
    }

    /// Whether the log reaches back to `index`, but has no record of the snapshot there. A log that cannot be
    /// read is no evidence.
    fn lacks_record(&self, disk: &dyn Disk, (term, index): (u64, u64)) -> bool {
        let is_record = |it: &walpb::Snapshot| (it.term(), it.index()) == (term, index);
        wal::segments(disk, &self.wal_dir).is_ok_and(|all| all.iter().any(|it| it.index <= index))
            && wal::valid_snapshots(disk, &self.wal_dir).is_ok_and(|all| !all.iter().any(is_record))
    }

    /// Refuses a directory that has a [misplaced log](Recovery::misplaced_log).
    pub(crate) fn check_no_misplaced_log(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let Some(place) = self.misplaced_log(disk) else { return Ok(()) };
        let (place, wal_dir) = (place.display(), self.wal_dir.display());
        Err(RecoverError::Refused(format!(
            "the data was restored without --wal-dir, so its log is in {place}, and an older log in {wal_dir} would undo \
             the restore. Move the files in {wal_dir} away, and move the files of {place} there. If the member has \
             served with the log in {wal_dir} since the restore, remove {place} instead"
        )))
    }
}

/// Whether `names` lack the file of the log's last snapshot. A member writes that file before it writes the record, and
/// deletes the oldest files first.
fn lacks_file(names: &[String], start: &walpb::Snapshot) -> bool {
    !names.iter().any(|name| snap::parse_name(name) == Some((start.term(), start.index())))
}

/// What tells the log of one restore from other logs.
#[derive(PartialEq, Eq)]
struct RestoredLog {
    /// The IDs of the member, its cluster and the restore.
    metadata: Bytes,
    /// The index of the raft snapshot with which the log ends.
    index: u64,
}

/// Describes the log in `dir`, if a restore has written that log and no member has added to it.
fn unused_restore(disk: &dyn Disk, dir: &Path) -> Result<Option<RestoredLog>, RecoverError> {
    if !wal::exists(disk, dir)? {
        return Ok(None);
    }
    // Starting at the commit index avoids a pass over a long log.
    let commit = wal::last_hard_state(disk, dir)?.commit();
    let newest = wal::valid_snapshots_from(disk, dir, commit)?.pop();
    let Some(snapshot) = newest.filter(|it| (it.term(), it.index()) == (TERM, commit)) else {
        return Ok(None);
    };
    let log = wal::replay(disk, dir, &snapshot, &mut ())?;
    Ok((log.last_index == commit).then_some(RestoredLog { metadata: log.metadata, index: commit }))
}
