//! Finds the data directory that was meant by a path that is one level off, and keeps an empty
//! cluster from being created beside it.

use std::path::{Path, PathBuf};

use etch_api::pb::raftpb::Entry;
use etch_disk::fs::Disk;
use etch_disk::wal::{self, RecordKind};
use etch_state::offline;
use prost::Message as _;

use super::{RecoverError, Recovery};
use crate::restore::parent;

/// The address in the peer URL of a server that was started or restored without that setting.
const DEFAULT_ADDRESS: &str = "localhost:2380";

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
    /// Nested instances have different peer URLs, so the data must have one of `peer_urls`, with any scheme. If this member
    /// has the default URL, data with any other URL counts. Data with the default URL counts if it was ever used. A directory
    /// that is unreadable or locked does not count.
    pub fn check_no_data_nearby(
        &self,
        disk: &dyn Disk,
        peer_urls: &[String],
    ) -> Result<(), RecoverError> {
        let is_ours = |dir: &PathBuf| {
            let other = Self::new(dir.join("member/wal"), dir.join("member/snap"));
            let is_own = |url: &str| match url {
                // Debian's etcd starts once when it is installed, and leaves an unused directory.
                DEFAULT_ADDRESS => other.is_used(disk),
                _ => peer_urls.iter().any(|own| [url, DEFAULT_ADDRESS].contains(&address(own))),
            };
            other.own_urls(disk).iter().any(|url| is_own(address(url)))
        };
        let dir = parent(self.member_dir());
        let Some(found) = data_nearby(disk, dir).into_iter().find(is_ours) else { return Ok(()) };
        Err(RecoverError::Refused(format!(
            "{dir} has no data, but {found} probably has the data of this member. Set --data-dir (ETCD_DATA_DIR) to {found}. \
             To create an empty cluster instead, first move that data to another place",
            dir = dir.display(),
            found = found.display(),
        )))
    }

    /// Whether the database or the log shows that a client has written keys, leases or users.
    fn is_used(&self, disk: &dyn Disk) -> bool {
        let log_has_write = || {
            let mut found = false;
            // Lossy: a damaged part of the log is no evidence.
            let _ = wal::valid_records(disk, &self.wal_dir, 0, |_, kind, data| {
                found |= kind == RecordKind::Entry
                    && Entry::decode(data).is_ok_and(|entry| offline::is_write(&entry));
            });
            found
        };
        self.inspect_database(disk).is_ok_and(|stored| stored.revision > 1)
            || self.root_hash(disk).is_ok_and(|hash| hash.is_some())
            || log_has_write()
    }

    /// Returns the stored peer URLs of the directory's member. If the WAL is elsewhere, the member's id is unknown, and
    /// each member counts that may have written the database.
    fn own_urls(&self, disk: &dyn Disk) -> Vec<String> {
        let Ok(lock) = self.lock(disk) else { return Vec::new() };
        drop(lock);
        let own = self.inspect(disk).and_then(|mut stored| stored.members.remove(&stored.id));
        if let Some(own) = own {
            return own.peer_urls;
        }
        let rows = self.inspect_database(disk).unwrap_or_default().members;
        let is_alone = rows.len() == 1;
        rows.into_values()
            .filter(|row| is_alone || row.has_run())
            .flat_map(|row| row.peer_urls)
            .collect()
    }
}

/// Returns a URL without its scheme.
fn address(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}
