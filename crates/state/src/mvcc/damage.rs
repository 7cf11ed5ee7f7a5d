//! The store's knowledge of damaged versions.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use etch_api::{Code, Status};
use etch_disk::backend::Damage;
use parking_lot::RwLock;

use super::Revision;
use super::index::Version;
use super::store::Store;
use super::tree::{Tree, corrupt};

/// The prefix of the error message for a request that has read damaged data.
pub const DAMAGED: &str = "the data of this member is damaged";

/// The status for a failed read. After damage a client may retry it with another member.
pub fn read_status(error: &io::Error) -> Status {
    match Damage::of(error) {
        Some(damage) => Status {
            is_damage: true,
            ..Status::new(Code::Unavailable, format!("{DAMAGED}: {damage}"))
        },
        None => Status::new(Code::Unknown, error.to_string()),
    }
}

/// The versions that were damaged when the index was built, with their keys. Their leases are unknown. Their create
/// revisions and version numbers are also unknown, unless they follow from another version of the key.
#[derive(Debug, Default)]
pub(crate) struct Unknown {
    has_any: AtomicBool,
    rows: RwLock<BTreeMap<Revision, Bytes>>,
}

impl Unknown {
    pub(super) fn replace(&self, rows: BTreeMap<Revision, Bytes>) {
        self.has_any.store(!rows.is_empty(), Ordering::Release);
        *self.rows.write() = rows;
    }

    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    /// Fails if the version at this revision was damaged when the index was built.
    pub fn check(&self, revision: Revision) -> io::Result<()> {
        if self.has_any() && self.rows.read().contains_key(&revision) {
            return Err(corrupt(revision, "is damaged"));
        }
        Ok(())
    }

    /// Fails if the index lacks the create revision and the version number, because the row is
    /// damaged.
    pub fn check_numbers(&self, version: &Version) -> io::Result<()> {
        if version.version > 0 { Ok(()) } else { self.check(version.modified) }
    }

    /// Fails if the newest version of any key is damaged, because that key might belong to any
    /// lease. `newest` looks up a key's newest version.
    pub fn check_leases(&self, newest: impl Fn(&[u8]) -> Option<Version>) -> io::Result<()> {
        let keys: Vec<Bytes> = self.rows.read().values().cloned().collect();
        keys.iter().filter_map(|key| newest(key)).try_for_each(|live| self.check(live.modified))
    }
}

impl Store {
    /// Records damage that a read has met. The caller must know that no compaction has removed what it was looking for.
    #[cold]
    pub(crate) fn report(&self, error: &io::Error) {
        if Damage::of(error).is_some() {
            Tree::new(self.backend().snapshot()).report(error);
        }
    }
}

#[cfg(test)]
mod tests;
