//! Finds a restore that was made without the member's `--wal-dir`, or with another one.
//!
//! The log from before such a restore can have the same IDs and indexes, so the member would apply
//! the old entries to the restored database.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use etch_disk::backend;
use etch_disk::fs::Disk;
use etch_disk::snap::DATABASE;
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

    /// Fails if the directory was restored, but the log in `--wal-dir` is older than that restore. `log_start` is the
    /// index of the log's last snapshot, and `applied` is the database's index.
    pub fn check_log_knows_restore(
        &self,
        disk: &dyn Disk,
        log_start: u64,
        applied: u64,
    ) -> Result<(), RecoverError> {
        if applied == 0 {
            return Ok(());
        }
        // Lossy: a directory that cannot be read is no evidence of a restore.
        let names = disk.list(&self.snap_dir).unwrap_or_default();
        let is_of_restore = |name: &&String| {
            name.starts_with(&format!("{TERM:016x}-"))
                && Path::new(name).extension().is_some_and(|it| it == "snap")
        };
        // The log of any restore records the restore's snapshot. The log of an earlier restore has the same snapshot, so
        // only the ID tells them apart.
        let lacked_snapshot = names.iter().find(is_of_restore).filter(|_| log_start == 0);
        let is_unchanged = names.contains(&format!("{TERM:016x}-{applied:016x}.snap"));
        let own_id = self.restore_id(disk)?;
        // A restore by another program has no ID.
        let has_other_id =
            (own_id.is_some() || is_unchanged) && self.log_has_other_id(disk, own_id);
        if lacked_snapshot.is_none() && !has_other_id {
            return Ok(());
        }
        let place = self.member_dir().join("wal");
        let mut why = format!(
            "the data was restored, but the log in {} is older than the restore, and would undo it. Move the files \
             in that directory away, and move the files of the restore's log there. That log is in the --wal-dir of \
             the restore, or in {}",
            self.wal_dir.display(),
            place.display()
        );
        if !is_unchanged {
            // etcd also runs with an old log, or creates a new one. If the restore's log is gone from its place or is
            // still unused, the database has followed another log.
            if self.wal_dir == place || matches!(unused_restore(disk, &place), Ok(Some(_))) {
                return Ok(());
            }
            let files =
                own_id.map(|_| RESTORE_ID).into_iter().chain(lacked_snapshot.map(String::as_str));
            why += &format!(
                ". If the member has served with this log since the restore, delete {} in {} instead",
                Vec::from_iter(files).join(" and "),
                self.snap_dir.display()
            );
        }
        Err(RecoverError::Refused(why))
    }

    /// Whether the log is readable, and its ID of a restore is not `id`.
    pub(crate) fn log_has_other_id(&self, disk: &dyn Disk, id: Option<u64>) -> bool {
        self.log_metadata(disk).is_some_and(|log: RestoreId| log.id != id)
    }

    /// Refuses a directory that has a [misplaced log](Recovery::misplaced_log).
    pub fn check_no_misplaced_log(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let Some(place) = self.misplaced_log(disk) else { return Ok(()) };
        let (place, wal_dir) = (place.display(), self.wal_dir.display());
        Err(RecoverError::Refused(format!(
            "the data was restored without --wal-dir, so its log is in {place}, and an older log in {wal_dir} would undo \
             the restore. Move the files in {wal_dir} away, and move the files of {place} there. If the member has \
             already run on a copy of the restored log, remove {place} instead"
        )))
    }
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
