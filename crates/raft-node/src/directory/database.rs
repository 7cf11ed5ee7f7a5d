//! The facts that are read from a database, without loading its keys.

use std::io;
use std::path::{Path, PathBuf};

use etch_disk::backend::{self, Checks, Snapshot, Stamp};
use etch_disk::fs::{Disk, Open, absent_as_none};
use etch_state::members::{Member, Members, StoredMember};
use etch_state::offline;
use etch_state::raise::LastRaise;

use crate::restore;

/// A database, opened for reading.
#[derive(Default)]
pub struct Database {
    /// The path of the file.
    pub path: PathBuf,
    /// The content, or `None` if the file is missing or empty.
    pub snapshot: Option<Snapshot>,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The term of the last applied entry. etcd 3.4 stores none, and leaves an earlier value unchanged.
    pub(super) term: u64,
    pub(super) stamp: Option<Stamp>,
    /// The table of members. It is empty if it cannot be read.
    pub(crate) members: Members,
    /// The voters in the database's copy of raft's configuration.
    pub(super) noted_voters: Vec<u64>,
    /// Whether a member in the table has published its client URLs. A restore by `etcdutl` or `etchutl` writes none.
    pub(super) has_run: bool,
    /// Whether a restore has written the database, and no member has used it since.
    pub(crate) is_freshly_restored: bool,
}

impl Database {
    pub(crate) fn read(disk: &dyn Disk, path: &Path, checks: Checks) -> io::Result<Self> {
        let file = absent_as_none(disk.open(path, Open::Read))?;
        if file.map_or(Ok(true), |file| file.is_empty())? {
            return Ok(Self { path: path.into(), ..Self::default() });
        }
        let snapshot = backend::open_read_only_with(disk, path, checks)?;
        let (term, stamp) = (offline::term(&snapshot)?, snapshot.stamp());
        // Lossy: a damaged table is no evidence against the log. The caller finds the damage when it loads the state.
        let members = Members::load(&snapshot).unwrap_or_default();
        let has_run = members.iter().any(Member::has_run);
        // Keys and the cluster version come from a leader, and the first leader has term 2.
        let has_data = || {
            members.version().is_some()
                || offline::latest_revision(&snapshot).is_ok_and(|revision| revision > 0)
        };
        Ok(Self {
            path: path.into(),
            applied: offline::consistent_index(&snapshot)?,
            is_freshly_restored: term == restore::TERM && stamp.is_none() && !has_run && has_data(),
            has_run,
            noted_voters: offline::noted_voters(&snapshot),
            snapshot: Some(snapshot),
            term,
            stamp,
            members,
        })
    }

    /// Whether the cluster version is at least 3.`minor`.
    pub(super) fn has_version(&self, minor: u32) -> bool {
        self.members.version().is_some_and(|version| (version.major, version.minor) >= (3, minor))
    }

    /// Whether the table of members is authoritative. Up to 3.6, etcd took the members from the log, and some releases
    /// left a different table.
    pub(crate) fn has_exact_members(&self) -> bool {
        self.has_version(7)
    }

    /// Returns the members and the position that the database records.
    pub(crate) fn stored_member(&self) -> io::Result<StoredMember> {
        let Some(snapshot) = &self.snapshot else { return Ok(StoredMember::default()) };
        let table = Members::load(snapshot)?;
        // Some older releases of etcd did not write promotions to the table.
        let knows_roles = table.version().is_none() || self.has_exact_members();
        let row =
            |row: &Member| Member { is_learner: row.is_learner && knows_roles, ..row.clone() };
        let revision = offline::revision(snapshot)?;
        Ok(StoredMember {
            last: (self.term, self.applied),
            applied: self.applied,
            revision,
            last_raise: LastRaise::read(snapshot, revision)?,
            members: table.iter().map(|member| (member.id, row(member))).collect(),
            removed: table.removed().collect(),
            ..StoredMember::default()
        })
    }
}
