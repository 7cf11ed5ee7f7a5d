//! What the doctor knows of a member before it judges: its place on disk, and what its database and its log say. Not
//! here: the judgement (`members`, `versions`, `storage`).

use std::io;
use std::path::{Path, PathBuf};

use etch_disk::backend::Snapshot;
use etch_disk::fs::RealDisk;
use etch_state::alarm::Alarms;
use etch_state::configuration::{Configuration, Difference};
use etch_state::members::Members;
use etch_state::offline;
use etch_state::version::Version;

use super::log::{LogSummary, Start};
use crate::files;

/// Up to this version raft's configuration comes from the log, and the table in the database may be wrong.
const LOG_COUNTS: u32 = 6;

/// The files that are looked at.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// A member's directories.
    Member { snap: PathBuf, wal: PathBuf },
    /// A snapshot of `etcdctl snapshot save`.
    Snapshot(PathBuf),
}

impl Input {
    /// The database.
    pub fn database(&self) -> PathBuf {
        match self {
            Self::Member { snap, .. } => snap.join("db"),
            Self::Snapshot(path) => path.clone(),
        }
    }
}

/// What the database says.
pub struct Data {
    /// The release that wrote it, without the patch.
    pub version: Version,
    /// The last entry that is in it.
    pub applied: u64,
    pub members: Members,
    pub alarms: Alarms,
    pub size: u64,
}

/// What the log says.
pub struct Log {
    pub start: Start,
    pub summary: LogSummary,
    /// Members that the database has otherwise.
    pub differences: Vec<(u64, Difference)>,
}

impl Data {
    /// Reads it.
    pub fn read(snapshot: &Snapshot) -> io::Result<Self> {
        let members = Members::load(snapshot)?;
        // Up to 3.5 files have no version; 3.4 notes no term with the applied index.
        let minor = if offline::term(snapshot)? > 0 { 5 } else { 4 };
        let written = offline::storage_version(snapshot)?.max(members.version());
        let least = Version { major: 3, minor, patch: 0 };
        Ok(Self {
            version: written.unwrap_or(least).max(least).cluster(),
            applied: offline::consistent_index(snapshot)?,
            alarms: Alarms::load(snapshot)?,
            members,
            size: snapshot.size(),
        })
    }
}

impl Log {
    /// Reads it.
    ///
    /// # Errors
    /// It is damaged.
    pub fn read(wal: &Path, snap: &Path, data: &Data) -> Result<Self, String> {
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

    /// The last entry's index.
    pub fn last(&self) -> u64 {
        self.start.note.index() + self.summary.len()
    }
}
