//! Opens a data directory, and builds the member's parts from its files. Nothing is changed until the
//! [report](crate::directory) allows the start.

mod alone;
mod copy;
mod create;
mod error;
mod files;
mod finish;
mod force;
mod inspect;
mod markers;
mod nearby;
mod reopen;
mod v2;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::{self, ConfChange, EntryType};
use etch_api::pb::walpb;
use etch_disk::backend::{self, Bolt};
use etch_disk::fs::{Disk, File, Open, absent_as_none, sync_dir_above};
use etch_disk::snap::Snapshotter;
use etch_disk::wal::{self, Torn, Wal, WalError};
use etch_state::configuration::Difference;
use etch_state::members::{Member, cluster_id};
use etch_state::{State, StateConfig, offline};
use prost::Message as _;
use raft::eraftpb::{ConfState, HardState};

pub(crate) use self::alone::RECOVERED;
pub use self::create::SnapshotFile;
pub use self::error::RecoverError;
pub(crate) use self::error::at;
pub(crate) use self::files::exists;
use self::force::ForceCheck;
pub use self::force::Forced;
pub use self::markers::forget_removed_peers;
pub use self::nearby::data_nearby;
use crate::convert::entry_to_raft;
use crate::directory::{Database, Kind, Purpose, Report};
use crate::log::Log;
use crate::memory::{Dropped, MemoryShares};
use crate::restore::addition;

/// The location of the files, and how to create them if there are none.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// `DATA/member/wal`, or `--wal-dir`.
    pub wal_dir: PathBuf,
    /// `DATA/member/snap`.
    pub snap_dir: PathBuf,
    /// Other paths that the operator may have meant as the data directory, each with the reason. See
    /// [`Recovery::check_no_data_nearby`].
    pub meant_dirs: Vec<(PathBuf, String)>,
    /// The member for which a new directory is created.
    pub new_member: Member,
    /// The other initial members of a new cluster.
    pub others: Vec<Member>,
    /// The id of the running cluster that has added this member. The member's log then begins
    /// empty, and the leader fills it.
    pub joins: Option<u64>,
    /// Whether a blank log may be replaced. If not, the member opens it, and waits for a leader.
    pub may_create: bool,
    /// Make this member the only one of a new cluster with the old data (`--force-new-cluster`).
    pub force_new_cluster: bool,
    /// Whether to open etcd's files if they have keys, users or roles of the v2 API, which are then lost.
    pub may_drop_v2_content: bool,
    /// The memory that the process may use.
    pub memory: MemoryShares,
    /// How the WAL is written.
    pub wal: wal::Options,
    /// How the B+tree is written.
    pub backend: backend::Options,
    /// The configuration of the state.
    pub state: StateConfig,
}

/// The ids of the member and the cluster that a data directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The member id.
    pub member: u64,
    /// The cluster id.
    pub cluster: u64,
}

impl Identity {
    /// Decodes the metadata of a WAL.
    pub(crate) fn decode(metadata: &[u8]) -> Result<Self, RecoverError> {
        let ids = Metadata::decode(metadata).map_err(|e| {
            RecoverError::Mismatch(format!("the WAL's metadata cannot be read: {e}"))
        })?;
        Ok(Self { member: ids.node_id(), cluster: ids.cluster_id() })
    }
}

/// The result of recovery.
pub struct Recovered {
    /// The ids of the member and its cluster.
    pub identity: Identity,
    /// The input of [`Node::new`](crate::Node::new).
    pub member: MemberParts,
    /// The WAL, open for writing.
    pub wal: Wal,
    /// The B+tree.
    pub backend: Arc<Bolt>,
    /// True if this start has created the directory.
    pub is_new: bool,
    /// The torn tail of the WAL, if one was truncated.
    pub torn: Option<Torn>,
    /// Whether the files have keys, users or roles of etcd's v2 API, which the next raft snapshot leaves out.
    pub has_v2_content: bool,
    /// Members whose records in the B+tree differed from raft's configuration.
    pub corrected: Vec<(u64, Difference)>,
    /// What `--force-new-cluster` has done.
    pub forced: Option<Forced>,
    /// If this member is the only voter of an existing cluster once its whole log is applied: the ids of all members then.
    pub sole_voter_members: Option<Vec<u64>>,
    /// The ids of the initial members of a new or restored cluster. Empty unless this member is an
    /// initial member and has not seen an election yet.
    pub founders: Vec<u64>,
}

/// The input of [`Node::new`](crate::Node::new).
pub struct MemberParts {
    /// The replicated state, as the B+tree holds it.
    pub state: State,
    /// The log after the newest raft snapshot.
    pub(crate) log: Log,
    /// Raft's configuration at the applied index.
    pub(crate) conf_state: ConfState,
    /// The index of the newest raft snapshot.
    pub snapshot_index: u64,
    /// The commit index that the WAL records.
    pub(crate) durable_commit: u64,
    /// The applied entries of `log` whose data was discarded while loading, to save memory.
    pub(crate) dropped: Dropped,
    /// The memory that the process may use.
    pub(crate) memory: MemoryShares,
    /// This start has created the directory of a learner. The leader may remember acknowledgements from an earlier disk.
    pub(crate) is_new_learner: bool,
    /// Whether the node is a read replica, which follows a source and is not a cluster member.
    pub(crate) is_replica: bool,
}

/// What opening a directory may do.
#[derive(Clone, Copy)]
enum Opening<'a> {
    /// Only open the data that a member has stored.
    Existing(Purpose),
    /// Also create the log, or force a new cluster if the settings ask for one and the check allows it.
    AsConfigured(ForceCheck<'a>),
}

impl Recovery {
    /// Default settings for these directories: a cluster of one, without a quota or a memory limit.
    pub fn new(wal_dir: impl Into<PathBuf>, snap_dir: impl Into<PathBuf>) -> Self {
        Self {
            wal_dir: wal_dir.into(),
            snap_dir: snap_dir.into(),
            meant_dirs: Vec::new(),
            new_member: Member::default(),
            others: Vec::new(),
            joins: None,
            may_create: true,
            force_new_cluster: false,
            may_drop_v2_content: true,
            memory: MemoryShares::UNLIMITED,
            wal: wal::Options::default(),
            backend: backend::Options::default(),
            state: StateConfig::default(),
        }
    }

    /// Opens the directory, or creates it.
    pub fn open(&self, disk: &Arc<dyn Disk>) -> Result<Recovered, RecoverError> {
        self.open_checked(disk, &|_, _, _, _| Ok(true))
    }

    /// Like [`Recovery::open`], but `may_force` can refuse or ignore `force_new_cluster` before the log is changed.
    pub fn open_checked(
        &self,
        disk: &Arc<dyn Disk>,
        may_force: ForceCheck<'_>,
    ) -> Result<Recovered, RecoverError> {
        self.load(disk, Opening::AsConfigured(may_force))
    }

    /// Opens the directory of a member. It never begins or joins a cluster, and never forces a new one.
    pub fn open_existing(&self, disk: &Arc<dyn Disk>) -> Result<Recovered, RecoverError> {
        self.load(disk, Opening::Existing(Purpose::Start))
    }

    fn load(&self, disk: &Arc<dyn Disk>, opening: Opening<'_>) -> Result<Recovered, RecoverError> {
        let (purpose, force) = match opening {
            Opening::Existing(_) if self.is_empty(disk.as_ref()) => {
                let why = format!("{} has no data", self.member_dir().display());
                return Err(RecoverError::Refused(why));
            }
            Opening::Existing(purpose) => (purpose, None),
            Opening::AsConfigured(check) => {
                (Purpose::Start, self.force_new_cluster.then_some(check))
            }
        };
        // Only `force` knows whether the flag is obeyed, so it asks the report again.
        let check = |report: &Report| match force {
            Some(_) if report.allows(Purpose::Recover).is_ok() => Ok(()),
            _ => report.allows(purpose),
        };
        self.remove_half_created(disk.as_ref())?;
        let lock = self.lock(disk.as_ref())?;
        let mut report = self.examine(disk.as_ref())?;
        drop(lock);
        // An operator may have removed the log and the database to reset the member, so marks do not count then.
        let is_new = matches!(opening, Opening::AsConfigured(_))
            && report.database.applied == 0
            && !report.has(Kind::UnfinishedRestore)
            && self.has_no_cluster(disk.as_ref())?;
        if !is_new {
            // The files of a newer release may look damaged to this release.
            let database = report.database.snapshot.as_ref();
            database.map_or(Ok(()), offline::check_version).map_err(at(&report.database.path))?;
            check(&report)?;
            if self.finish(disk, &report)? {
                report = self.examine(disk.as_ref())?;
                check(&report)?;
            }
        }
        self.prepare_snap_dir(disk.as_ref())?;
        if let Some(_held) = self.empty_database(disk.as_ref()).map_err(at(&self.db()))? {
            disk.remove(&self.db()).map_err(at(&self.db()))?;
        }
        let (backend, state) = self.open_state(disk)?;
        let recovered = match is_new {
            true => self.create(disk, backend, state)?,
            false => self.reopen(disk, &report, backend, state, force)?,
        };
        self.remove_leftovers(disk)?;
        Ok(recovered)
    }

    /// Whether the directory has no log, or a blank log that may be replaced. A database that has applied entries or
    /// was restored has a cluster even without a log.
    ///
    /// # Errors
    /// The existing WAL cannot be read.
    pub fn has_no_cluster(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        // Lossy: opening the directory reports a database that cannot be read.
        let has_data = || {
            Database::read(disk, &self.db(), self.backend.checks)
                .is_ok_and(|it| it.applied > 0 || it.is_freshly_restored)
        };
        let has_no_log = !self.has_wal(disk)? || self.may_create && self.blank_log(disk)?.is_some();
        Ok(has_no_log && !has_data())
    }

    /// Returns the ids in the log, if there is a log and it has no entry, term or snapshot.
    ///
    /// A member that joins has such a log until a leader reaches it. An interrupted creation of a cluster also leaves
    /// one, which no leader may ever fill. Only the ids show the difference.
    ///
    /// # Errors
    /// The existing WAL cannot be read.
    pub fn blank_log(&self, disk: &dyn Disk) -> Result<Option<Identity>, RecoverError> {
        // Checking the last hard state first avoids a pass over the whole log.
        if !self.has_wal(disk)? || wal::last_hard_state(disk, &self.wal_dir)?.term() > 0 {
            return Ok(None);
        }
        // After a leader's snapshot the log has a gap, and cannot be read from its beginning.
        let newest = wal::valid_snapshots(disk, &self.wal_dir)?.pop();
        if newest.is_some_and(|snapshot| snapshot.index() > 0) {
            return Ok(None);
        }
        match wal::replay(disk, &self.wal_dir, &walpb::Snapshot::of(0, 0, None), &mut ()) {
            Ok(log) if log.last_index == 0 && log.hard_state.term() == 0 => {
                Identity::decode(&log.metadata).map(Some)
            }
            // If the first segments of the WAL were purged, the WAL is not blank.
            Ok(_) | Err(WalError::NotFound { .. } | WalError::SnapshotNotFound { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The database file, locked, if it is empty. etcd leaves an empty file if it is stopped or
    /// finds no space between creating and writing it. None if another process has the lock, since
    /// that process is about to write.
    fn empty_database(&self, disk: &dyn Disk) -> io::Result<Option<Arc<dyn File>>> {
        match absent_as_none(disk.open(&self.db(), Open::Write))? {
            Some(file) if file.is_empty()? && file.try_lock()? => Ok(Some(file)),
            _ => Ok(None),
        }
    }

    fn db(&self) -> PathBuf {
        self.snap_dir.join("db")
    }

    /// Creates the directory, and removes the temporary files of interrupted writes.
    fn prepare_snap_dir(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let at = |e| RecoverError::Io(self.snap_dir.clone(), e);
        disk.create_dir_all(&self.snap_dir).map_err(at)?;
        for name in disk.list(&self.snap_dir).map_err(at)? {
            let path = self.snap_dir.join(&name);
            // A directory is the operator's, because a member creates none here.
            if name.starts_with("tmp")
                && let Err(error) = disk.remove(&path)
                && error.kind() != std::io::ErrorKind::IsADirectory
                && disk.list(&path).is_err()
            {
                return Err(at(error));
            }
        }
        Ok(())
    }

    fn open_state(&self, disk: &Arc<dyn Disk>) -> Result<(Arc<Bolt>, State), RecoverError> {
        State::open_file(disk, &self.db(), self.backend.clone(), &self.state)
            .map_err(|e| RecoverError::Io(self.db(), e))
    }

    /// Creates the WAL. In a new cluster its first entries add the members, sorted by id.
    fn create(
        &self,
        disk: &Arc<dyn Disk>,
        backend: Arc<Bolt>,
        state: State,
    ) -> Result<Recovered, RecoverError> {
        let mut founders = self.others.clone();
        founders.push(self.new_member.clone());
        founders.sort_by_key(|m| m.id);
        if self.joins.is_some() {
            founders.clear();
        }
        let cluster = self.joins.unwrap_or_else(|| cluster_id(&founders));
        let identity = Identity { member: self.new_member.id, cluster };
        let metadata = Metadata::of(identity.member, identity.cluster).encode_to_vec();
        let first: Vec<raftpb::Entry> =
            founders.iter().zip(1..).map(|(member, index)| addition(member, index)).collect();
        let commit = first.len() as u64;
        let term = u64::from(commit > 0);
        let founded = || raftpb::HardState::of(term, 0, commit);
        let batch = wal::Batch { entries: first.clone(), hard_state: (commit > 0).then(founded) };
        // Any existing WAL is blank at this point, so removing it loses nothing.
        wal::remove(disk.as_ref(), &self.wal_dir)?;
        let mut wal = Wal::create(Arc::clone(disk), &self.wal_dir, &metadata, self.wal)?;
        wal.append(&batch)?;
        wal.sync()?;
        self.sync_new_directories(disk.as_ref())?;
        let hard_state = HardState { term, commit, ..HardState::default() };
        let entries = first.iter().map(entry_to_raft).collect();
        let log = Log::new(0, 0, entries, hard_state, ConfState::default());
        let conf_state = ConfState::default();
        let member = MemberParts {
            state,
            log,
            conf_state,
            snapshot_index: 0,
            durable_commit: commit,
            dropped: Dropped::default(),
            memory: self.memory,
            is_new_learner: self.new_member.is_learner,
            is_replica: false,
        };
        Ok(Recovered {
            identity,
            member,
            wal,
            backend,
            is_new: true,
            torn: None,
            has_v2_content: false,
            corrected: Vec::new(),
            forced: None,
            sole_voter_members: None,
            founders: founders.iter().map(|member| member.id).collect(),
        })
    }

    /// Syncs every directory that may be new, up to the parent of the data directory. Each start does so, since a
    /// killed process may have left their names only in the page cache.
    fn sync_new_directories(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        for dir in self.snap_dir.ancestors().take(4).chain(self.wal_dir.ancestors().skip(1).take(3))
        {
            let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
            sync_dir_above(disk, dir).map_err(|e| RecoverError::Io(dir.into(), e))?;
        }
        Ok(())
    }

    /// Removes the files that the member does not use, each of which can be as large as its database: received
    /// databases, an outdated recovery, and the files of interrupted writes.
    fn remove_leftovers(&self, disk: &Arc<dyn Disk>) -> Result<(), RecoverError> {
        let recovered = self.snap_dir.join(RECOVERED);
        if exists(disk.as_ref(), &recovered)? {
            disk.remove(&recovered).map_err(at(&recovered))?;
        }
        let files = Snapshotter::new(Arc::clone(disk), &self.snap_dir);
        let removed = files.release_dbs(u64::MAX).and_then(|_| files.remove_unfinished());
        removed.map(drop).map_err(|e| RecoverError::Refused(e.to_string()))
    }
}

/// Decodes a configuration change. None for other entries, and for a malformed one, which apply reports.
pub(crate) fn conf_change(entry: &raftpb::Entry) -> Option<ConfChange> {
    (entry.r#type() == EntryType::EntryConfChange)
        .then(|| ConfChange::decode(entry.data()).ok())
        .flatten()
}
