//! Finds the timeline that matches a member's log, or starts a new timeline.
//!
//! A member continues a timeline only after it has found that timeline's last entries in its own WAL.

use std::collections::BTreeSet;

use etch_mutant::mutant;

use super::Uploader;
use crate::format::{Fingerprint, VERSION};
use crate::origin::Origin;
use crate::{End, Error, Mark, Member, Note, Reason, Timeline, Timelines};

/// How long a member whose WAL does not reach back to the end of the archive waits for another
/// member to continue the timeline, before it starts a new timeline.
const GAP_TIMEOUT_MS: u64 = 20_000;
/// How much longer the member waits while the timeline advances but does not reach the member's
/// WAL. The wait is bounded because the timeline may belong to another cluster.
const CATCH_UP_TIMEOUT_MS: u64 = 600_000;
/// A standby member that is at most `FOLLOWED_ENTRIES` ahead of the known end fetches up to this
/// many segments by name, instead of listing them. One LIST request costs as much as twelve GETs.
const FOLLOWED_SEGMENTS: usize = 10;
const FOLLOWED_ENTRIES: u64 = 2000;
const FOLLOW_TIMEOUT_MS: u64 = 1000;

/// How thoroughly the archive is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    /// Fetch the segments after the known end by name. A pruned segment looks like the end of the
    /// timeline, so this is not enough before an upload.
    Follow,
    /// List the segments of the known timeline to find the last one.
    End,
    /// List the timelines as well as the segments.
    All,
}

/// What an uploader has learned about the archive.
#[derive(Default)]
pub(super) struct KnownArchive {
    pub timelines: Timelines,
    /// The last timeline that matched this member's log, and its end at that time.
    pub continued: Option<(Timeline, End)>,
    /// The ID and last index of a timeline that this member cannot continue, because its WAL lacks
    /// the next entry.
    pub dead_end: Option<(u64, u64)>,
    /// The IDs and last revisions of the timelines that do not match this member's log.
    pub different: BTreeSet<(u64, i64)>,
    /// The time since which this member has been unable to continue a timeline although the store
    /// works, and the time since which that timeline has not advanced.
    blocked_ms: Option<(u64, u64)>,
    /// The last timeline that this member has tried to begin.
    attempt: Option<Timeline>,
}

impl KnownArchive {
    /// Restarts the wait for other members after a store failure, which may have blocked them too.
    pub fn failed(&mut self) {
        self.blocked_ms = None;
    }

    pub fn is_blocked(&self) -> bool {
        self.blocked_ms.is_some()
    }

    /// The number of this member's last timeline, if the archive no longer has it.
    pub fn vanished(&self) -> Option<u32> {
        let (ours, _) = self.continued.as_ref()?;
        let Timelines { all, deleted, .. } = &self.timelines;
        (!all.contains(ours) && !deleted.contains(&ours.number)).then_some(ours.number)
    }

    fn is_different(&self, timeline: &Timeline) -> bool {
        self.different.iter().any(|(id, _)| *id == timeline.id)
    }
}

/// The result of comparing a timeline's last entries with this member's log.
enum Verdict {
    Same,
    Different,
    /// The comparison must be repeated later, because the member has not caught up or has not yet
    /// written the entries to its WAL.
    Later,
    /// The member's WAL lacks the entries to compare.
    Unknown,
}

/// The newest timeline that may belong to this member's cluster, but that the member cannot
/// continue.
pub(super) struct Obstacle {
    pub timeline: Timeline,
    /// The end of the timeline, or `None` if the end is unreadable.
    pub end: Option<Mark>,
}

impl Uploader {
    /// Finds the archive's timeline that matches this member's log, and makes it the current
    /// timeline. If none matches, starts a new timeline, or leaves no current timeline while the
    /// member has to wait.
    pub(super) fn find_timeline(
        &mut self,
        member: &dyn Member,
        lookup: Lookup,
    ) -> Result<(), Error> {
        let lookup = if self.shared.lock().current.is_some() { lookup } else { Lookup::All };
        if lookup == Lookup::All {
            self.list_timelines(member)?;
        }
        let timelines = self.known.timelines.clone();
        let cluster = self.settings.identity.cluster;
        let mut obstacle: Option<Obstacle> = None;
        for timeline in timelines.iter().rev().filter(|timeline| timeline.cluster == cluster) {
            let is_followed =
                |newer: &Obstacle| timelines.lineage(&newer.timeline).any(|t| t == timeline);
            if self.known.is_different(timeline) || obstacle.as_ref().is_some_and(is_followed) {
                continue;
            }
            let end = match self.read_end(member, timeline, lookup) {
                Ok(end) => end,
                // Do not start a new timeline: with a wrong key, the operator could not read the
                // new backup.
                Err(error @ Error::Key(_)) if timeline.is_encrypted && obstacle.is_none() => {
                    return Err(error);
                }
                Err(error) if error.is_unreadable() => {
                    obstacle.get_or_insert(Obstacle { timeline: timeline.clone(), end: None });
                    continue;
                }
                Err(error) => return Err(error),
            };
            match self.compare(member, timeline, &end)? {
                Verdict::Same => {
                    if self.known.continued.as_ref().is_none_or(|(last, _)| last.id != timeline.id)
                    {
                        member.note(Note::Continues(timeline));
                    }
                    self.known.blocked_ms = None;
                    self.set_current(Some((timeline.clone(), end)));
                    return Ok(());
                }
                Verdict::Later => {
                    self.set_current(None);
                    return Ok(());
                }
                Verdict::Different => {
                    self.known.different.insert((timeline.id, end.mark.revision));
                }
                Verdict::Unknown => {
                    obstacle.get_or_insert(Obstacle {
                        timeline: timeline.clone(),
                        end: Some(end.mark),
                    });
                }
            }
        }
        self.set_current(None);
        match &obstacle {
            // List the timelines before starting one, because another member may already have done
            // so.
            _ if lookup != Lookup::All => Ok(()),
            Some(Obstacle { end: Some(end), .. }) if self.waits_for_others(member, *end) => Ok(()),
            _ => self.begin_timeline(member, obstacle),
        }
    }

    fn list_timelines(&mut self, member: &dyn Member) -> Result<(), Error> {
        // Continue if the probe cannot be written. The store may be full, and the member must find
        // its timeline before it can prune.
        let failure = self.probe().err();
        if let Some(error @ Error::Refused(_)) = failure {
            return Err(error);
        }
        let before = self.known.vanished();
        self.known.timelines =
            self.archive.timelines().map_err(|error| failure.unwrap_or(error))?;
        self.listed_ms = Some(member.now_ms());
        if let Some(number) = self.known.vanished().filter(|_| before.is_none()) {
            member.note(Note::Lost(&format!("timeline {number} has vanished")));
        }
        let is_foreign = self.known.timelines.are_foreign(self.settings.identity.cluster);
        self.check_may_upload(member, is_foreign)
    }

    /// Commits a no-op entry if a copy of this cluster has been restored from the end of its
    /// timeline. Otherwise the copy would look like the successor of this idle cluster.
    pub(super) fn show_life(&self, member: &dyn Member) {
        let Some((ours, _)) = self.shared.lock().current.clone() else { return };
        let index = member.position().index;
        let follows =
            |copy: &Timeline| copy.parent == Some(ours.number) && copy.parent_end >= Some(index);
        if self.known.timelines.iter().any(follows) {
            member.propose_noop();
        }
    }

    fn read_end(
        &self,
        member: &dyn Member,
        timeline: &Timeline,
        lookup: Lookup,
    ) -> Result<End, Error> {
        let archive = &self.archive;
        let continued = self.known.continued.clone();
        let Some((_, mut end)) = continued.filter(|(last, _)| last.id == timeline.id) else {
            return archive.end(timeline);
        };
        if lookup == Lookup::Follow && member.position().index <= end.mark.index + FOLLOWED_ENTRIES
        {
            let deadline = member.now_ms() + FOLLOW_TIMEOUT_MS;
            for _ in (0..FOLLOWED_SEGMENTS).take_while(|_| member.now_ms() < deadline) {
                let first = end.mark.index + 1;
                // Some bucket policies deny a GET of a missing object. Fall back to listing.
                let Ok(object) = archive.get(&timeline.segment(first)) else { break };
                let Some(object) = object else { return Ok(end) };
                let Ok(segment) = archive.segment(timeline, first, Some(object)) else { break };
                end = End::after(&segment.header);
            }
        }
        match archive.count_segments(timeline, end.segment..=u64::MAX)?.1.unwrap_or(0) {
            last if last == end.segment => Ok(end),
            // The last known segment is not listed. Read it directly, in case the listing is stale.
            0 => archive.read_segment(timeline, end.segment).map(|_| end),
            last => match archive.read_segment(timeline, last) {
                // The segment may just have been pruned, so search for the end again.
                Err(Error::Damaged(_)) => archive.end(timeline),
                segment => Ok(End::after(&segment?.header)),
            },
        }
    }

    fn compare(
        &mut self,
        member: &dyn Member,
        timeline: &Timeline,
        end: &End,
    ) -> Result<Verdict, Error> {
        let index = end.mark.index;
        let from = end.fingerprint.from;
        if self.known.dead_end == Some((timeline.id, index)) {
            return Ok(Verdict::Unknown);
        }
        if self
            .known
            .continued
            .as_ref()
            .is_some_and(|(last, known)| last.id == timeline.id && known == end)
        {
            return Ok(Verdict::Same);
        }
        if member.position().index < index && !member.linearize() {
            return Ok(Verdict::Later);
        }
        // The archive holds only committed entries, and was read before the read index was
        // obtained. If the member is still behind the archive, the timeline belongs to another
        // history.
        let position = member.position();
        if position.index < index {
            return Ok(Verdict::Different);
        }
        mutant!(TimelineByClusterId, return Ok(Verdict::Same));
        if from == 0 {
            return Ok(Verdict::Unknown);
        }
        Ok(match self.read_all(member, from, index)? {
            Err(verdict) => verdict,
            Ok(ours) if ours == end.fingerprint => Verdict::Same,
            Ok(_) => Verdict::Different,
        })
    }

    /// The fingerprint of this member's entries from `first` to `last`, which it has applied.
    fn read_all(
        &mut self,
        member: &dyn Member,
        mut first: u64,
        last: u64,
    ) -> Result<Result<Fingerprint, Verdict>, Error> {
        let mut fingerprint = Fingerprint::default();
        while first <= last {
            match self.read(member.position(), first, last, self.settings.segment_bytes)? {
                None => return Ok(Err(Verdict::Unknown)),
                Some(entries) if entries.is_empty() => return Ok(Err(Verdict::Later)),
                Some(entries) => {
                    fingerprint = fingerprint.after(&entries);
                    first += entries.len() as u64;
                }
            }
        }
        Ok(Ok(fingerprint))
    }

    /// Returns whether to keep waiting for another member to continue the timeline that ends at
    /// `end`.
    fn waits_for_others(&mut self, member: &dyn Member, end: Mark) -> bool {
        let now = member.now_ms();
        let has_advanced = end.index > self.shared.figures().archived;
        self.shared.archived(end);
        let (blocked, stalled) = self.known.blocked_ms.get_or_insert((now, now));
        if has_advanced {
            *stalled = now;
        }
        let Some(waiting) = self.shared.waiting_since_ms() else { return true };
        let timeout = GAP_TIMEOUT_MS + self.settings.interval_ms;
        !member.is_alone()
            && member.last_raise().revision <= end.revision
            && now < waiting.max(*stalled) + timeout
            && now < waiting.max(*blocked) + timeout + CATCH_UP_TIMEOUT_MS
    }

    fn begin_timeline(
        &mut self,
        member: &dyn Member,
        obstacle: Option<Obstacle>,
    ) -> Result<(), Error> {
        self.probe()?;
        // A partitioned or removed member may have stale data, and must not start a timeline.
        let Some(database) = member.linearize().then(|| member.database()).flatten() else {
            return Ok(());
        };
        let origin = Origin::read(&database).map_err(|why| Error::Local(why.to_string()))?;
        drop(database);
        let position = member.position();
        let start =
            Mark { index: position.index, revision: position.revision, time_ms: member.unix_ms() };
        let mut fingerprint = Fingerprint::default();
        // Fingerprint the last entries. Try fewer of them if the WAL does not reach back far
        // enough.
        for back in [64, 8, 4, 2, 1, 0] {
            match self.read_all(member, start.index.saturating_sub(back).max(1), start.index)? {
                Err(Verdict::Later) => return Ok(()),
                Err(_) => continue,
                Ok(found) => fingerprint = found,
            }
            break;
        }
        let (parent, owns_parent, reason) = self.known.ancestry(
            start.revision,
            &member.last_raise(),
            &self.settings,
            obstacle,
            origin,
        );
        let parent_end = self.parent_end(parent.filter(|_| reason == Reason::Restore), start)?;
        let timeline = Timeline {
            format: VERSION,
            number: self.known.timelines.last.max(self.known.vanished().unwrap_or(0)) + 1,
            id: member.random(),
            cluster: self.settings.identity.cluster,
            parent,
            owns_parent,
            parent_end,
            reason,
            is_encrypted: self.archive.codec.is_encrypted(),
            start,
            fingerprint,
            uploader: self.settings.identity.member,
        };
        // Without conditional puts, a timed-out request can arrive late and overwrite the object
        // that its retry wrote. The retry therefore sends the same description.
        self.known
            .attempt
            .take_if(|last| !self.settings.is_single_writer || last.number != timeline.number);
        let timeline = self.known.attempt.get_or_insert(timeline).clone();
        // If another member took the number first, the next step compares this member's log with
        // that timeline.
        if self.archive.create_timeline(&timeline)? {
            member.note(Note::Began(&timeline));
            self.known.blocked_ms = None;
            self.known.timelines.last = timeline.number;
            self.known.timelines.all.push(timeline.clone());
            self.set_current(Some((timeline.clone(), End::of_empty(&timeline))));
        }
        Ok(())
    }

    /// Computes [`Timeline::parent_end`] for a new timeline that begins at `start`.
    fn parent_end(&self, parent: Option<u32>, start: Mark) -> Result<Option<u64>, Error> {
        let Some(parent) = self.known.timelines.iter().find(|t| Some(t.number) == parent) else {
            return Ok(None);
        };
        // After a recovery, a former member may still upload entries that this member also has.
        // Those entries do not count as a fork.
        let shared = if parent.cluster == self.settings.identity.cluster { start.index } else { 0 };
        match self.archive.end(parent) {
            Err(error) if !error.is_unreadable() => Err(error),
            end => Ok(end.ok().map(|end| end.mark.index.max(shared))),
        }
    }
}
