//! Uploads a member's committed log entries as segments.
//!
//! Committed entries are the same on all members, so any may upload. A segment is named by its first index and created
//! only if that name is free, so two uploaders cannot branch a timeline. The member that the last segment names uploads
//! the next one; the others stand by, and take over if their entries wait for too long.
//!
//! Rejected: an election over the peer ports would choose a member that reaches its peers, which
//! need not be one that reaches the store.

mod ancestry;
mod draft;
mod timeline;

use std::sync::Arc;

use bytes::Bytes;
use etch_api::pb::raftpb::Entry;
use etch_disk::wal::{Tail, WalError};
use etch_mutant::mutant;
use etch_raft_node::Position;

use self::draft::Draft;
use self::timeline::{KnownArchive, Lookup};
use crate::clock::{Reading, jumps_after};
use crate::format::Header;
use crate::{Archive, End, Error, Mark, Member, Note, Operation, Settings, Shared, Timeline};

/// How long beyond the upload interval an entry must wait before a standby member uploads it.
const TAKEOVER_MS: u64 = 4000;
/// The minimum interval at which a standby member polls the archive.
const STANDBY_POLL_MS: u64 = 2000;
/// The minimum interval between attempts to take over from an uploader that is slow but still
/// making progress. The store may be equally slow for all members.
const CONTEST_INTERVAL_MS: u64 = 5000;
/// How often the uploading member lists the archive's timelines again.
const RELIST_MS: u64 = 60_000;
/// How often a member that stands by, and does not upload, lists the archive's timelines again.
const STANDBY_RELIST_MS: u64 = 600_000;
/// The pause after a failure doubles up to this. It stays well below `timeline::GAP_TIMEOUT_MS`.
const BACKOFF_MAX_MS: u64 = 8000;
/// The longest pause between two steps of the uploader, except for the backoff after a failure.
const PAUSE_MAX_MS: u64 = 1000;
/// The pause before an upload is tried again, for example while applied entries are not yet in the
/// WAL.
const PAUSE_MIN_MS: u64 = 50;
/// Entries are read and compressed in pieces of this size, which fit into the CPU's cache.
const PIECE_BYTES: usize = 512 << 10;
/// The name of the object that is used to test whether the store honors conditional puts.
const PROBE: &str = "probe";

/// Uploads one member's committed log entries to the archive, or stands by while another member
/// does.
pub struct Uploader {
    archive: Archive,
    settings: Settings,
    shared: Arc<Shared>,
    tail: Tail,
    /// The buffers for the next segment. They are freed while the cluster has no writes.
    draft: Draft,
    is_probed: bool,
    /// Why the test object `PROBE` could not be written. A standby member writes nothing else, so
    /// only this error shows that the member lacks the permission to upload.
    probe_error: Option<Error>,
    known: KnownArchive,
    /// When the timelines were last listed; `None` at first and after a failure.
    listed_ms: Option<u64>,
    /// When the end of the archive was last read.
    checked_ms: u64,
    /// When the last attempt to upload a segment began.
    attempted_ms: u64,
    next_upload_ms: u64,
    next_contest_ms: u64,
    /// The member's applied index at the first call of `step`.
    started_at: Option<u64>,
    backoff_ms: u64,
    /// The timeline's ID and the first and last index of the last attempt to upload a segment.
    attempt: Option<(u64, u64, u64)>,
}

impl Uploader {
    /// Creates an uploader. The archive is not read until [`Self::step`] is called.
    pub fn new(archive: Archive, settings: Settings, shared: Arc<Shared>) -> Self {
        Self {
            archive,
            tail: Tail::new(&settings.wal_dir, 0),
            is_probed: settings.is_single_writer,
            probe_error: None,
            settings,
            shared,
            known: KnownArchive::default(),
            draft: Draft::default(),
            listed_ms: None,
            checked_ms: 0,
            attempted_ms: 0,
            next_upload_ms: 0,
            next_contest_ms: 0,
            started_at: None,
            backoff_ms: 0,
            attempt: None,
        }
    }

    /// Uploads a segment or polls the archive if either is due, and returns the milliseconds until
    /// the next step. `is_last` is for shutdown, and uploads the waiting entries immediately.
    pub fn step(&mut self, member: &dyn Member, is_last: bool) -> u64 {
        self.started_at.get_or_insert(self.shared.mark(member).index);
        let result = self.try_step(member, is_last);
        let error = result.as_ref().err().or(self.probe_error.as_ref());
        self.shared.set_error(error.cloned(), member.now_ms());
        match result {
            Ok(pause_ms) => {
                self.backoff_ms = 0;
                pause_ms
            }
            Err(error) => {
                member.note(Note::Failed(Operation::Segment, &error));
                self.listed_ms = None;
                self.known.failed();
                self.backoff_ms = (self.backoff_ms * 2).clamp(250, BACKOFF_MAX_MS);
                self.backoff_ms
            }
        }
    }

    fn try_step(&mut self, member: &dyn Member, is_last: bool) -> Result<u64, Error> {
        // A member whose data differs from the majority could record wrong revisions. Let another
        // member take over.
        if member.is_outvoted() {
            self.set_current(None);
            return Err(Error::Local("this member was outvoted, and uploads nothing".into()));
        }
        // This check sends no request to the store, so it is repeated without a growing pause.
        self.check_may_upload(member, false).inspect_err(|_| self.backoff_ms = 0)?;
        let now = member.now_ms();
        let idle = self.settings.interval_ms.min(PAUSE_MAX_MS);
        let due = self.due_ms().map(|due| if is_last { now } else { due });
        let is_due = due.is_some_and(|due| due <= now);
        // After a failed write of the test object, list as often as the uploader does, because each
        // listing retries that write.
        let relist = if self.is_uploader() || self.probe_error.is_some() {
            RELIST_MS.min(self.settings.base_interval_ms)
        } else {
            STANDBY_RELIST_MS
        };
        // Also poll periodically: in an idle cluster, a standby would otherwise not notice that the
        // uploader is gone.
        let is_stale = self.listed_ms.is_none_or(|at| now >= at + relist)
            || now >= self.checked_ms + RELIST_MS;
        if now > self.next_upload_ms + PAUSE_MAX_MS {
            self.draft = Draft::default();
        }
        if !is_due && !is_stale {
            return Ok(due.map_or(idle, |due| idle.min(due - now)));
        }
        if is_stale || !self.is_uploader() {
            let before = self.shared.figures().archived;
            self.checked_ms = now;
            if !is_stale && !is_last && self.shared.lock().current.is_some() {
                self.find_timeline(member, Lookup::Follow)?;
                if !self.is_needed(now, before) {
                    return Ok(idle);
                }
            }
            self.find_timeline(member, Lookup::All)?;
            self.show_life(member);
            if !(self.is_needed(now, before) || is_last || self.is_uploader()) {
                return Ok(idle);
            }
            self.next_contest_ms = member.now_ms() + CONTEST_INTERVAL_MS;
        }
        let Some((timeline, end)) = self.shared.lock().current.clone() else { return Ok(idle) };
        self.upload(member, &timeline, &end, is_last)?;
        Ok(self.due_ms().map_or(idle, |due| idle.min(due.saturating_sub(member.now_ms()))))
    }

    /// Calls [`Member::check_may_upload`], unless the member has already found its timeline.
    fn check_may_upload(&self, member: &dyn Member, is_foreign: bool) -> Result<(), Error> {
        match self.known.continued {
            Some(_) => Ok(()),
            None => member.check_may_upload(is_foreign).map_err(|e| Error::Refused(e.to_string())),
        }
    }

    /// Returns whether this standby member must take over uploading. `before` is the archived index
    /// at the previous poll.
    fn is_needed(&self, now: u64, before: u64) -> bool {
        let patience = self.settings.interval_ms + TAKEOVER_MS;
        let mut may_contest = now >= self.next_contest_ms;
        mutant!(SlowUploaderKept, may_contest = false);
        let is_overdue =
            self.shared.waiting_since_ms().is_some_and(|since| since + patience <= now);
        let is_uploader_stuck = || self.shared.figures().archived == before;
        is_overdue && (may_contest || is_uploader_stuck())
    }

    fn is_uploader(&self) -> bool {
        self.shared.figures().is_uploader
    }

    /// When the waiting entries are to be uploaded; `None` if there are none.
    fn due_ms(&self) -> Option<u64> {
        let since = self.shared.waiting_since_ms()?;
        let has_timeline = self.shared.lock().current.is_some();
        let base_index = self.shared.lock().base_index;
        let has_pending_base = self.shared.figures().archived < base_index;
        Some(match has_timeline {
            true if self.is_uploader() && has_pending_base => {
                self.next_upload_ms.min(self.attempted_ms + PAUSE_MIN_MS)
            }
            true if self.is_uploader() => self.next_upload_ms,
            true => (since + self.settings.interval_ms + TAKEOVER_MS)
                .max(self.checked_ms + STANDBY_POLL_MS),
            false => {
                self.checked_ms
                    + if self.known.is_blocked() { STANDBY_POLL_MS } else { PAUSE_MIN_MS * 5 }
            }
        })
    }

    /// Fails unless the store refuses to overwrite an object.
    fn probe(&mut self) -> Result<(), Error> {
        let create = || {
            self.archive.store.create(PROBE, Bytes::from_static(b"probe\n")).map_err(Error::store)
        };
        let overwrites = || Ok(!self.is_probed && create()? && create()?);
        let result: Result<bool, Error> = overwrites();
        self.probe_error = result.as_ref().err().cloned();
        if result? {
            return Err(Error::Refused(
                "the archive's store ignores conditional puts, so two members could overwrite each other's objects; \
                 give the archive to one member only, with --archive-single-writer"
                    .into(),
            ));
        }
        self.is_probed = true;
        Ok(())
    }

    fn upload(
        &mut self,
        member: &dyn Member,
        timeline: &Timeline,
        end: &End,
        is_last: bool,
    ) -> Result<(), Error> {
        let began = member.now_ms();
        self.attempted_ms = began;
        let position = self.shared.mark(member);
        let first = end.mark.index + 1;
        if position.index < first {
            return Ok(());
        }
        self.probe()?;
        // Without conditional puts, a timed-out request can arrive late and overwrite the object
        // that its retry wrote. Both requests must therefore contain the same entries.
        let repeated = self.attempt.filter(|&(id, from, _)| {
            self.settings.is_single_writer && (id, from) == (timeline.id, first)
        });
        let limit = repeated.map_or(position.index, |(.., last)| last.min(position.index));
        let bytes = if repeated.is_some() { usize::MAX } else { self.settings.segment_bytes };
        if !self.fill_draft(position, first, limit, bytes)? {
            self.known.dead_end = Some((timeline.id, end.mark.index));
            self.set_current(None);
            return Ok(());
        }
        let Some(last) = self.draft.last else {
            self.next_upload_ms = began + PAUSE_MIN_MS;
            return Ok(());
        };
        assert!(
            last <= position.index,
            "invariant I18: entry {last} is uploaded before it is applied"
        );
        let Position { index, revision, .. } = position;
        let now = Reading {
            mark: Mark { index, revision, time_ms: member.unix_ms() },
            at_ms: member.now_ms(),
        };
        let marks = self.marks(end.mark, last, now);
        let offset_ms = self.shared.lock().offset_ms.unwrap_or(now.offset_ms());
        let header = Header {
            timeline: timeline.id,
            first,
            previous: end.fingerprint.clone(),
            fingerprint: self.draft.fingerprint(&end.fingerprint),
            // A member that is shutting down does not take over the uploader role.
            uploader: if is_last { end.uploader } else { self.settings.identity.member },
            log_bytes: end.log_bytes + self.draft.data_bytes,
            marks: marks.iter().map(|reading| reading.mark).collect(),
            count: end.count + 1,
            previous_first: Some(end.segment),
            untimed: self.shared.lock().untimed.max(self.started_at.unwrap_or(0)),
            jumps: jumps_after(&end.jumps, (end.mark, offset_ms), &marks),
        };
        let next = End::after(&header);
        let object = self.draft.finish(&header, &self.archive.codec);
        let size = object.len() as u64;
        self.attempt = Some((timeline.id, first, last));
        if self.archive.store.create(&timeline.segment(first), object).map_err(Error::store)? {
            member.note(Note::Uploaded(size));
            let pause = if last < position.index { 0 } else { self.settings.interval_ms };
            self.next_upload_ms = began + pause;
            self.set_current(Some((timeline.clone(), next)));
            return Ok(());
        }
        // The segment already exists. Another member wrote it, or an earlier attempt of this member
        // did.
        self.next_upload_ms = began + PAUSE_MIN_MS;
        self.find_timeline(member, Lookup::End)
    }

    /// Fills the draft with the entries `first..=last`, as far as they are written, up to a size of
    /// about `bytes`. Returns `false` if the WAL does not reach back to `first`.
    fn fill_draft(
        &mut self,
        applied: Position,
        first: u64,
        last: u64,
        mut bytes: usize,
    ) -> Result<bool, Error> {
        self.draft.clear();
        let mut next = first;
        while next <= last && bytes > 0 {
            let Some(entries) = self.read(applied, next, last, bytes.min(PIECE_BYTES))? else {
                return Ok(next > first);
            };
            let count = entries.len() as u64;
            if count == 0 {
                break;
            }
            assert!(
                entries.iter().map(Entry::index).eq(next..next + count),
                "invariant I18: the segment does not continue the timeline at entry {next}"
            );
            next += count;
            bytes = bytes.saturating_sub(self.draft.add(entries).max(PIECE_BYTES));
        }
        Ok(true)
    }

    /// Returns the marks (timestamped log positions) for a segment with the entries after `before`
    /// up to the index `last`. `last` must not exceed the index of `now`.
    fn marks(&self, before: Mark, last: u64, now: Reading) -> Vec<Reading> {
        let inner = self.shared.lock();
        let all = || inner.marks.iter().copied().filter(|ours| ours.mark.index > before.index);
        let mut marks: Vec<Reading> = all().take_while(|ours| ours.mark.index < last).collect();
        let mut next = all().nth(marks.len()).unwrap_or(now);
        if next.mark.index != last {
            let revision = marks.last().map_or(before, |ours| ours.mark).revision;
            next.mark = Mark { index: last, revision, ..next.mark };
        }
        marks.push(next);
        marks
    }

    /// Reads the entries `first..=last` from the WAL, as far as they are written, up to a size of
    /// `bytes`. Returns `None` if the WAL does not reach back to `first`.
    fn read(
        &mut self,
        applied: Position,
        first: u64,
        last: u64,
        bytes: usize,
    ) -> Result<Option<Vec<Entry>>, Error> {
        self.tail.seek(first);
        match self.tail.read(&*self.settings.disk, (applied.index, applied.term), last, bytes) {
            Err(WalError::NotFound { .. }) => Ok(None),
            read => read.map(Some).map_err(|why| Error::Local(why.to_string())),
        }
    }

    fn set_current(&mut self, current: Option<(Timeline, End)>) {
        if let Some((timeline, end)) = &current {
            self.shared.archived(end.mark);
            self.known.continued = Some((timeline.clone(), end.clone()));
        }
        let us = self.settings.identity.member;
        let is_ours =
            |(_, end): &(Timeline, End)| end.uploader == us || self.settings.is_single_writer;
        let mut inner = self.shared.lock();
        inner.figures.is_uploader = current.as_ref().is_some_and(is_ours);
        inner.current = current;
    }
}
