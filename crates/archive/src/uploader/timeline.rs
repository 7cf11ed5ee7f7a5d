//! Finds the timeline that a member's history continues, or begins one. Not here: uploading (`uploader`), the
//! parent of a new one (`ancestry`).
//!
//! A member continues a timeline only after it has found that timeline's last entries in its own WAL.

use std::collections::BTreeSet;

use etch_disk::mutant;

use super::Uploader;
use super::ancestry::RAISED;
use crate::format::{Fingerprint, VERSION};
use crate::restore::Origin;
use crate::{End, Error, Mark, Member, Note, Reason, Timeline, Timelines};

/// How long a member whose WAL does not reach back waits for another to go on, before it begins a timeline.
const GAP_TIMEOUT_MS: u64 = 20_000;
/// The same while the archive advances without reaching this member. It may be that of another cluster.
const CATCH_UP_TIMEOUT_MS: u64 = 600_000;
/// A standby gets up to this many segments by their names, if they have at most these entries. A listing costs as much
/// as twelve such requests.
const FOLLOWED_SEGMENTS: usize = 10;
const FOLLOWED_ENTRIES: u64 = 2000;
const FOLLOW_TIMEOUT_MS: u64 = 1000;

/// How thoroughly the archive is read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lookup {
    /// The segments after the known end. A pruned one looks like the end, so this is not enough for an upload.
    Follow,
    /// The last segment of the known timeline.
    End,
    /// The timelines too.
    All,
}

/// What an uploader has learned about the archive.
#[derive(Default)]
pub(super) struct Knowledge {
    pub timelines: Timelines,
    /// The last timeline that was this member's, and its end then.
    pub continued: Option<(Timeline, End)>,
    /// A timeline's ID and end, after which this member's WAL has a gap.
    pub dead_end: Option<(u64, u64)>,
    /// The IDs of the timelines of other histories, with their last revisions.
    pub different: BTreeSet<(u64, i64)>,
    /// Since when this member cannot go on though the store works, and since when the archive has not advanced.
    blocked_ms: Option<(u64, u64)>,
    /// The last timeline that this member has tried to begin.
    attempt: Option<Timeline>,
}

impl Knowledge {
    /// The store has failed, perhaps for the other members too.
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

/// What the end of a timeline is to this member's history.
enum Verdict {
    Same,
    Different,
    /// The member has to catch up first.
    Later,
    /// Its WAL lacks the entries.
    Unknown,
}

/// The newest timeline that may be this member's, but that it cannot continue.
pub(super) struct Obstacle {
    pub timeline: Timeline,
    /// `None` if it cannot be read.
    pub end: Option<Mark>,
}

impl Uploader {
    /// Sets the current timeline and its end, or none if the member has to wait.
    pub(super) fn find_timeline(
        &mut self,
        member: &dyn Member,
        lookup: Lookup,
    ) -> Result<(), Error> {
        let lookup = if self.shared.lock().current.is_some() { lookup } else { Lookup::All };
        if lookup == Lookup::All {
            self.list_timelines(member)?;
        }
        let (timelines, cluster) = (self.known.timelines.clone(), self.settings.identity.cluster);
        let mut obstacle: Option<Obstacle> = None;
        for timeline in timelines.iter().rev().filter(|timeline| timeline.cluster == cluster) {
            let is_followed =
                |newer: &Obstacle| timelines.lineage(&newer.timeline).any(|t| t == timeline);
            if self.known.is_different(timeline) || obstacle.as_ref().is_some_and(is_followed) {
                continue;
            }
            let end = match self.read_end(member, timeline, lookup) {
                Ok(end) => end,
                // A new timeline under a mistyped key would leave the operator with a backup that it cannot read.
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
            // Another member may have begun the next timeline.
            _ if lookup != Lookup::All => Ok(()),
            Some(Obstacle { end: Some(end), .. }) if self.waits_for_others(member, *end) => Ok(()),
            _ => self.begin_timeline(member, obstacle),
        }
    }

    fn list_timelines(&mut self, member: &dyn Member) -> Result<(), Error> {
        // A full store refuses the probe, and only a member that knows its timeline can prune.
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
        Ok(())
    }

    /// Writes an entry if a restored copy would otherwise pass for the successor of this idle cluster.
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
        let (archive, continued) = (&self.archive, self.known.continued.clone());
        let Some((_, mut end)) = continued.filter(|(last, _)| last.id == timeline.id) else {
            return archive.end(timeline);
        };
        if lookup == Lookup::Follow && member.position().index <= end.mark.index + FOLLOWED_ENTRIES
        {
            let deadline = member.now_ms() + FOLLOW_TIMEOUT_MS;
            for _ in (0..FOLLOWED_SEGMENTS).take_while(|_| member.now_ms() < deadline) {
                let first = end.mark.index + 1;
                // Some policies deny the request for a missing object.
                let Ok(object) = archive.get(&timeline.segment(first)) else { break };
                let Some(object) = object else { return Ok(end) };
                let Ok(segment) = archive.segment(timeline, first, Some(object)) else { break };
                end = End::after(&segment);
            }
        }
        match archive.count_segments(timeline, end.segment..=u64::MAX)?.1.unwrap_or(0) {
            last if last == end.segment => Ok(end),
            // It has vanished, unless the listing is out of date.
            0 => archive.read_segment(timeline, end.segment).map(|_| end),
            last => match archive.read_segment(timeline, last) {
                // It may only have been pruned meanwhile.
                Err(Error::Damaged(_)) => archive.end(timeline),
                segment => Ok(End::after(&segment?)),
            },
        }
    }

    fn compare(
        &mut self,
        member: &dyn Member,
        timeline: &Timeline,
        end: &End,
    ) -> Result<Verdict, Error> {
        let (index, from) = (end.mark.index, end.fingerprint.from);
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
        // The archive has only committed entries, and it was read before the read index.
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

    /// Whether another member may still continue a timeline that has this end.
    fn waits_for_others(&mut self, member: &dyn Member, end: Mark) -> bool {
        let (now, has_advanced) = (member.now_ms(), end.index > self.shared.figures().archived);
        self.shared.archived(end);
        let (blocked, stalled) = self.known.blocked_ms.get_or_insert((now, now));
        if has_advanced {
            *stalled = now;
        }
        let Some(waiting) = self.shared.waiting_since_ms() else { return true };
        let timeout = GAP_TIMEOUT_MS + self.settings.interval_ms;
        !member.is_alone()
            && member.position().revision < end.revision + RAISED
            && now < waiting.max(*stalled) + timeout
            && now < waiting.max(*blocked) + timeout + CATCH_UP_TIMEOUT_MS
    }

    fn begin_timeline(
        &mut self,
        member: &dyn Member,
        obstacle: Option<Obstacle>,
    ) -> Result<(), Error> {
        self.probe()?;
        // A member that is cut off, or was removed, knows too little.
        let Some(database) = member.linearize().then(|| member.database()).flatten() else {
            return Ok(());
        };
        let origin = Origin::read(&database).map_err(|why| Error::Local(why.to_string()))?;
        drop(database);
        let position = member.position();
        let start =
            Mark { index: position.index, revision: position.revision, time_ms: member.unix_ms() };
        let mut fingerprint = Fingerprint::default();
        // The WAL may begin shortly before the position.
        for back in [64, 8, 4, 2, 1, 0] {
            match self.read_all(member, start.index.saturating_sub(back).max(1), start.index)? {
                Err(Verdict::Later) => return Ok(()),
                Err(_) => continue,
                Ok(found) => fingerprint = found,
            }
            break;
        }
        let (parent, owns_parent, reason) =
            self.known.ancestry(start.revision, &self.settings, obstacle, origin);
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
        // Without conditional puts, a request that has timed out can still replace the object of its retry.
        self.known
            .attempt
            .take_if(|last| !self.settings.is_single_writer || last.number != timeline.number);
        let timeline = self.known.attempt.get_or_insert(timeline).clone();
        // The loser of a race compares its history with the winner's next.
        if self.archive.create_timeline(&timeline)? {
            member.note(Note::Began(&timeline));
            self.known.blocked_ms = None;
            self.known.timelines.last = timeline.number;
            self.known.timelines.all.push(timeline.clone());
            self.set_current(Some((timeline.clone(), End::of_empty(&timeline))));
        }
        Ok(())
    }

    /// See [`Timeline::parent_end`].
    fn parent_end(&self, parent: Option<u32>, start: Mark) -> Result<Option<u64>, Error> {
        let Some(parent) = self.known.timelines.iter().find(|t| Some(t.number) == parent) else {
            return Ok(None);
        };
        // After a recovery, a former member may still upload entries that this one has.
        let shared = if parent.cluster == self.settings.identity.cluster { start.index } else { 0 };
        match self.archive.end(parent) {
            Err(error) if !error.is_unreadable() => Err(error),
            end => Ok(end.ok().map(|end| end.mark.index.max(shared))),
        }
    }
}
