//! Finds the data directory that was meant by a path that is one level off, and keeps an empty
//! cluster from being created beside it.

use std::path::{Path, PathBuf};

use etch_disk::fs::Disk;

use super::{RecoverError, Recovery};
use crate::restore::parent;

/// The data directories directly above and below `dir`, sorted. Debian's etcd has its data in `/var/lib/etcd/default`,
/// others in `/var/lib/etcd`; and `member` is easily taken for the data directory.
pub fn data_nearby(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    let below = disk.list(dir).unwrap_or_default().into_iter().map(|name| dir.join(name));
    let above = dir.parent().map(|up| if up.as_os_str().is_empty() { Path::new(".") } else { up });
    // Lossy: a neighbour such as `lost+found` may be unreadable, and is then no evidence of data.
    let has_data = |dir: &PathBuf| disk.exists(&dir.join("member/snap/db")).unwrap_or(false);
    let mut found: Vec<PathBuf> = below.chain(above.map(Path::to_owned)).filter(has_data).collect();
    found.sort();
    found
}

impl Recovery {
    /// Fails if a directory directly above or below the data directory has the data of this member.
    ///
    /// Nested instances have different peer URLs, so the data must have one of `peer_urls`, with any scheme. If the
    /// settings give no peer URL, any data counts. A directory that is unreadable or in use does not count.
    pub fn check_no_data_nearby(
        &self,
        disk: &dyn Disk,
        peer_urls: Option<&[String]>,
    ) -> Result<(), RecoverError> {
        let is_ours = |dir: &PathBuf| {
            let other = Self::new(dir.join("member/wal"), dir.join("member/snap"));
            let Some(stored) = other.inspect(disk) else { return false };
            let Some(ours) = peer_urls else { return true };
            let mut theirs = stored.members.get(&stored.id).into_iter().flat_map(|m| &m.peer_urls);
            theirs.any(|url| ours.iter().any(|own| address(own) == address(url)))
        };
        let dir = parent(self.member_dir());
        let Some(found) = data_nearby(disk, dir).into_iter().find(is_ours) else { return Ok(()) };
        Err(RecoverError::Refused(format!(
            "{dir} has no data, but {found} has the data of this member. Set --data-dir (ETCD_DATA_DIR) to {found}. \
             To create an empty cluster instead, first move that data to another place",
            dir = dir.display(),
            found = found.display(),
        )))
    }
}

/// Returns a URL without its scheme.
fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}
