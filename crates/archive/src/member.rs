//! The interface through which the [`Uploader`](crate::Uploader) and the
//! [`Maintainer`](crate::Maintainer) use their member, and the state that they share. `etch_server`
//! and the simulator implement the interface.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use etch_disk::backend::Snapshot;
use etch_disk::fs::Disk;
use etch_raft_node::{Identity, Position};
use etch_state::StateConfig;
use etch_state::raise::LastRaise;
use parking_lot::{Mutex, MutexGuard};

use crate::clock::{JUMP_MIN_MS, Reading};
use crate::{Base, End, Error, Mark, Timeline, Trial};

/// How often the maintainer lists the bases and trial results again while no work seems due.
pub(crate) const RELIST_MS: u64 = 600_000;
/// The maximum number of marks (timestamped log positions) that wait for upload. At the limit,
/// every second mark is dropped.
const MARKS_MAX: usize = 1 << 16;
/// If more than this time passes between two calls of `Shared::mark`, the process is assumed to
/// have been suspended.
const FROZEN_MS: u64 = 3000;
/// For this long after a member was suspended or lagging, the entries that it applies may have been
/// committed much earlier.
const BACKLOG_MS: u64 = 2000;

/// The settings of an archiving member.
#[derive(Clone)]
pub struct Settings {
    /// The IDs of the member and its cluster.
    pub identity: Identity,
    /// The URL of the archive, as it is configured.
    pub url: String,
    /// The file system for the WAL and the temporary files. Writes to it do not need to be synced.
    pub disk: Arc<dyn Disk>,
    /// The directory of the WAL.
    pub wal_dir: PathBuf,
    /// The directory for temporary files, whose names begin with `tmp`.
    pub work_dir: PathBuf,
    /// The configuration of the member's state machine.
    pub state: StateConfig,
    /// The interval between segment uploads.
    pub interval_ms: u64,
    /// The total size of entries at which a segment is cut.
    pub segment_bytes: usize,
    /// The interval between base snapshots.
    pub base_interval_ms: u64,
    /// How long history stays restorable. 0 keeps it forever.
    pub retention_ms: u64,
    /// Whether the operator has set `retention_ms` explicitly. A default never shortens a retention
    /// that was set on another member.
    pub is_retention_given: bool,
    /// The interval between trial restores. 0 disables them.
    pub verify_interval_ms: u64,
    /// Whether only this member writes to the archive. If so,
    /// [`Store::create`](crate::Store::create) is allowed to overwrite an existing object.
    pub is_single_writer: bool,
}

/// The operations that archiving needs from the running cluster member.
pub trait Member {
    /// Returns the monotonic time in milliseconds.
    fn now_ms(&self) -> u64;
    /// Milliseconds since 1970.
    fn unix_ms(&self) -> u64;
    /// A random number.
    fn random(&self) -> u64;
    /// Returns the position of the member's last applied entry.
    fn position(&self) -> Position;
    /// Returns the last restore or recovery that the member's data has been through.
    fn last_raise(&self) -> LastRaise;
    /// Waits until the member has applied every entry committed so far. Returns false if that
    /// cannot be confirmed.
    fn linearize(&self) -> bool;
    /// Returns whether the member has been unable, for several seconds, to confirm that it is up to
    /// date.
    fn is_behind(&self) -> bool;
    /// Proposes a no-op entry, and waits until the entry is applied or the proposal fails.
    fn propose_noop(&self);
    /// Returns whether this is the only member of the cluster.
    fn is_alone(&self) -> bool;
    /// Returns an error if the member must not begin to upload, for example because it runs on a copy
    /// of another member's data. `is_foreign` says that the archive has only other clusters' data.
    fn check_may_upload(&self, is_foreign: bool) -> anyhow::Result<()>;
    /// Returns an error if the member's data is damaged or differs from the other members' data.
    fn check_data(&self) -> anyhow::Result<()>;
    /// Returns whether the member's data was damaged at any time since the last call.
    fn was_damaged(&self) -> bool;
    /// Returns whether this member's data differs from the data of a majority of the voters.
    fn is_outvoted(&self) -> bool;
    /// Returns whether this member's data has been compared with another voter's and found equal.
    fn is_compared(&self) -> bool;
    /// Returns a database snapshot that includes every applied entry, or `None` if the member is
    /// stopping.
    fn database(&self) -> Option<Snapshot>;
    /// Checks that the disk is not nearly full. A trial restore passes the size of its largest base
    /// as `trial_bytes`, to check for that much disk space and for enough memory for the keys.
    fn check_room(&self, trial_bytes: Option<u64>) -> anyhow::Result<()>;
    /// Returns an error if the member is so near its memory limit that a trial restore must stop.
    fn check_memory(&self) -> anyhow::Result<()>;
    /// Returns whether the member is shutting down, so that long operations must stop.
    fn is_stopping(&self) -> bool;
    /// Reports an event to the log and the metrics.
    fn note(&self, note: Note<'_>);
}

/// An archiving event, reported to the log and the metrics.
#[derive(Debug)]
pub enum Note<'a> {
    /// This member has begun a timeline.
    Began(&'a Timeline),
    /// This member's log matches this existing timeline, so the member continues the timeline.
    Continues(&'a Timeline),
    /// This member has uploaded this number of bytes.
    Uploaded(u64),
    /// This member has completed a base snapshot.
    Base(&'a Base),
    /// This member has run a trial restore.
    Trial(&'a Trial),
    /// Objects that are needed to restore the latest state are missing from the archive.
    Lost(&'a str),
    /// This member has pruned this number of objects.
    Pruned(usize),
    /// An operation has failed, and is retried.
    Failed(Operation, &'a Error),
}

/// A kind of archive operation, for error reports and backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Finding the end of the archive, and uploading a segment.
    Segment,
    /// Taking a base snapshot.
    Base,
    /// Running a trial restore. The operation fails only if the trial cannot reach a verdict.
    Verify,
    /// Deleting old objects.
    Prune,
}

impl Operation {
    /// All kinds of operation.
    pub const ALL: [Self; 4] = [Self::Segment, Self::Base, Self::Verify, Self::Prune];

    /// Returns the operation's name in logs and metrics.
    pub fn name(self) -> &'static str {
        ["segment", "base", "verify", "prune"][self as usize]
    }
}

/// The state of the archive, as far as one member knows it. Times are milliseconds since 1970, or 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    /// The index up to which the member's entries are archived.
    pub archived: u64,
    /// Whether the member uploads the segments.
    pub is_uploader: bool,
    /// The time of the newest base.
    pub last_base_ms: u64,
    /// The time of the newest trial restore that has passed.
    pub last_verified_ms: u64,
    /// The time of the newest trial restore that has failed.
    pub last_failure_ms: u64,
    /// The time of the oldest base from which the timeline can be replayed.
    pub oldest_ms: u64,
    /// The number of timelines that make a restore of `latest` ambiguous: unrelated or unreadable
    /// timelines, and ancestors whose cluster kept writing after a restore.
    pub foreign_timelines: usize,
    /// The number of bases, newer than the last verified base, that restores skip as suspect.
    pub suspect_bases: usize,
    /// The number of spans within the retention period that cannot be restored.
    pub holes: usize,
    /// Since when every attempt to prune has failed, by the monotonic clock.
    pub(crate) prune_failing_since_ms: Option<u64>,
    /// The monotonic time since which a base or a trial restore has been due. `listed_ms` is the
    /// time of the last check.
    pub(crate) due_since_ms: Option<u64>,
    pub(crate) listed_ms: u64,
}

impl Figures {
    /// For how long this member has tried to prune without success.
    pub fn prune_failing_ms(&self, now_ms: u64) -> u64 {
        self.prune_failing_since_ms.map_or(0, |since| now_ms.saturating_sub(since))
    }

    /// Returns how long a base or a trial restore has been overdue. The value also grows while the
    /// maintainer hangs or cannot list the archive.
    pub fn overdue_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.due_since_ms.unwrap_or(self.listed_ms + RELIST_MS))
    }
}

/// Why a member cannot upload segments, or could not take over from the member that does.
#[derive(Clone, Debug)]
pub struct Outage {
    /// The monotonic time since which every attempt has failed.
    pub since_ms: u64,
    /// The error of the last attempt.
    pub error: Error,
}

/// The state that the threads of one member share.
#[derive(Default)]
pub struct Shared(Mutex<Inner>);

#[derive(Default)]
pub(crate) struct Inner {
    /// The marks (timestamped log positions) that have not been uploaded yet.
    pub marks: VecDeque<Reading>,
    /// The [offset](Reading::offset_ms) of this member's clock when its timestamps last matched
    /// those in the archive.
    pub offset_ms: Option<i64>,
    /// The highest applied index that has been timestamped.
    marked: u64,
    /// The index up to which timestamps may be too late. See
    /// [`Header::untimed`](crate::format::Header::untimed).
    pub untimed: u64,
    /// When the applied position was last polled. Entries applied before `backlog_until_ms` may
    /// have been committed much earlier.
    polled_ms: u64,
    backlog_until_ms: u64,
    /// The timeline that is known to match this member's log, and the end of that timeline.
    pub current: Option<(Timeline, End)>,
    /// The index of the last base that this member has uploaded. The base cannot be restored until
    /// the log is archived up to this index.
    pub base_index: u64,
    pub figures: Figures,
    outage: Option<Outage>,
}

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock()
    }

    /// Returns the member's applied position, and timestamps the position if it has advanced. The
    /// interval between calls determines the precision of a restore to a time.
    pub fn mark(&self, member: &dyn Member) -> Position {
        let is_behind = member.is_behind();
        let mut inner = self.lock();
        let position @ Position { index, revision, .. } = member.position();
        let now = member.now_ms();
        if now > std::mem::replace(&mut inner.polled_ms, now) + FROZEN_MS || is_behind {
            inner.backlog_until_ms = now + BACKLOG_MS;
        }
        if now < inner.backlog_until_ms {
            inner.untimed = index;
        }
        if index > inner.marked.max(inner.figures.archived) {
            if inner.marks.len() >= MARKS_MAX {
                inner.marks = inner.marks.iter().step_by(2).copied().collect();
            }
            inner.marked = index;
            let mark = Mark { index, revision, time_ms: member.unix_ms() };
            let reading = Reading { mark, at_ms: now };
            inner.offset_ms.get_or_insert(reading.offset_ms());
            inner.marks.push_back(reading);
        }
        position
    }

    /// Returns the monotonic time at which the oldest entry that is not archived yet was
    /// timestamped, or `None` if no entry waits.
    pub fn waiting_since_ms(&self) -> Option<u64> {
        self.lock().marks.front().map(|reading| reading.at_ms)
    }

    /// Returns the current status of the archive.
    pub fn figures(&self) -> Figures {
        self.lock().figures
    }

    /// Returns why this member cannot archive, or `None` if its last attempt has succeeded.
    pub fn outage(&self) -> Option<Outage> {
        self.lock().outage.clone()
    }

    /// Records why the member cannot upload. `None` ends an outage.
    pub(crate) fn set_error(&self, error: Option<Error>, now_ms: u64) {
        let outage = &mut self.lock().outage;
        let since_ms = outage.as_ref().map_or(now_ms, |outage| outage.since_ms);
        *outage = error.map(|error| Outage { since_ms, error });
    }

    /// Records that the log is archived up to `end`, and drops the timestamps of the entries up to
    /// there, which no longer need uploading.
    pub(crate) fn archived(&self, end: Mark) {
        let mut inner = self.lock();
        let ours = inner.marks.iter().find(|ours| ours.mark.index >= end.index);
        if let Some(ours) = ours.filter(|_| end.index != inner.figures.archived)
            && ours.mark.time_ms.abs_diff(end.time_ms) <= JUMP_MIN_MS
        {
            inner.offset_ms = Some(ours.offset_ms());
        }
        inner.figures.archived = end.index;
        while inner.marks.pop_front_if(|ours| ours.mark.index <= end.index).is_some() {}
    }
}
