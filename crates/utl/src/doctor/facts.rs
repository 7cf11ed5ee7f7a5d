//! The facts that `doctor` reads from a member's database and WAL before it runs its checks.

use std::io;
use std::path::{Path, PathBuf};

use etch_cli::Failure;
use etch_disk::backend::Snapshot;
use etch_disk::fs::RealDisk;
use etch_raft_node::directory::Report;
use etch_raft_node::{RecoverError, Recovery};
use etch_state::alarm::Alarms;
use etch_state::configuration::{Configuration, Difference};
use etch_state::members::Members;
use etch_state::version::Version;
use etch_state::{auth, offline};

use super::log::{LogSummary, Start};
use crate::{failed, files};

/// The last minor version of etcd that takes the raft configuration from the log. Up to this
/// version, the member table in the database may be wrong.
const LOG_COUNTS: u32 = 6;

/// The files that `doctor` examines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A member's directories.
    Member { snap: PathBuf, wal: PathBuf },
    /// A snapshot of `etcdctl snapshot save`.
    Snapshot(PathBuf),
}

impl Input {
    /// Returns the path of the database file.
    pub fn database(&self) -> PathBuf {
        match self {
            Self::Member { snap, .. } => snap.join("db"),
            Self::Snapshot(path) => path.clone(),
        }
    }

    /// Examines a member's directories. Returns `None` for a snapshot file, and for a database that cannot be opened.
    pub fn report(&self) -> Result<Option<Report>, Failure> {
        let Self::Member { snap, wal } = self else { return Ok(None) };
        match Recovery::new(wal, snap).examine(&RealDisk::new()) {
            Err(RecoverError::Io(path, _)) if path == self.database() => Ok(None),
            report => report.map(Some).map_err(failed),
        }
    }
}

/// The facts read from the database.
pub struct Data {
    /// The major and minor version of the release that wrote the database.
    pub version: Version,
    /// The index of the last entry applied to the database.
    pub applied: u64,
    pub members: Members,
    pub alarms: Alarms,
    pub is_auth_enabled: bool,
    pub size: u64,
}

/// The facts read from the WAL.
pub struct Log {
    pub start: Start,
    pub summary: LogSummary,
    /// The members for which the database disagrees with the raft configuration in the WAL.
    pub differences: Vec<(u64, Difference)>,
}

impl Data {
    pub fn read(snapshot: &Snapshot) -> io::Result<Self> {
        let members = Members::load(snapshot)?;
        // etcd 3.5 and older store no storage version. 3.4 is recognized by also storing no term.
        let minor = if offline::term(snapshot)? > 0 { 5 } else { 4 };
        let written = offline::storage_version(snapshot)?.max(members.version());
        let least = Version { major: 3, minor, patch: 0 };
        Ok(Self {
            version: written.unwrap_or(least).max(least).cluster(),
            applied: offline::consistent_index(snapshot)?,
            alarms: Alarms::load(snapshot)?,
            is_auth_enabled: auth::is_enabled_in(snapshot)?,
            members,
            size: snapshot.size(),
        })
    }
}

impl Log {
    /// Reads the WAL, and compares its raft configuration with the members in the database.
    ///
    /// # Errors
    /// Fails if the WAL is damaged.
    pub fn read(wal: &Path, snap: &Path, data: &Data) -> anyhow::Result<Self> {
        let disk = files::disk();
        let start = Start::find(&disk, wal, snap)?;
        let summary = LogSummary::read(&RealDisk::new(), wal, &start)?;
        let configuration = (data.version.minor <= LOG_COUNTS
            && data.applied >= start.note.index())
        .then(|| start.configuration(&summary, data.applied))
        .flatten();
        let compare = |configuration: Configuration| configuration.compare(&data.members);
        let differences = configuration.map(compare).unwrap_or_default();
        Ok(Self { start, summary, differences })
    }
}
