//! The files in `member` through which a start or a tool affects later starts. etcd ignores them.

use std::io;
use std::path::Path;

use etch_api::pb::walpb;
use etch_disk::fs::{Disk, Open, absent_as_none, read_all};
use etch_state::members::Member;

use super::directory::exists;
use super::error::at;
use super::{RecoverError, Recovery};
use crate::restore::RESTORE_ID;

/// An empty file that exists from a start with `--force-new-cluster` until a start without that flag.
const FORCED: &str = "forced";
/// Lists the peer URLs of the members that a recovery has removed, until the member has served at its stored peer URL.
const REMOVED_PEERS: &str = "removed-peers";
/// An empty file that exists if only an offline tool has written the checksums in the database.
const NEVER_STARTED: &str = "never-started";

impl Recovery {
    /// Whether a member of etch has run on this directory. Only etch writes checksums into the database.
    pub fn has_run_etch(&self, disk: &dyn Disk, has_checksums: bool) -> Result<bool, RecoverError> {
        Ok(has_checksums && !exists(disk, &self.member_dir().join(NEVER_STARTED))?)
    }

    /// Durably records that the checksums in the database are no sign of a start, or deletes that record.
    pub fn set_never_started(&self, disk: &dyn Disk, is_set: bool) -> Result<(), RecoverError> {
        set(disk, &self.member_dir().join(NEVER_STARTED), is_set)
    }

    /// Returns the number that the last restore has written into its log, if that restore has recorded one.
    pub(crate) fn restore_id(&self, disk: &dyn Disk) -> Result<Option<u64>, RecoverError> {
        let text = read(disk, &self.snap_dir.join(RESTORE_ID))?;
        Ok(text.and_then(|text| u64::from_str_radix(text.trim_end(), 16).ok()))
    }

    /// Durably deletes the files of a restore whose log the member has not followed, so that they refuse no later start.
    pub(super) fn forget_restore(
        &self,
        disk: &dyn Disk,
        start: &walpb::Snapshot,
        applied: u64,
    ) -> Result<(), RecoverError> {
        let names = self.signs_of_another_log(disk, start, applied)?;
        names.iter().try_for_each(|name| set(disk, &self.snap_dir.join(name), false))
    }

    /// Whether the previous start had `--force-new-cluster`.
    pub fn was_forced(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        exists(disk, &self.member_dir().join(FORCED))
    }

    /// Durably records whether this start has `--force-new-cluster`.
    pub fn set_forced(&self, disk: &dyn Disk, is_forced: bool) -> Result<(), RecoverError> {
        set(disk, &self.member_dir().join(FORCED), is_forced)
    }

    /// Whether the data was recovered, and the member has not served at its stored peer URL since.
    pub fn has_pending_recovery(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        exists(disk, &self.member_dir().join(REMOVED_PEERS))
    }

    /// Returns the peer URLs of the members that a recovery has removed, if the member has not served since.
    pub fn removed_peers(&self, disk: &dyn Disk) -> Result<Vec<String>, RecoverError> {
        let text = read(disk, &self.member_dir().join(REMOVED_PEERS))?.unwrap_or_default();
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Durably records a recovery and the members that it has removed, so that the next start can ask them whether they
    /// still have a quorum. A repeated recovery removes no member, and keeps the record of the first recovery.
    pub fn save_removed_peers(
        &self,
        disk: &dyn Disk,
        removed: &[Member],
    ) -> Result<(), RecoverError> {
        let urls: Vec<&str> =
            removed.iter().flat_map(|member| &member.peer_urls).map(String::as_str).collect();
        let path = self.member_dir().join(REMOVED_PEERS);
        if urls.is_empty() {
            return set(disk, &path, true);
        }
        replace(disk, &path, Some(&(urls.join("\n") + "\n"))).map_err(at(&path))
    }
}

/// Deletes the record of [`Recovery::save_removed_peers`] from the directory `member_dir`, if there is one.
pub fn forget_removed_peers(disk: &dyn Disk, member_dir: &Path) -> Result<(), RecoverError> {
    set(disk, &member_dir.join(REMOVED_PEERS), false)
}

/// Returns the content of a file, or `None` if the file does not exist.
fn read(disk: &dyn Disk, path: &Path) -> Result<Option<String>, RecoverError> {
    let bytes = disk.open(path, Open::Read).and_then(|file| read_all(file.as_ref()));
    let bytes = absent_as_none(bytes).map_err(at(path))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Durably creates an empty file or deletes the file, unless that is already done.
fn set(disk: &dyn Disk, path: &Path, is_set: bool) -> Result<(), RecoverError> {
    if is_set == exists(disk, path)? {
        return Ok(());
    }
    replace(disk, path, is_set.then_some("")).map_err(at(path))
}

/// Durably gives a file this content, or deletes the file.
fn replace(disk: &dyn Disk, path: &Path, content: Option<&str>) -> io::Result<()> {
    absent_as_none(disk.remove(path))?;
    if let Some(content) = content {
        let file = disk.open(path, Open::Create)?;
        file.write_at(content.as_bytes(), 0)?;
        file.sync()?;
    }
    disk.sync_dir(crate::restore::parent(path))
}
