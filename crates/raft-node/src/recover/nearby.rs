//! Finds the data directory that was meant by a path that is one level off, or by a setting without
//! effect, and keeps an empty cluster from being created instead.

use std::path::{Path, PathBuf};

use etch_api::pb::raftpb::Entry;
use etch_disk::fs::{Disk, Open};
use etch_disk::wal::{self, RecordKind};
use etch_state::offline;
use prost::Message as _;

use super::{RecoverError, Recovery};
use crate::restore::parent;

/// The address in the peer URL of a server that was started or restored without that setting.
const DEFAULT_ADDRESS: &str = "localhost:2380";

/// The database of a data directory.
const DATABASE: &str = "member/snap/db";

/// The data directories directly above and below `dir`, sorted. Debian's etcd has its data in `/var/lib/etcd/default`,
/// others in `/var/lib/etcd`; and `member` is easily taken for the data directory.
pub fn data_nearby(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    let below = disk.list(dir).unwrap_or_default().into_iter().map(|name| dir.join(name));
    let above = dir.parent().map(|up| if up.as_os_str().is_empty() { Path::new(".") } else { up });
    let mut found: Vec<PathBuf> = below.chain(above.map(Path::to_owned)).collect();
    found.retain(|dir| has_data(disk, dir));
    found.sort();
    found
}

fn has_data(disk: &dyn Disk, dir: &Path) -> bool {
    // Lossy: a neighbour such as `lost+found` may be unreadable, and is then no evidence of data.
    disk.exists(&dir.join(DATABASE)).unwrap_or(false)
}

/// Whether two data directories have the same database file.
fn is_same(disk: &dyn Disk, one: &Path, other: &Path) -> bool {
    let file = disk.open(&one.join(DATABASE), Open::Read);
    file.and_then(|file| file.is_at(&other.join(DATABASE))).unwrap_or(false)
}

impl Recovery {
    /// Default settings for a data directory that contains its WAL.
    pub fn of_data_dir(dir: &Path) -> Self {
        Self::new(dir.join("member/wal"), dir.join("member/snap"))
    }

    /// Returns the other directories with data among [`Recovery::meant_dirs`], and directly above or below them or the
    /// data directory.
    pub fn data_elsewhere(&self, disk: &dyn Disk) -> Vec<PathBuf> {
        let own = parent(self.member_dir());
        let meant = self.meant_dirs.iter().map(|(dir, _)| dir.as_path());
        let named = meant.clone().filter(|dir| has_data(disk, dir)).map(Path::to_owned);
        let nearby = [own].into_iter().chain(meant).flat_map(|dir| data_nearby(disk, dir));
        named.chain(nearby).filter(|dir| !is_same(disk, own, dir)).collect()
    }

    /// Fails if [another directory](Recovery::data_elsewhere) has the [data that was meant](Recovery::check_not_meant).
    /// A directory that is unreadable or locked does not count. Also fails if the contents of `member` are in the data
    /// directory itself.
    pub fn check_no_data_nearby(
        &self,
        disk: &dyn Disk,
        peer_urls: &[String],
    ) -> Result<(), RecoverError> {
        let found = self.data_elsewhere(disk).into_iter();
        let mut free = found.filter(|dir| Self::of_data_dir(dir).lock(disk).is_ok());
        free.try_for_each(|dir| self.check_not_meant(disk, &dir, peer_urls))?;
        let own = parent(self.member_dir());
        // Lossy: an unreadable directory is no evidence of data.
        if !disk.exists(&own.join("snap/db")).unwrap_or(false) {
            return Ok(());
        }
        let dir = own.display();
        Err(RecoverError::Refused(format!(
            "{dir} has the database snap/db, but not in the directory `member`. To use that data, move snap and wal from \
             {dir} to {dir}/member. To create an empty cluster instead, first move that data to another place"
        )))
    }

    /// Fails if `found`, which no server uses, has the data that was meant for this member.
    ///
    /// Any data in one of [`Recovery::meant_dirs`] counts. Nested instances have different peer URLs, so data one level
    /// away must have one of `peer_urls`, with any scheme. If this member has the default URL, data with any other URL
    /// counts. Data with the default URL counts if it was ever used.
    pub fn check_not_meant(
        &self,
        disk: &dyn Disk,
        found: &Path,
        peer_urls: &[String],
    ) -> Result<(), RecoverError> {
        let other = Self::of_data_dir(found);
        let is_own = |url: &str| match url {
            // Debian's etcd starts once when it is installed, and leaves an unused directory.
            DEFAULT_ADDRESS => other.is_used(disk),
            _ => peer_urls.iter().any(|own| [url, DEFAULT_ADDRESS].contains(&address(own))),
        };
        let is_found = |dir: &Path| is_same(disk, dir, found);
        let named = self.meant_dirs.iter().find(|(dir, _)| is_found(dir));
        let (dir, shown) = (parent(self.member_dir()).display(), found.display());
        let why = if let Some((_, reason)) = named {
            format!(
                "no data directory is set, and the default {dir} has no data, but {shown} has data ({reason}). To use \
                 that data, set data-dir to {shown}. To create an empty cluster instead, set data-dir to an empty directory"
            )
        } else if self.data_elsewhere(disk).iter().any(|dir| is_found(dir))
            && other.own_urls(disk).iter().any(|url| is_own(address(url)))
        {
            format!(
                "{dir} has no data, but {shown} probably has the data of this member. Set --data-dir (ETCD_DATA_DIR) to \
                 {shown}. To create an empty cluster instead, first move that data to another place"
            )
        } else {
            return Ok(());
        };
        Err(RecoverError::Refused(why))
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
