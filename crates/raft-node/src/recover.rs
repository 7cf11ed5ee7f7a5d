//! Opens a data directory: finds its files, checks that they belong together, and builds the
//! member's parts from them. Until everything was checked, nothing is changed except a torn tail of
//! the WAL.

mod alone;
mod copy;
mod create;
mod directory;
mod error;
mod force;
mod inspect;
mod markers;
mod nearby;
mod v2;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_api::pb::etcdserverpb::Metadata;
use etch_api::pb::raftpb::{self, ConfChange, EntryType};
use etch_api::pb::walpb;
use etch_disk::backend::{self, Bolt};
use etch_disk::fs::{Disk, File, Open, absent_as_none, sync_dir_above};
use etch_disk::snap::{self, Snapshotter};
use etch_disk::wal::{self, Torn, Wal, WalError};
use etch_state::configuration::{Configuration, Difference};
use etch_state::members::{Member, cluster_id};
use etch_state::version::Version;
use etch_state::{State, StateConfig};
use prost::Message as _;
use raft::eraftpb::{ConfState, HardState};

pub use self::create::SnapshotFile;
use self::directory::exists;
pub use self::directory::{DIVERGED, REPLACE};
pub use self::error::RecoverError;
pub use self::force::Forced;
pub use self::markers::forget_removed_peers;
pub use self::nearby::data_nearby;
use crate::comparison::{OUTVOTED, OUTVOTED_TEXT};
use crate::convert::entry_to_raft;
use crate::log::Log;
use crate::memory::{Dropped, Loader, MemoryShares};
use crate::restore::addition;

/// The first cluster version whose members take raft's configuration from the B+tree.
const MEMBERS_FROM_TABLE: Version = Version { major: 3, minor: 7, patch: 0 };

/// The location of the files, and how to create them if there are none.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// `DATA/member/wal`, or `--wal-dir`.
    pub wal_dir: PathBuf,
    /// `DATA/member/snap`.
    pub snap_dir: PathBuf,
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
    fn decode(metadata: &[u8]) -> Result<Self, RecoverError> {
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

impl Recovered {
    fn unless_removed(self) -> Result<Self, RecoverError> {
        let is_removed = self.member.state.members().is_removed(self.identity.member);
        if is_removed { Err(RecoverError::Removed) } else { Ok(self) }
    }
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

/// Decides whether a member may be forced into a new cluster. It gets the member, and those that would be removed.
type ForceCheck<'a> = &'a dyn Fn(Identity, &Member, &[Member]) -> anyhow::Result<()>;

impl Recovery {
    /// Default settings for these directories: a cluster of one, without a quota or a memory limit.
    pub fn new(wal_dir: impl Into<PathBuf>, snap_dir: impl Into<PathBuf>) -> Self {
        Self {
            wal_dir: wal_dir.into(),
            snap_dir: snap_dir.into(),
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
        self.open_checked(disk, &|_, _, _| Ok(()))
    }

    /// Like [`Recovery::open`], but `may_force` can refuse `force_new_cluster` before the log is changed.
    pub fn open_checked(
        &self,
        disk: &Arc<dyn Disk>,
        may_force: ForceCheck<'_>,
    ) -> Result<Recovered, RecoverError> {
        self.open_or(disk, may_force, |backend, state| self.create(disk, backend, state))
            .and_then(Recovered::unless_removed)
    }

    /// Opens the directory of a member. It never begins or joins a cluster, and never forces a new one.
    pub fn open_existing(&self, disk: &Arc<dyn Disk>) -> Result<Recovered, RecoverError> {
        self.open_stored(disk).and_then(Recovered::unless_removed)
    }

    /// Like [`Recovery::open_existing`], also for a member that was removed.
    fn open_stored(&self, disk: &Arc<dyn Disk>) -> Result<Recovered, RecoverError> {
        if self.is_empty(disk.as_ref()) {
            let why = format!("{} has no data", self.member_dir().display());
            return Err(RecoverError::Refused(why));
        }
        let unforced = Self { force_new_cluster: false, ..self.clone() };
        unforced.open_or(disk, &|_, _, _| Ok(()), |_, state| Err(self.no_wal(&state)))
    }

    /// Opens the directory, or calls `without_log` with the database if the WAL is missing or blank.
    fn open_or(
        &self,
        disk: &Arc<dyn Disk>,
        may_force: ForceCheck<'_>,
        without_log: impl FnOnce(Arc<Bolt>, State) -> Result<Recovered, RecoverError>,
    ) -> Result<Recovered, RecoverError> {
        self.remove_half_created(disk.as_ref())?;
        let has_wal = self.has_wal(disk.as_ref())?;
        if has_wal {
            self.finish_alone(disk)?;
        }
        let has_database = exists(disk.as_ref(), &self.db())?;
        // A restore with `--wal-dir` puts the WAL in place before the database.
        if !has_wal || !has_database {
            self.check_no_restore(disk.as_ref())?;
        }
        let empty = self.empty_database(disk.as_ref()).map_err(error::at(&self.db()))?;
        if has_wal && (empty.is_some() || !has_database) {
            self.check_database_may_be_gone(disk.as_ref())?;
        }
        self.prepare_snap_dir(disk.as_ref())?;
        if let Some(_held) = empty {
            disk.remove(&self.db()).map_err(|e| RecoverError::Io(self.db(), e))?;
        }
        let (backend, state) = self.open_state(disk)?;
        let recovered = if has_wal && !(state.index() == 0 && self.has_no_cluster(disk.as_ref())?) {
            self.reopen(disk, backend, state, may_force)
        } else {
            without_log(backend, state)
        }?;
        self.remove_received(disk)?;
        let unfinished = Snapshotter::new(Arc::clone(disk), &self.snap_dir).remove_unfinished();
        unfinished.map_err(|e| RecoverError::Refused(e.to_string()))?;
        Ok(recovered)
    }

    /// Whether the directory has no log, or a blank log that may be replaced.
    ///
    /// # Errors
    /// The existing WAL cannot be read.
    pub fn has_no_cluster(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        Ok(!self.has_wal(disk)? || self.may_create && self.blank_log(disk)?.is_some())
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

    /// Refuses to start beside an unfinished restore. The member would start empty, and its files would block the next
    /// attempt.
    fn check_no_restore(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let half = self.member_dir().with_file_name(snap::RESTORING);
        if !exists(disk, &half)? {
            return Ok(());
        }
        Err(RecoverError::Refused(format!(
            "{} was left by a restore that was interrupted or is still running: repeat the restore, or remove that directory to start without data",
            half.display()
        )))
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

    /// Fails unless the missing database file can be rebuilt from the WAL. That is possible only if
    /// the WAL has no raft snapshot, and so begins at the first entry.
    fn check_database_may_be_gone(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let newest = wal::valid_snapshots(disk, &self.wal_dir)?.pop();
        match newest.map_or(0, |s| s.index()) {
            0 => Ok(()),
            index => Err(RecoverError::Mismatch(format!(
                "failed to find database snapshot file (snap: snapshot file doesn't exist): {} is gone, \
                 and the WAL in {} goes back to index {index} only",
                self.db().display(),
                self.wal_dir.display()
            ))),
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

    fn no_wal(&self, state: &State) -> RecoverError {
        RecoverError::Mismatch(format!(
            "{} holds entries up to {}, but there is no WAL in {}",
            self.db().display(),
            state.index(),
            self.wal_dir.display()
        ))
    }

    /// Creates the WAL. In a new cluster its first entries add the members, sorted by id.
    fn create(
        &self,
        disk: &Arc<dyn Disk>,
        backend: Arc<Bolt>,
        state: State,
    ) -> Result<Recovered, RecoverError> {
        if state.index() > 0 {
            return Err(self.no_wal(&state));
        }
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

    /// Completes the installation of a leader's database, if a crash came between its record in the WAL and the rename.
    fn finish_install(
        &self,
        disk: &Arc<dyn Disk>,
        backend: Arc<Bolt>,
        state: State,
        snapshot_index: u64,
    ) -> Result<(Arc<Bolt>, State), RecoverError> {
        if state.index() >= snapshot_index {
            return Ok((backend, state));
        }
        drop((backend, state));
        let at = |e| RecoverError::Io(self.db(), e);
        snap::adopt_database(disk.as_ref(), &self.snap_dir, snapshot_index).map_err(at)?;
        self.open_state(disk)
    }

    /// Removes received databases that were never installed. Each is as large as the member's own, and the leader sends
    /// another if needed.
    fn remove_received(&self, disk: &Arc<dyn Disk>) -> Result<(), RecoverError> {
        let removed = Snapshotter::new(Arc::clone(disk), &self.snap_dir).release_dbs(u64::MAX);
        removed.map(drop).map_err(|e| RecoverError::Refused(e.to_string()))
    }

    /// The snapshot from which the WAL is replayed: the newest one that was not abandoned.
    ///
    /// The WAL may have the record of a leader's snapshot that was never installed, because a crash
    /// lost the rest of that write. The member then continues with its old database, and its log
    /// may pass that index before the database does. No other snapshot is skipped: a database that
    /// is older than such a snapshot was replaced externally, and the entries before a leader's
    /// snapshot may never have been committed.
    fn log_start(&self, disk: &Arc<dyn Disk>, reached: u64) -> Result<walpb::Snapshot, WalError> {
        let snapshots = Snapshotter::new(Arc::clone(disk), &self.snap_dir);
        let was_sent = |index| {
            snap::was_sent(disk.as_ref(), &self.snap_dir, index)
                .map_err(|error| WalError::Io { path: snapshots.db_path(index), error })
        };
        let newest = snapshots.newest_record(&self.wal_dir, |snapshot| {
            Ok(snapshot.index() <= reached
                || was_sent(snapshot.index())?
                || !wal::is_abandoned(disk.as_ref(), &self.wal_dir, snapshot)?)
        })?;
        Ok(newest.unwrap_or_else(|| walpb::Snapshot::of(0, 0, None)))
    }

    /// Opens an existing directory.
    fn reopen(
        &self,
        disk: &Arc<dyn Disk>,
        backend: Arc<Bolt>,
        state: State,
        may_force: ForceCheck<'_>,
    ) -> Result<Recovered, RecoverError> {
        let at = self.log_start(disk, state.index())?;
        let snapshot_index = at.index();
        self.check_log_knows_restore(disk.as_ref(), snapshot_index, state.index())?;
        let snapshot_term = at.term();
        // Opening syncs the WAL, so it comes before the rename: the member cannot start on the leader's database
        // without a durable record of its snapshot.
        let mut loader = Loader::new(state.index(), self.memory);
        let (mut wal, mut found) =
            Wal::open_with(Arc::clone(disk), &self.wal_dir, &at, self.wal, &mut loader)?;
        found.entries = loader.entries;
        let (backend, mut state) = self.finish_install(disk, backend, state, snapshot_index)?;
        if state.index() < snapshot_index {
            return Err(RecoverError::Mismatch(format!(
                "database file ({} index {}) does not match with snapshot (index {snapshot_index}): \
                 failed to find database snapshot file (snap: snapshot file doesn't exist)",
                self.db().display(),
                state.index(),
            )));
        }
        self.sync_new_directories(disk.as_ref())?;
        let identity = Identity::decode(&found.metadata)?;
        let configuration = self.configuration(disk, &at, &found, &state)?;
        // Up to 3.6 etcd took the membership from the log, and some releases left a different table in the B+tree. From
        // 3.7 on the table is authoritative, in etcd and here.
        let is_old = state.members().version() < Some(MEMBERS_FROM_TABLE);
        let in_log = configuration.as_ref().filter(|_| is_old);
        let corrected = in_log.map(|in_log| state.correct_members(in_log));
        let has_v2_content = self.check_v2_content(disk, &backend, &at, &found.entries)?;
        let mut entries = found.entries;
        let mut hard_state = found.hard_state;
        let last = entries.last().map_or(snapshot_index, raftpb::Entry::index);
        if last < state.index() {
            return Err(RecoverError::Mismatch(format!(
                "{} holds entries up to {}, but the WAL in {} ends at {last}: files of two members, or a \
                 WAL that has lost its end",
                self.db().display(),
                state.index(),
                self.wal_dir.display()
            )));
        }
        if state.term() == 0 {
            // etcd 3.4 does not store the term. A raft snapshot with a wrong term would truncate the log at its index.
            let applied = entries.iter().find(|entry| entry.index() == state.index());
            state.set_term(applied.map_or(snapshot_term, raftpb::Entry::term));
        }
        let durable_commit = hard_state.commit();
        // The B+tree has only committed entries, so its index is committed too.
        let mut commit = durable_commit.max(state.index()).max(snapshot_index);
        let mut forced = None;
        if self.force_new_cluster {
            if exists(disk.as_ref(), &self.member_dir().join(OUTVOTED))? {
                return Err(RecoverError::Refused(OUTVOTED_TEXT.into()));
            }
            let uncommitted = last.saturating_sub(commit);
            let known = (commit, hard_state.term());
            let (from, removed) = self.force_alone(&state, identity.member, known, &mut entries)?;
            let us = force::record(identity.member, &state, &entries);
            may_force(identity, &us, &removed).map_err(|e| RecoverError::Refused(e.to_string()))?;
            commit = entries.last().map_or(commit, raftpb::Entry::index);
            forced = Some(Forced { wal_commit: durable_commit, commit, uncommitted, removed });
            let term = entries.last().map_or(0, raftpb::Entry::term).max(hard_state.term());
            hard_state = raftpb::HardState::of(term, hard_state.vote(), commit);
            let changed = entries.iter().filter(|entry| entry.index() >= from).cloned().collect();
            wal.append(&wal::Batch { entries: changed, hard_state: Some(hard_state) })?;
            wal.sync()?;
        } else {
            self.check_membership(&state, identity.member, configuration.as_ref())?;
        }
        let (voters, learners) = state.members().voters_and_learners();
        let mut founders = Vec::new();
        // A log begins in term 1, and its first leader has term 2.
        if hard_state.term().max(snapshot_term) == 1 && forced.is_none() {
            founders.extend(&voters);
            founders.extend(entries.iter().filter_map(conf_change).map(|change| change.node_id()));
            founders.sort_unstable();
            founders.dedup();
        }
        let sole_voter_members = sole_voter_members(identity.member, &state, &entries);
        let conf_state = ConfState { voters, learners, ..ConfState::default() };
        let hard_state = HardState {
            term: hard_state.term().max(snapshot_term),
            vote: hard_state.vote(),
            commit,
            ..HardState::default()
        };
        let entries = entries.iter().map(entry_to_raft).collect();
        let log = Log::new(snapshot_index, snapshot_term, entries, hard_state, conf_state.clone());
        Ok(Recovered {
            identity,
            member: MemberParts {
                state,
                log,
                conf_state,
                snapshot_index,
                durable_commit,
                dropped: loader.dropped,
                memory: self.memory,
                is_new_learner: false,
                is_replica: false,
            },
            wal,
            backend,
            is_new: false,
            torn: found.torn,
            has_v2_content,
            corrected: corrected.unwrap_or_default(),
            forced,
            sole_voter_members,
            founders,
        })
    }

    /// Raft's configuration at the applied index according to the log; none if the log does not record it.
    fn configuration(
        &self,
        disk: &Arc<dyn Disk>,
        at: &walpb::Snapshot,
        found: &wal::Recovered,
        state: &State,
    ) -> Result<Option<Configuration>, RecoverError> {
        let noted = match (at.index(), &found.conf_state) {
            (0, _) => Some(raftpb::ConfState::default()),
            (_, Some(noted)) => Some(noted.clone()),
            // etcd 3.4 stores raft's configuration only in the `.snap` file, and not in the WAL.
            (_, None) => {
                let files = Snapshotter::new(Arc::clone(disk), &self.snap_dir);
                let file = files.find(std::slice::from_ref(at));
                let file = file.map_err(|e| RecoverError::Refused(e.to_string()))?;
                file.snapshot.and_then(|snapshot| snapshot.metadata?.conf_state)
            }
        };
        let Some(noted) = noted.filter(|noted| at.index() == 0 || !noted.voters.is_empty()) else {
            return Ok(None);
        };
        let mut configuration = Configuration::new(&noted);
        let applied = found.entries.iter().filter(|e| e.index() <= state.index());
        applied.filter_map(conf_change).for_each(|change| configuration.change(&change));
        Ok(Some(configuration))
    }

    /// Checks that this member is in the table of members, unless that is empty or has removed it. A member that joins
    /// replays the log from its first entry, and may have stopped before its own addition.
    fn check_membership(
        &self,
        state: &State,
        us: u64,
        in_log: Option<&Configuration>,
    ) -> Result<(), RecoverError> {
        let members = state.members();
        if members.is_removed(us) {
            return Ok(());
        }
        let is_to_come = in_log.is_some_and(|in_log| !in_log.has_had(us));
        if !members.is_empty() && members.get(us).is_none() && !is_to_come {
            return Err(RecoverError::Mismatch(format!(
                "{} does not know member {us:x}, whose WAL is in {}: files of two members",
                self.db().display(),
                self.wal_dir.display()
            )));
        }
        Ok(())
    }
}

/// Returns the ids of the members after all `entries` are applied to `state`, if `us` is then the only voter.
fn sole_voter_members(us: u64, state: &State, entries: &[raftpb::Entry]) -> Option<Vec<u64>> {
    let (voters, learners) = state.members().voters_and_learners();
    let mut members = Configuration::new(&raftpb::ConfState::simple(voters, learners));
    let unapplied = entries.iter().filter(|entry| entry.index() > state.index());
    unapplied.filter_map(conf_change).for_each(|change| members.change(&change));
    members.iter().filter(|id| members.votes(*id)).eq([us]).then(|| members.iter().collect())
}

/// Decodes a configuration change. None for other entries, and for a malformed one, which apply reports.
fn conf_change(entry: &raftpb::Entry) -> Option<ConfChange> {
    (entry.r#type() == EntryType::EntryConfChange)
        .then(|| ConfChange::decode(entry.data()).ok())
        .flatten()
}
