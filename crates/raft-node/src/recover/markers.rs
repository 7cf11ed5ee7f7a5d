//! The marks through which a recovery or a tool affects the next start.

use std::path::Path;

use etch_disk::fs::Disk;
use etch_state::members::Member;

use super::error::at;
use super::{RecoverError, Recovery};
use crate::directory::Mark;

impl Recovery {
    /// Whether a member of etch has run on this directory. Only etch writes checksums into the database.
    pub fn has_run_etch(&self, disk: &dyn Disk, has_checksums: bool) -> Result<bool, RecoverError> {
        Ok(has_checksums && !self.has_mark(disk, Mark::NeverStarted)?)
    }

    /// Returns the peer URLs of the members that a recovery has removed, if the member has not served since.
    pub fn removed_peers(&self, disk: &dyn Disk) -> Result<Vec<String>, RecoverError> {
        let dir = self.member_dir();
        let text = Mark::RemovedPeers.read(disk, dir).map_err(at(&Mark::RemovedPeers.path(dir)))?;
        Ok(text.unwrap_or_default().lines().map(str::to_owned).collect())
    }

    /// Durably records the members that a recovery has removed, so that the next start can ask them whether they
    /// still have a quorum. A repeated recovery removes no member, and keeps the record of the first recovery.
    pub fn save_removed_peers(
        &self,
        disk: &dyn Disk,
        removed: &[Member],
    ) -> Result<(), RecoverError> {
        let urls = removed.iter().flat_map(|member| &member.peer_urls);
        let text: String = urls.map(|url| format!("{url}\n")).collect();
        if text.is_empty() {
            return Ok(());
        }
        let dir = self.member_dir();
        Mark::RemovedPeers.write(disk, dir, &text).map_err(at(&Mark::RemovedPeers.path(dir)))
    }

    /// Records durably that this member's data must not be served again, for damage that opening it does not find.
    pub fn mark_damaged(&self, disk: &dyn Disk, why: &str) -> Result<(), RecoverError> {
        let dir = self.member_dir();
        Mark::Replace.set_because(disk, dir, why).map_err(at(&Mark::Replace.path(dir)))
    }
}

/// Deletes the record of [`Recovery::save_removed_peers`] from the directory `member_dir`, if there is one.
pub fn forget_removed_peers(disk: &dyn Disk, member_dir: &Path) -> Result<(), RecoverError> {
    Mark::RemovedPeers
        .set(disk, member_dir, false)
        .map_err(at(&Mark::RemovedPeers.path(member_dir)))
}
