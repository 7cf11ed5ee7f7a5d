//! Rebuilds a past state: downloads a base snapshot, and applies the later log entries with the
//! same code that a member uses. No clock runs, so a lease ends only where the log revokes it.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;

use etch_disk::backend::{self, Backend, Batch, Bolt, Bucket, Snapshot};
use etch_disk::fs::{Disk, File, Open};
use etch_mutant::mutant;
use etch_state::lease::LessorConfig;
use etch_state::mvcc::{self, KeyValue, Revision};
use etch_state::{State, StateConfig};

use crate::format::Manifest;
use crate::moment::Until;
use crate::segments::Segments;
use crate::{Archive, Base, Error, Mark, Segment, Target, Timeline, format_time, state_digest};

/// Entries that are applied at a time.
const BATCH_ENTRIES: usize = 1000;
/// The database is committed when the uncommitted changes reach this size.
const COMMIT_BYTES: usize = 4 << 20;
/// A compaction reads the whole file, so replayed compactions are deferred until the database has
/// grown by half and by at least this many bytes. Until then, deleted keys stay in memory.
const COMPACTION_BYTES: u64 = 8 << 20;
const COMPACTION_KEYS: usize = 10_000;

/// The location of the database file in which a state is rebuilt. An existing file is replaced.
#[derive(Clone)]
pub struct Workspace {
    /// The file system that holds the file. It may ignore syncs.
    pub disk: Arc<dyn Disk>,
    /// The path of the database file.
    pub path: PathBuf,
}

/// A file that is removed on drop.
pub(crate) struct TempFile {
    at: Workspace,
    is_kept: bool,
}

impl TempFile {
    pub fn create(at: &Workspace) -> Result<(Self, Arc<dyn File>), Error> {
        let _ = at.disk.remove(&at.path);
        let file = at.disk.open(&at.path, Open::Create).map_err(Error::local(&at.path))?;
        Ok((Self { at: at.clone(), is_kept: false }, file))
    }

    pub fn keep(mut self) {
        self.is_kept = true;
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = self.at.disk.remove(&self.at.path);
        }
    }
}

/// A progress event from a long-running operation.
#[derive(Debug)]
pub enum Step<'a> {
    /// Part of a base's database has been downloaded.
    Downloaded {
        /// The number of bytes downloaded so far.
        done: u64,
        /// The size of the database in bytes.
        total: u64,
    },
    /// This many more entries have been applied.
    Applied(u64),
    /// Some or all of the entries up to this timestamped log position have been applied.
    Marked(Mark),
    /// A key was put or deleted. Reported only after [`Replay::report_changes`].
    Changed(Change<'a>),
    /// This many more bytes have been hashed.
    Hashed(u64),
    /// This many more objects have been deleted.
    Deleted(u64),
    /// A base cannot be used, and an older one is tried.
    SkippedBase(&'a Error),
    /// The result may be wrong, for this reason.
    Doubt(&'a str),
}

/// A change of one key.
#[derive(Debug)]
pub struct Change<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The revision of the change.
    pub revision: i64,
}

/// Observes the progress of a long-running operation, and can abort it.
pub trait Watcher {
    /// Handles a progress event. Returning an error aborts the operation.
    fn step(&mut self, step: Step<'_>) -> Result<(), Error>;
}

impl<F: FnMut(Step<'_>) -> Result<(), Error>> Watcher for F {
    fn step(&mut self, step: Step<'_>) -> Result<(), Error> {
        self(step)
    }
}

/// A database that is being rebuilt by replaying the archived log on a base snapshot.
pub struct Replay<'a> {
    state: State,
    backend: Arc<Bolt>,
    timeline: Timeline,
    pub(crate) manifest: Manifest,
    segments: Segments<'a>,
    /// The archived log segment that contains the next entry to apply.
    segment: Option<Segment>,
    /// A time by which all applied entries were committed.
    time_ms: u64,
    /// The size of the file after the last compactions.
    compacted_size: u64,
    /// The revision up to which changes were reported.
    reported: Option<i64>,
    /// Whether the replayed revision has differed from the revision that the archive recorded. With
    /// `is_strict`, such a difference is an error in a cluster with a single voter.
    has_diverged: bool,
    pub(crate) is_strict: bool,
    file: TempFile,
}

impl Archive {
    /// Rebuilds the state of a target from the newest base that is readable and not suspect.
    pub fn replay(
        &self,
        target: &Target,
        at: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<Replay<'_>, Error> {
        let Target { timeline, findings, doubts, .. } = target;
        doubts.iter().try_for_each(|why| watcher.step(Step::Doubt(why)))?;
        let mut bases = target.bases.iter().rev().peekable();
        let mut has_suspect = false;
        while let Some(base) = bases.next() {
            let mut is_suspect = findings.is_suspect(base);
            mutant!(SuspectBaseRestored, is_suspect = false);
            has_suspect |= is_suspect;
            let loaded = match is_suspect {
                true => Err(Error::Damaged(format!(
                    "the base at rev:{} of member {:x} is suspect: a trial restore has found a difference",
                    base.revision, base.member
                ))),
                false => self.load(timeline, base, at, watcher),
            };
            let advise = |error| match error {
                Error::Damaged(why) if has_suspect && findings.disputed().is_some() => {
                    Error::Damaged(format!(
                        "{why}; `etch archive verify --accept` allows the newest suspect base"
                    ))
                }
                other => other,
            };
            let mut replay = match loaded {
                Err(error) if error.allows_fallback() && bases.peek().is_some() => {
                    watcher.step(Step::SkippedBase(&error))?;
                    continue;
                }
                loaded => loaded.map_err(advise)?,
            };
            if let Some(Base { revision, .. }) = findings.accepted.filter(|later| later > base) {
                watcher.step(Step::Doubt(&format!(
                    "this moment may be wrong: the history before rev:{revision} does not lead to the base that was accepted there"
                )))?;
            }
            // For an explicit revision, a divergence is only a warning, so that the operator can
            // still restore.
            replay.is_strict = !matches!(target.until, Until::Revision(_));
            return replay.run(target.until, watcher).map(|()| replay).map_err(advise);
        }
        unreachable!("a target has a base")
    }

    pub(crate) fn load(
        &self,
        timeline: &Timeline,
        base: &Base,
        at: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<Replay<'_>, Error> {
        let manifest = self.manifest(timeline, base)?;
        let file = self.download_base(timeline, &manifest, at, watcher)?;
        let config = state_config(&manifest);
        let failed = |error: io::Error| match error.kind() {
            io::ErrorKind::InvalidData => Error::damaged(&timeline.database(base), error),
            _ => Error::local(&at.path)(error),
        };
        let (backend, state) =
            State::open_file(&at.disk, &at.path, backend::Options::default(), &config)
                .map_err(failed)?;
        Ok(Replay {
            state,
            segments: Segments::new(self, timeline, manifest.segment),
            segment: None,
            time_ms: base.time_ms,
            compacted_size: manifest.size,
            reported: None,
            has_diverged: false,
            is_strict: false,
            timeline: timeline.clone(),
            backend,
            manifest,
            file,
        })
    }
}

impl Replay<'_> {
    /// Returns the current position of the replay. All applied entries were committed by the
    /// returned time.
    pub fn mark(&self) -> Mark {
        Mark {
            index: self.state.index(),
            revision: self.state.store().revision(),
            time_ms: self.time_ms,
        }
    }

    /// Returns the base from which the replay started.
    pub fn base(&self) -> Base {
        self.manifest.base
    }

    /// From now on, reports each key change to the watcher as [`Step::Changed`].
    pub fn report_changes(&mut self) {
        self.reported = Some(self.mark().revision);
    }

    /// Continues the replay up to `target`. Returns false if this replay cannot reach the target,
    /// for example because the target is earlier or in another timeline.
    pub fn advance(&mut self, target: &Target, watcher: &mut dyn Watcher) -> Result<bool, Error> {
        let is_ahead = match target.until {
            Until::Revision(revision) => revision >= self.mark().revision,
            Until::Index(index) => index >= self.state.index(),
        };
        // A base that was accepted despite a mismatch cannot be reached from an earlier base.
        let accepted = target.findings.accepted.filter(|base| target.bases.last() >= Some(base));
        if !is_ahead || accepted > Some(self.base()) || target.timeline != self.timeline {
            return Ok(false);
        }
        target.doubts.iter().try_for_each(|why| watcher.step(Step::Doubt(why)))?;
        self.run(target.until, watcher).map(|()| true)
    }

    /// Returns a snapshot of the rebuilt database.
    pub fn database(&self) -> Snapshot {
        self.backend.snapshot()
    }

    /// Computes the [`state_digest`] of the rebuilt database.
    pub fn digest(&self, watcher: &mut dyn Watcher) -> Result<String, Error> {
        let mut stop = None;
        let mut go_on = |bytes| {
            watcher
                .step(Step::Hashed(bytes))
                .map_err(|error| io::Error::other(stop.insert(error).clone()))
        };
        let digest = state_digest(&self.database(), &mut go_on);
        digest.map_err(|error| stop.unwrap_or_else(|| self.local(error)))
    }

    pub(crate) fn run(&mut self, until: Until, watcher: &mut dyn Watcher) -> Result<(), Error> {
        loop {
            match self.step(until, watcher) {
                Ok(true) => {}
                Ok(false) => return self.commit(watcher),
                Err(mut error) => {
                    if let Error::Damaged(why) | Error::Key(why) | Error::Denied(why) = &mut error
                        && !self.has_diverged
                    {
                        let Mark { revision, time_ms, .. } = self.mark();
                        let time = format_time(time_ms);
                        *why += &format!("; the last moment before that is rev:{revision}, {time}");
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Applies the next batch of entries. Returns false if `until` has already been reached.
    fn step(&mut self, until: Until, watcher: &mut dyn Watcher) -> Result<bool, Error> {
        let Mark { index, revision, .. } = self.mark();
        let room = match until {
            // An entry raises the revision by one at the most.
            Until::Revision(last) => last.saturating_sub(revision).max(0) as u64,
            Until::Index(last) => last.saturating_sub(index),
        };
        if room == 0 {
            return Ok(false);
        }
        // Free the memory of a finished segment before the next is read.
        self.segment.take_if(|segment| segment.last_mark().index <= index);
        if self.segment.is_none() {
            self.segment = self.segments.next(index + 1)?;
        }
        let Some(Segment { header, entries }) = &self.segment else {
            let log = self.timeline.dir("log");
            return Err(Error::Damaged(format!(
                "the entries after {index} are missing from {log}"
            )));
        };
        let mark = header.marks[header.marks.partition_point(|mark| mark.index <= index)];
        let count = room.min(mark.index - index).min(BATCH_ENTRIES as u64);
        let entries = &entries[(index + 1 - header.first) as usize..][..count as usize];
        // Apply panics at an entry that no member could have committed.
        catch_unwind(AssertUnwindSafe(|| self.state.replay(entries))).map_err(|_| {
            Error::damaged(
                &self.timeline.segment(header.first),
                "this version of etch cannot apply one of its entries",
            )
        })?;
        // The last mark (timestamped log position) of a segment that was cut at its size limit only
        // repeats the previous mark's revision, which may be lower than the real revision.
        let is_exact = header.marks.last() != Some(&mark) || mark.revision > revision;
        self.check_revision(mark, is_exact, revision, watcher)?;
        self.time_ms = mark.time_ms;
        watcher.step(Step::Applied(count))?;
        watcher.step(Step::Marked(mark))?;
        if self.state.pending_bytes() >= COMMIT_BYTES {
            self.commit(watcher)?;
            let growth = self.backend.size_in_use().saturating_sub(self.compacted_size);
            if self.state.is_compacting() && growth >= COMPACTION_BYTES.max(self.compacted_size / 2)
            {
                self.compact(watcher)?;
            }
        }
        Ok(true)
    }

    /// Checks the replayed revision against the revision recorded in `mark`.
    ///
    /// A member that could not read a damaged key version may have applied an entry differently.
    /// From then on, transactions that compare revisions have different results in the replay.
    fn check_revision(
        &mut self,
        mark: Mark,
        is_exact: bool,
        before: i64,
        watcher: &mut dyn Watcher,
    ) -> Result<(), Error> {
        let Mark { index, revision, .. } = self.mark();
        if index < mark.index || revision == mark.revision || revision > mark.revision && !is_exact
        {
            return Ok(());
        }
        let why = format!(
            "after rev:{before} the replay differs from the member that has archived it: entry {index} gives revision \
             {revision}, not {}",
            mark.revision
        );
        // Only a sole voter keeps applying entries to damaged data. With several voters the
        // uploader may be wrong and the replay right, so only warn.
        let is_sole_voter = self.state.members().voters_and_learners().0.len() == 1;
        match (self.is_strict && is_sole_voter, std::mem::replace(&mut self.has_diverged, true)) {
            (true, _) => Err(Error::Damaged(why)),
            (false, false) => watcher.step(Step::Doubt(&why)),
            (false, true) => Ok(()),
        }
    }

    fn commit(&mut self, watcher: &mut dyn Watcher) -> Result<(), Error> {
        let (mut batch, revision) = self.state.take_commit();
        self.backend.commit(&mut batch).map_err(|error| self.local(error))?;
        self.state.committed(revision);
        let Some(reported) = self.reported else { return Ok(()) };
        self.reported = Some(self.mark().revision);
        let database = self.database();
        let local = |error| self.local(error);
        let mut rows = database.cursor(Bucket::Key).map_err(local)?;
        let mut row = rows.seek(&Revision::new(reported + 1, 0).encode()).map_err(local)?;
        while let Some((key, value)) = row {
            if let Some(((revision, _), kv)) = Revision::decode(key).zip(KeyValue::decode(value)) {
                watcher.step(Step::Changed(Change { key: kv.key, revision: revision.main }))?;
            }
            row = rows.next().map_err(local)?;
        }
        Ok(())
    }

    fn compact(&mut self, watcher: &mut dyn Watcher) -> Result<(), Error> {
        while self.state.is_compacting() {
            let step =
                self.state.compaction_step(COMPACTION_KEYS).map_err(|error| self.local(error))?;
            if !matches!(step, mvcc::Step::Again | mvcc::Step::Yields)
                || self.state.pending_changes() >= 10 * COMPACTION_KEYS
            {
                self.commit(watcher)?;
            }
            watcher.step(Step::Applied(0))?;
        }
        self.compacted_size = self.backend.size_in_use();
        Ok(())
    }

    /// Commits `changes`, finishes pending compactions, removes free space and closes the database.
    /// Without shrinking, the file could exceed a quota that the original cluster stayed within.
    /// Returns the file and its last commit.
    pub(crate) fn finish(
        mut self,
        changes: &mut Batch,
        watcher: &mut dyn Watcher,
    ) -> Result<(TempFile, Snapshot), Error> {
        let path = self.file.at.path.clone();
        let local = Error::local(&path);
        drop(self.state);
        self.backend.commit(changes).map_err(&local)?;
        // Reopen the state, because `changes` may have scheduled a compaction.
        self.state =
            State::open(self.backend.clone(), &state_config(&self.manifest)).map_err(&local)?;
        self.compact(watcher)?;
        self.commit(watcher)?;
        drop(self.state);
        for step in self.backend.shrink_steps() {
            step.map_err(&local)?;
            watcher.step(Step::Applied(0))?;
        }
        Ok((self.file, self.backend.snapshot()))
    }

    fn local(&self, error: io::Error) -> Error {
        Error::local(&self.file.at.path)(error)
    }
}

fn state_config(manifest: &Manifest) -> StateConfig {
    StateConfig {
        quota_bytes: 0,
        leases: LessorConfig { min_ttl: manifest.min_lease_ttl, ..LessorConfig::default() },
        persist_checkpoints: manifest.persist_checkpoints,
        max_learners: manifest.max_learners,
    }
}
