//! Builds the directory of a member of a new cluster around an existing database. `etchutl snapshot
//! restore` and [`Recovery::create_cluster`](crate::Recovery::create_cluster) both use it.
//!
//! Everything is built in a work directory, which is renamed to `member` when it is complete.

pub mod digest;

use std::io;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::{
    ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState, Snapshot,
};
use etch_disk::backend::{self, Batch};
use etch_disk::fs::{Disk, sync_dir_above};
use etch_disk::snap::{DATABASE, MemberRecord, Snapshotter, encode_v2};
use etch_disk::wal::{self, Wal};
use etch_state::members::{Member, cluster_id};
use etch_state::offline;
use prost::Message as _;

/// The term in which a new cluster's log begins.
pub(crate) const TERM: u64 = 1;

/// A member's directory that is being built.
pub struct NewDirectory<'a> {
    /// The work directory, beside the future `member`.
    pub work: &'a Path,
    /// The members of the new cluster.
    pub members: &'a [Member],
    /// The id of the member that owns the directory.
    pub us: u64,
}

impl NewDirectory<'_> {
    /// The directory of the database and the snapshot files.
    pub fn snap_dir(&self) -> PathBuf {
        self.work.join("snap")
    }

    /// The path at which the caller puts the database.
    pub fn database(&self) -> PathBuf {
        self.snap_dir().join(DATABASE)
    }

    /// The changes that replace the database's members and log position with those of the new cluster.
    pub fn rewrite(&self, database: &backend::Snapshot) -> io::Result<Batch> {
        offline::new_cluster(database, self.members, self.members.len() as u64, TERM)
    }

    /// Where to write a WAL that must end up in `wal_dir`: in the work directory, unless `wal_dir`
    /// is outside of `member`.
    pub fn log_dir(&self, wal_dir: &Path) -> io::Result<PathBuf> {
        let member = path::absolute(self.member_dir())?;
        Ok(match path::absolute(wal_dir)?.strip_prefix(&member) {
            Ok(inside) => self.work.join(inside),
            Err(_) => wal_dir.to_owned(),
        })
    }

    /// Writes the log of the new cluster: the addition of each member, all committed, and a raft snapshot after them.
    /// So a member that joins later gets the database, whose content the log lacks.
    pub fn write_log(
        &self,
        disk: &Arc<dyn Disk>,
        dir: &Path,
        options: wal::Options,
    ) -> io::Result<()> {
        let mut members: Vec<&Member> = self.members.iter().collect();
        members.sort_by_key(|m| m.id);
        let voters: Vec<u64> = members.iter().map(|m| m.id).collect();
        let entries: Vec<Entry> =
            members.iter().zip(1..).map(|(m, index)| addition(m, index)).collect();
        let commit = entries.len() as u64;
        let conf_state = ConfState { voters: voters.clone(), ..ConfState::default() };

        let records: Vec<MemberRecord> = members.iter().map(|m| MemberRecord::from(*m)).collect();
        let data = encode_v2(&records, &[], None);
        Snapshotter::new(Arc::clone(disk), &self.snap_dir())
            .save(&Snapshot::of(commit, TERM, conf_state.clone(), data))
            .map_err(io::Error::other)?;

        let metadata = Metadata::of(self.us, cluster_id(self.members)).encode_to_vec();
        disk.create_dir_all(parent(dir))?;
        let write = || {
            let mut wal = Wal::create(Arc::clone(disk), dir, &metadata, options)?;
            let hard_state = Some(HardState::of(TERM, voters[0], commit));
            wal.append(&wal::Batch { entries, hard_state })?;
            wal.save_snapshot(commit, TERM, &conf_state)?;
            wal.close()
        };
        write().map_err(io::Error::other)?;
        sync_parents(disk.as_ref(), dir)
    }

    /// Renames the work directory to `member`, durably. After an error it has its old name, if the disk allows that.
    pub fn publish(&self, disk: &dyn Disk) -> io::Result<()> {
        let member = self.member_dir();
        disk.sync_dir(self.work)?;
        disk.rename(self.work, &member)?;
        sync_parents(disk, &member).inspect_err(|_| drop(disk.rename(&member, self.work)))
    }

    fn member_dir(&self) -> PathBuf {
        self.work.with_file_name("member")
    }
}

/// The entry that adds one of a cluster's first members.
pub(crate) fn addition(member: &Member, index: u64) -> Entry {
    let change = ConfChange::of(0, ConfChangeType::ConfChangeAddNode, member.id, member.to_json());
    Entry::typed(EntryType::EntryConfChange, TERM, index, Bytes::from(change.encode_to_vec()))
}

/// Syncs the directory entries of `path` and of its parent, which may be new too.
pub(crate) fn sync_parents(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    sync_dir_above(disk, parent(path))?;
    sync_dir_above(disk, parent(parent(path)))
}

/// The directory that contains `path`.
pub(crate) fn parent(path: &Path) -> &Path {
    let above = path.parent().unwrap_or(path);
    if above.as_os_str().is_empty() { Path::new(".") } else { above }
}
