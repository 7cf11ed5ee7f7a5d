//! The facts that are read from a log. Memory grows with the number of terms and of membership changes, and not with
//! the length of the log.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etch_api::pb::raftpb::{ConfChange, ConfState, Entry};
use etch_api::pb::walpb;
use etch_disk::fs::Disk;
use etch_disk::snap::{self, SnapError};
use etch_disk::wal::{self, Entries, RecordKind, Torn, WalError};
use etch_state::configuration::Configuration;
use etch_state::members::Member;
use prost::Message as _;

use super::Database;
use crate::recover::conf_change;
use crate::{Identity, RecoverError, Recovery, restore};

/// A log, as it is read for one database.
pub struct Log {
    /// The directory of the segments.
    pub dir: PathBuf,
    /// The IDs of the member and of its cluster, unless they cannot be read.
    pub identity: Option<Identity>,
    /// The newest snapshot that the database has reached. The log is read from there.
    pub start: walpb::Snapshot,
    /// The index of the last entry. If a part of the log cannot be read, only committed entries count, because that
    /// part may have replaced the others.
    pub last: u64,
    /// The commit index that the log records.
    pub commit: u64,
    /// The incomplete last record, if there is one.
    pub torn: Option<Torn>,
    /// The error that has ended the reading early.
    pub fault: Option<RecoverError>,
    /// The newest snapshot, if the database has not reached it.
    pub(super) gap: Option<walpb::Snapshot>,
    /// Whether the log has the entries up to `gap`. It does not if they were purged, or if the leader has sent that
    /// snapshot.
    pub(super) bridges_gap: bool,
    /// Raft's configuration at the database's applied index, if the log records one.
    pub(crate) configuration: Option<Configuration>,
    /// The ID of the request at the index of the database's stamp.
    pub(super) stamped_request: Option<u64>,
    /// The membership changes after `start`, by index.
    pub(super) changes: BTreeMap<u64, ConfChange>,
    /// The terms, by the index of their first entry from `start` on.
    terms: BTreeMap<u64, u64>,
    /// The term of the last hard state.
    current_term: u64,
}

impl Log {
    fn new(dir: &Path, start: walpb::Snapshot) -> Self {
        Self {
            dir: dir.into(),
            identity: None,
            last: start.index(),
            commit: 0,
            torn: None,
            fault: None,
            gap: None,
            bridges_gap: false,
            configuration: None,
            stamped_request: None,
            changes: BTreeMap::new(),
            terms: [(start.index(), start.term())].into(),
            current_term: 0,
            start,
        }
    }

    /// Reads as much of the log as is intact.
    pub(super) fn read(disk: &dyn Disk, files: &Recovery, database: &Database) -> Self {
        let (dir, applied) = (&files.wal_dir, database.applied);
        let mut log = match find_start(disk, files, applied) {
            Ok((start, gap)) => Self { gap, ..Self::new(dir, start) },
            Err(error) => {
                let start = start_before_damage(disk, dir, applied);
                Self { fault: Some(error.into()), ..Self::new(dir, start) }
            }
        };
        let start = log.start.clone();
        let stamped = database.stamp.map_or(0, |stamp| stamp.index);
        let mut reader = Reader { log: &mut log, stamped, commit_before_gap: 0 };
        let replayed = wal::replay_valid(disk, dir, &start, &mut reader);
        let commit_before_gap = reader.commit_before_gap;
        let identity = replayed.map_err(RecoverError::from).and_then(|found| {
            (log.current_term, log.torn) = (found.hard_state.term(), found.torn);
            Identity::decode(&found.metadata)
        });
        log.identity = identity.as_ref().ok().copied().or_else(|| files.identity(disk));
        let noted = first_configuration(disk, &files.snap_dir, &start);
        log.configuration = noted.as_ref().ok().and_then(Option::as_ref).map(|noted| {
            let mut configuration = Configuration::new(noted);
            log.changes.range(..=applied).for_each(|(_, change)| configuration.change(change));
            configuration
        });
        log.fault = log.fault.take().or(identity.err()).or(noted.err());
        if let Some(gap) = &log.gap {
            log.bridges_gap = log.term_at(gap.index()) == Some(gap.term());
            if !log.bridges_gap {
                log.commit = commit_before_gap;
            }
        }
        if log.fault.is_some() || (log.gap.is_some() && !log.bridges_gap) {
            log.truncate(log.commit.max(start.index()));
        }
        log
    }

    /// Returns the log as it is once `recovered` is installed. Returns `None` if `recovered` is outdated, because a
    /// program that ignores that database has run since the recovery.
    ///
    /// # Errors
    /// The log cannot be read, for another reason than damage.
    pub(super) fn for_recovery(self, recovered: &Database) -> Result<Option<Self>, RecoverError> {
        let (index, term) = (recovered.applied, recovered.term);
        match self.fault {
            Some(error) if !error.is_damage() => Err(error),
            _ if self.fault.is_some() || self.gap.is_some() => Ok(None),
            _ if (self.start.index(), self.start.term()) == (index, term) => Ok(Some(self)),
            _ if self.last + 1 != index || self.current_term >= term => Ok(None),
            _ => {
                let recorded = Self::new(&self.dir, walpb::Snapshot::of(index, term, None));
                Ok(Some(Self { identity: self.identity, commit: index, ..recorded }))
            }
        }
    }

    /// Returns the term of the entry or snapshot at `index`, if the log has that index.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let (_, term) = self.terms.range(..=index).next_back()?;
        (index <= self.last).then_some(*term)
    }

    /// Whether the log has neither a snapshot nor an election, so that it cannot have a vote or a write.
    pub(super) fn is_unused(&self) -> bool {
        let has_snapshot = self.start.index() > 0 || self.gap.is_some();
        let term = self.term_at(self.last).unwrap_or(0).max(self.current_term);
        self.fault.is_none() && !has_snapshot && term <= restore::TERM
    }

    /// Reads the entries after `index`, up to [`Log::last`].
    pub(super) fn entries_after(
        &self,
        disk: &dyn Disk,
        index: u64,
    ) -> Result<Vec<Entry>, WalError> {
        let mut entries = Vec::new();
        if index < self.last {
            let replayed = wal::replay_valid(disk, &self.dir, &self.start, &mut entries);
            entries.retain(|entry| (index + 1..=self.last).contains(&entry.index()));
            // A known fault ends the reading at the same place again.
            if self.fault.is_none() || entries.last().map(Entry::index) != Some(self.last) {
                replayed?;
            }
        }
        Ok(entries)
    }

    /// Reads the members that the log of a restore adds before its snapshot.
    pub(super) fn initial_members(&self, disk: &dyn Disk) -> Result<Vec<Member>, RecoverError> {
        let entries = wal::read(disk, &self.dir, &walpb::Snapshot::of(0, 0, None))?.entries;
        let member = |index: u64| {
            let change = conf_change(entries.get(index as usize)?)?;
            Some(Member { id: change.node_id(), ..serde_json::from_slice(change.context()).ok()? })
        };
        (0..self.start.index()).map(member).collect::<Option<_>>().ok_or_else(|| {
            let dir = self.dir.display();
            RecoverError::Mismatch(format!("the restored log in {dir} does not list its members"))
        })
    }

    /// Forgets the entries after `last`.
    fn truncate(&mut self, last: u64) {
        self.last = self.last.min(last);
        self.terms.split_off(&(self.last + 1));
        self.changes.split_off(&(self.last + 1));
    }
}

/// Collects the facts of a [`Log`] while the WAL is replayed.
struct Reader<'l> {
    log: &'l mut Log,
    /// The index of the database's stamp.
    stamped: u64,
    /// The highest commit index below the gap. A later commit index may refer to the leader's snapshot, and then says
    /// nothing about the entries before that snapshot.
    commit_before_gap: u64,
}

impl Entries for Reader<'_> {
    fn truncate(&mut self, count: u64) {
        self.log.truncate(self.log.start.index() + count);
    }

    fn push(&mut self, entry: Entry) {
        let (log, index) = (&mut *self.log, entry.index());
        if log.term_at(log.last) != Some(entry.term()) {
            log.terms.insert(index, entry.term());
        }
        log.last = index;
        let change = conf_change(&entry);
        if index == self.stamped {
            let data = entry.data.as_ref().filter(|_| change.is_none());
            log.stamped_request = data.and_then(etch_state::request_id);
        }
        log.changes.extend(change.map(|change| (index, change)));
    }

    fn committed(&mut self, index: u64) {
        self.log.commit = index;
        if self.log.gap.as_ref().is_some_and(|gap| index < gap.index()) {
            self.commit_before_gap = index;
        }
    }
}

/// Returns the newest snapshot at or below `applied`, and the newest snapshot above it.
///
/// The WAL may have the record of a leader's snapshot that was never installed, because a crash lost the rest of that
/// write. The member then continues with its old database, and its log may pass that index before the database does.
/// Such an abandoned record is skipped.
fn find_start(
    disk: &dyn Disk,
    Recovery { snap_dir, wal_dir, .. }: &Recovery,
    applied: u64,
) -> Result<(walpb::Snapshot, Option<walpb::Snapshot>), WalError> {
    let is_reached = |snapshot: &walpb::Snapshot| snapshot.index() <= applied;
    let was_sent = |index| {
        snap::was_sent(disk, snap_dir, index).map_err(|error| WalError::Io {
            path: snap_dir.join(snap::database_name(index)),
            error,
        })
    };
    let mut start = snap::newest_record(disk, snap_dir, wal_dir, |snapshot| {
        Ok(is_reached(snapshot)
            || was_sent(snapshot.index())?
            || !wal::is_abandoned(disk, wal_dir, snapshot)?)
    })?;
    let gap = start.take_if(|newest| !is_reached(newest));
    if gap.is_some() {
        start = match snap::newest_record(disk, snap_dir, wal_dir, |it| Ok(is_reached(it))) {
            Ok(start) => start,
            // The damage is in older segments, which do not matter if the leader's database waits for its installation.
            Err(WalError::Corrupt { .. }) => Some(start_before_damage(disk, wal_dir, applied)),
            Err(error) => return Err(error),
        };
    }
    Ok((start.unwrap_or_else(|| walpb::Snapshot::of(0, 0, None)), gap))
}

/// Returns where to read a damaged log: at the last snapshot up to `applied` in the segment that has that index, or
/// else at the beginning of that segment.
fn start_before_damage(disk: &dyn Disk, dir: &Path, applied: u64) -> walpb::Snapshot {
    // Lossy: the caller reports the fault.
    let segments = wal::segments(disk, dir).unwrap_or_default();
    let first = segments.iter().map(|it| it.index).rfind(|index| *index <= applied);
    let mut start = walpb::Snapshot::of(first.unwrap_or(0), 0, None);
    let _ = wal::valid_records(disk, dir, applied, |_, kind, data| {
        if kind == RecordKind::Snapshot
            && let Ok(record) = walpb::Snapshot::decode(data)
            && (start.index()..=applied).contains(&record.index())
        {
            start = record;
        }
    });
    start
}

/// Returns raft's configuration at the snapshot `start`, or `None` if the files do not record it.
fn first_configuration(
    disk: &dyn Disk,
    snap_dir: &Path,
    start: &walpb::Snapshot,
) -> Result<Option<ConfState>, RecoverError> {
    let noted = match (start.index(), &start.conf_state) {
        (0, _) => return Ok(Some(ConfState::default())),
        (_, Some(noted)) => Some(noted.clone()),
        // etcd 3.4 stores the configuration only in the snapshot's file.
        (index, None) => match snap::read(disk, &snap_dir.join(snap::name_at(start.term(), index)))
        {
            Err(SnapError::Io { path, error }) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(RecoverError::Io(path, error));
            }
            file => file.ok().and_then(|file| file.metadata?.conf_state),
        },
    };
    Ok(noted.filter(|noted| !noted.voters.is_empty()))
}
