//! Reads the IDs, the members and root's password from a data directory, without loading keys or changing files.

use std::io;

use etch_disk::backend;
use etch_disk::fs::Disk;
use etch_state::members::StoredMember;
use etch_state::offline;

use super::{Identity, Recovery};
use crate::directory::Database;

impl Recovery {
    /// Returns [`Report::stored_member`](crate::directory::Report::stored_member), or only the IDs if the database cannot
    /// be read. Returns `None` if the IDs cannot be read or another process uses the directory.
    pub fn inspect(&self, disk: &dyn Disk) -> Option<StoredMember> {
        drop(self.lock(disk).ok()?);
        self.examine(disk).ok().and_then(|report| report.stored_member()).or_else(|| {
            let Identity { member: id, cluster } = self.identity(disk)?;
            Some(StoredMember { id, cluster, ..StoredMember::default() })
        })
    }

    /// The hash of root's password in the database, if authentication is on there.
    pub fn root_hash(&self, disk: &dyn Disk) -> io::Result<Option<Vec<u8>>> {
        offline::root_hash(&backend::open_read_only(disk, &self.db())?)
    }

    pub(super) fn inspect_database(&self, disk: &dyn Disk) -> io::Result<StoredMember> {
        Database::read(disk, &self.db(), self.backend.checks)?.stored_member()
    }
}
