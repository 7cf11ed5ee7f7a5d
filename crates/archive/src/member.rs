//! What the [`Uploader`](crate::Uploader) and the [`Maintainer`](crate::Maintainer) need of their member, and what they
//! share. Not here: implementations (`etch_server`, the simulator).

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etch_disk::backend::Snapshot;
use etch_disk::fs::Disk;
use etch_node::{Identity, Position};
use etch_state::StateConfig;

use crate::clock::{JUMP_MIN_MS, Reading};
use crate::maintainer::RELIST_MS;
use crate::{Base, End, Error, Mark, Timeline, Trial};

/// The limit of marks that wait for their upload. Beyond it every other one is dropped.
const MARKS_MAX: usize = 1 << 16;
/// With this much time between two marks, the process was frozen.
const FROZEN_MS: u64 = 3000;
/// For this long after that, or after it was behind, a member may apply entries of long ago.
const BACKLOG_MS: u64 = 2000;

/// The settings of an archiving member.
#[derive(Clone)]
pub struct Settings {
    /// The member and its cluster.
    pub identity: Identity,
    /// Whether this process has founded the cluster from a snapshot file.
    pub is_from_snapshot: bool,
    /// The member's disk. Nothing that is written to it needs a sync.
    pub disk: Arc<dyn Disk>,
    /// The directory of the WAL.
    pub wal_dir: PathBuf,
    /// The directory for temporary files, whose names begin with `tmp`.
    pub work_dir: PathBuf,
    /// The configuration of the state.
    pub state: StateConfig,
    /// The time between two segments.
    pub interval_ms: u64,
    /// The size of the entries at which a segment ends.
    pub segment_bytes: usize,
    /// The time between two bases.
    pub base_interval_ms: u64,
    /// How far back a restore reaches; 0 is for ever.
    pub retention_ms: u64,
    /// Whether the operator has set that. A default never shortens what another member was given.
    pub is_retention_given: bool,
    /// The time between two trial restores; 0 is never.
    pub verify_interval_ms: u64,
    /// The store may ignore the condition of [`Store::create`](crate::Store::create).
    pub is_single_writer: bool,
}

/// The running member.
pub trait Member {
    /// A monotonic time.
    fn now_ms(&self) -> u64;
    /// Milliseconds since 1970.
    fn unix_ms(&self) -> u64;
    /// A random number.
    fn random(&self) -> u64;
    /// Its last applied entry.
    fn position(&self) -> Position;
    /// Waits until it has applied all that is committed now. False if it cannot confirm that.
    fn linearize(&self) -> bool;
    /// Whether it has not been able to confirm that for some seconds.
    fn is_behind(&self) -> bool;
    /// Proposes an entry that changes nothing, and waits until that is applied or has failed.
    fn propose_noop(&self);
    /// Whether its cluster has no other member.
    fn is_alone(&self) -> bool;
    /// Fails with the reason if its data is damaged, or differs from that of other members.
    fn check_data(&self) -> Result<(), String>;
    /// Whether it has had damaged data at any time since the last call.
    fn was_damaged(&self) -> bool;
    /// Whether a majority of the voters have other data.
    fn is_outvoted(&self) -> bool;
    /// Whether it has been found equal to another voter.
    fn is_compared(&self) -> bool;
    /// Its database with all that is applied now; `None` if it stops.
    fn database(&self) -> Option<Snapshot>;
    /// Checks that the disk has room for a little more. A trial gives the size of its largest base, and needs room for
    /// that, and memory for the keys.
    fn check_room(&self, trial_bytes: Option<u64>) -> Result<(), String>;
    /// Whether long work must end.
    fn is_stopping(&self) -> bool;
    /// Takes an event for the log and the metrics.
    fn note(&self, note: Note<'_>);
}

/// An event.
#[derive(Debug)]
pub enum Note<'a> {
    /// This member has begun a timeline.
    Began(&'a Timeline),
    /// Its history is that of this timeline.
    Continues(&'a Timeline),
    /// It has uploaded this number of bytes.
    Uploaded(u64),
    /// It has completed a base.
    Base(&'a Base),
    /// It has run a trial restore.
    Trial(&'a Trial),
    /// It has found that objects which the latest state needs have vanished.
    Lost(&'a str),
    /// It has deleted this number of objects.
    Pruned(usize),
    /// An operation has failed, and is retried.
    Failed(Operation, &'a Error),
}

/// A kind of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Finding the end of the archive, and uploading a segment.
    Segment,
    /// Taking a base.
    Base,
    /// A trial restore that has no result.
    Verify,
    /// Deleting old objects.
    Prune,
}

impl Operation {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Segment, Self::Base, Self::Verify, Self::Prune];

    /// Its name in logs and metrics.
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
    /// The time of the newest one that has failed.
    pub last_failure_ms: u64,
    /// The time of the oldest base from which the timeline can be replayed.
    pub oldest_ms: u64,
    /// The number of timelines that are neither the member's nor its ancestors.
    pub foreign_timelines: usize,
    /// The number of bases after the last good one that restores pass over.
    pub suspect_bases: usize,
    /// The number of parts of the retention that cannot be restored.
    pub holes: usize,
    /// Since when every attempt to prune has failed, by the monotonic clock.
    pub(crate) prune_failing_since_ms: Option<u64>,
    /// Since when a base or a trial restore is due, and when that was last checked, by the monotonic clock.
    pub(crate) due_since_ms: Option<u64>,
    pub(crate) listed_ms: u64,
}

impl Figures {
    /// For how long this member has tried to prune without success.
    pub fn prune_failing_ms(&self, now_ms: u64) -> u64 {
        self.prune_failing_since_ms.map_or(0, |since| now_ms.saturating_sub(since))
    }

    /// For how long a base or a trial restore has been due. It also grows while the maintainer hangs or cannot list.
    pub fn overdue_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.due_since_ms.unwrap_or(self.listed_ms + RELIST_MS))
    }
}

/// The state that the threads of one member share.
#[derive(Default)]
pub struct Shared(Mutex<Inner>);

#[derive(Default)]
pub(crate) struct Inner {
    /// The marks that are not archived.
    pub marks: VecDeque<Reading>,
    /// The [offset](Reading::offset_ms) of this member's clock when it last agreed with the archive.
    pub offset_ms: Option<i64>,
    /// The index of the newest mark.
    marked: u64,
    /// See [`Header::untimed`](crate::format::Header::untimed).
    pub untimed: u64,
    /// When the position was last read, and until when new entries may be a backlog.
    polled_ms: u64,
    backlog_until_ms: u64,
    /// The timeline that is known to be of this member's history, and its end.
    pub current: Option<(Timeline, End)>,
    pub figures: Figures,
}

impl Shared {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes the time of the member's position, if that is new. A restore to a time is as exact as these calls are
    /// frequent.
    pub fn mark(&self, member: &dyn Member) -> Position {
        let (is_behind, mut inner) = (member.is_behind(), self.lock());
        let (position @ Position { index, revision, .. }, now) =
            (member.position(), member.now_ms());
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

    /// The monotonic time of the oldest mark that is not archived.
    pub fn waiting_since_ms(&self) -> Option<u64> {
        self.lock().marks.front().map(|reading| reading.at_ms)
    }

    /// The figures now.
    pub fn figures(&self) -> Figures {
        self.lock().figures
    }

    /// Drops the marks up to the end of the archive.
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
