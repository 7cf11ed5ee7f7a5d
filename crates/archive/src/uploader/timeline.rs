//! Finds the timeline that a member's history continues, or begins one. Not here: uploading (`uploader`).
//!
//! A member continues a timeline only after it has found that timeline's last entries in its own WAL.

use std::collections::BTreeSet;

use etch_disk::mutant;

use super::Uploader;
use crate::format::{Fingerprint, VERSION};
use crate::{End, Error, Mark, Member, Note, Reason, Timeline, Timelines, origin};

/// How long a member whose WAL does not reach back waits for another to go on, before it begins a timeline.
const GAP_TIMEOUT_MS: u64 = 20_000;
/// The same while the archive advances without reaching this member. It may be that of another cluster.
const CATCH_UP_TIMEOUT_MS: u64 = 600_000;
/// A revision that is this much higher than the archive's was raised by a restore or a recovery.
const RAISED: i64 = 500_000_000;

/// What an uploader has learned about the archive.
#[derive(Default)]
pub(super) struct Knowledge {
    timelines: Timelines,
    /// The last timeline that was this member's, and its end then.
    pub continued: Option<(Timeline, End)>,
    /// A timeline's ID and end, after which this member's WAL has a gap.
    pub dead_end: Option<(u64, u64)>,
    /// The IDs of the timelines of other histories, with their last revisions.
    different: BTreeSet<(u64, i64)>,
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
struct Obstacle {
    timeline: Timeline,
    /// `None` if it cannot be read.
    end: Option<Mark>,
}

impl Uploader {
    /// Sets the current timeline and its end, or none if the member has to wait.
    pub(super) fn find_timeline(
        &mut self,
        member: &dyn Member,
        relists: bool,
    ) -> Result<(), Error> {
        let had_timeline = self.shared.lock().current.is_some();
        if relists || !had_timeline {
            self.probe()?;
            self.known.timelines = self.archive.timelines()?;
            self.listed_ms = Some(member.now_ms());
        }
        let (timelines, cluster) = (self.known.timelines.clone(), self.settings.identity.cluster);
        let mut obstacle: Option<Obstacle> = None;
        for timeline in timelines.iter().rev().filter(|timeline| timeline.cluster == cluster) {
            let is_followed =
                |newer: &Obstacle| timelines.lineage(&newer.timeline).any(|t| t == timeline);
            if self.known.is_different(timeline) || obstacle.as_ref().is_some_and(is_followed) {
                continue;
            }
            let end = match self.read_end(timeline) {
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
            _ if had_timeline && !relists => Ok(()),
            Some(Obstacle { end: Some(end), .. }) if self.waits_for_others(member, *end) => Ok(()),
            _ => self.begin_timeline(member, obstacle),
        }
    }

    fn read_end(&self, timeline: &Timeline) -> Result<End, Error> {
        match self.known.continued.as_ref().filter(|(last, _)| last.id == timeline.id) {
            Some((_, end)) => match self.archive.end_from(timeline, end.segment + 1) {
                // It may only have been pruned meanwhile.
                Err(Error::Damaged(_)) => self.archive.end(timeline),
                later => Ok(later?.unwrap_or_else(|| end.clone())),
            },
            None => self.archive.end(timeline),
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
        self.shared.archived(end.index);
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
        // A member that is cut off, or was removed, knows too little.
        let Some(database) = member.linearize().then(|| member.database()).flatten() else {
            return Ok(());
        };
        let origin = origin(&database).map_err(|why| Error::Local(why.to_string()))?;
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
        let (parent, owns_parent, reason) = self.ancestry(start.revision, obstacle, origin);
        let timeline = Timeline {
            format: VERSION,
            number: self.known.timelines.last + 1,
            id: member.random(),
            cluster: self.settings.identity.cluster,
            parent,
            owns_parent,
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
        let json = serde_json::to_string_pretty(&timeline).expect("plain data") + "\n";
        let created = self.archive.store.create(&Timeline::name_of(timeline.number), json.into());
        // The loser of a race compares its history with the winner's next.
        if created.map_err(Error::store)? {
            member.note(Note::Began(&timeline));
            self.known.blocked_ms = None;
            self.known.timelines.last = timeline.number;
            self.known.timelines.all.push(timeline.clone());
            self.set_current(Some((timeline.clone(), End::of_empty(&timeline))));
        }
        Ok(())
    }

    /// The parent of a new timeline, whether it is surely this cluster's, and the reason.
    fn ancestry(
        &self,
        revision: i64,
        obstacle: Option<Obstacle>,
        origin: Option<u64>,
    ) -> (Option<u32>, bool, Reason) {
        let Knowledge { timelines, continued, different, .. } = &self.known;
        let by_id = |id| timelines.all.iter().find(|timeline| timeline.id == id);
        let was_ours = |timeline: &Timeline| {
            continued.as_ref().is_some_and(|(last, _)| last.id == timeline.id)
        };
        let mut candidates = Vec::new();
        if let Some(Obstacle { timeline, end }) = obstacle {
            let reason = match end {
                None => Some(Reason::Unreadable),
                Some(end) if revision >= end.revision + RAISED => Some(Reason::Restore),
                Some(end) => (revision >= end.revision).then_some(Reason::Gap),
            };
            candidates.extend(reason.map(|reason| (timeline.number, was_ours(&timeline), reason)));
        }
        // A recovery keeps the cluster's ID, and may have lost entries that the archive has.
        let recovered = different.iter().filter(|(_, last)| revision >= last + RAISED);
        let recovered = recovered.filter_map(|(id, _)| by_id(*id));
        candidates.extend(recovered.map(|timeline| (timeline.number, false, Reason::Restore)));
        // The cluster that this one was restored from may still run.
        candidates.extend(
            origin.and_then(by_id).map(|timeline| (timeline.number, false, Reason::Restore)),
        );
        match candidates.into_iter().max_by_key(|(number, is_sure, _)| (*number, *is_sure)) {
            Some((number, is_sure, reason)) => (Some(number), is_sure, reason),
            None if timelines.is_empty() => (None, false, Reason::First),
            None => (None, false, Reason::OtherCluster),
        }
    }
}
