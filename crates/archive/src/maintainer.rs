//! Takes bases, runs trial restores and prunes, on the member that uploads the segments. The others step in when such
//! work is long overdue, or a base is disputed. Not here: the work itself (`base`, `trial`, `prune`).

use std::sync::Arc;

use etch_disk::mutant;

use crate::format::Manifest;
use crate::{
    Archive, Base, End, Error, Findings, Member, Note, Operation, Scope, Settings, Shared, Step,
    Timeline, Trial, Workspace,
};

/// A base is also taken when the log since the last one is larger than this and than the database.
const LOG_BYTES_MIN: u64 = 64 << 20;
/// How long work is overdue before a member does it that does not upload segments.
const TAKEOVER_MS: u64 = 1_800_000;
/// How often the bases and trials are listed again: while some work seems due, and otherwise.
const DUE_RELIST_MS: u64 = 10_000;
const RELIST_MS: u64 = 600_000;
const PRUNE_INTERVAL_MS: u64 = 3_600_000;
/// A failed trial is repeated on a new base after this part of the interval.
const RETRIES_PER_INTERVAL: u64 = 24;
/// The backoff after a failure. Each attempt may copy the whole database.
const BACKOFF_MIN_MS: u64 = 2000;
const BACKOFF_MAX_MS: u64 = 1_800_000;
const PAUSE_MS: u64 = 500;

/// The maintainer of one member.
pub struct Maintainer {
    archive: Archive,
    settings: Settings,
    shared: Arc<Shared>,
    listing: Option<Listing>,
    /// A base whose database is uploaded, and whose manifest waits for the segments.
    pending: Option<Manifest>,
    next_prune_ms: u64,
    /// The member has uploaded entries with damaged data since its last base, and may have applied them differently.
    was_damaged: bool,
    /// For each operation: when it may be tried again, and the last backoff.
    retries: [(u64, u64); Operation::ALL.len()],
}

/// What the member's timeline had at some time.
struct Listing {
    timeline: u64,
    at_ms: u64,
    /// The newest base, and the size of the log at which the next is due.
    newest: Option<(Base, u64)>,
    last_trial: Option<Trial>,
    /// See [`Findings::disputed`].
    is_disputed: bool,
    /// Whether this member has taken one of the bases after the last good one.
    has_later_base: bool,
}

impl Maintainer {
    /// A maintainer that knows nothing of the archive yet.
    pub fn new(archive: Archive, settings: Settings, shared: Arc<Shared>) -> Self {
        Self {
            archive,
            settings,
            shared,
            listing: None,
            pending: None,
            next_prune_ms: 0,
            was_damaged: false,
            retries: Default::default(),
        }
    }

    /// Does one piece of work that is due, and returns the time until the next step.
    pub fn step(&mut self, member: &dyn Member) -> u64 {
        let Some(current) = self.shared.lock().current.clone() else { return PAUSE_MS };
        let (now, timeline) = (member.now_ms(), &current.0);
        self.pending.take_if(|pending| pending.timeline != timeline.id);
        self.listing.take_if(|listing| listing.timeline != timeline.id);
        self.was_damaged =
            self.shared.figures().is_uploader && (self.was_damaged || member.check_data().is_err());
        let due = self.due(member, &current.1);
        let since = self.note_due(now, due);
        let is_ours = self.shared.figures().is_uploader
            || self.is_witness(member)
            || since.is_some_and(|since| now >= since + TAKEOVER_MS);
        let max_age = match (due, is_ours) {
            (None, _) => RELIST_MS,
            (Some(_), false) => DUE_RELIST_MS,
            // Another member may have done the work.
            (Some(_), true) => PAUSE_MS,
        };
        let is_stale = self.listing.as_ref().is_none_or(|listing| now > listing.at_ms + max_age);
        let prunes = is_ours && self.settings.retention_ms > 0 && now >= self.next_prune_ms;
        let may = |operation: Operation| now >= self.retries[operation as usize].0;
        let (operation, result) = match (&self.pending, due.filter(|due| may(*due))) {
            (Some(_), _) if may(Operation::Base) => {
                (Operation::Base, self.complete_base(member, &current))
            }
            (Some(_), _) => return PAUSE_MS,
            (_, doable) if is_stale && doable == due && may(Operation::Segment) => {
                (Operation::Segment, self.list(member, timeline))
            }
            (_, Some(Operation::Base)) if is_ours && !is_stale => {
                (Operation::Base, self.begin_base(member, &current))
            }
            (_, Some(Operation::Verify)) if is_ours && !is_stale => {
                (Operation::Verify, self.verify(member, timeline))
            }
            _ if prunes && may(Operation::Prune) => {
                (Operation::Prune, self.prune(member, timeline))
            }
            _ => return PAUSE_MS,
        };
        let (retry_ms, backoff) = &mut self.retries[operation as usize];
        match result {
            Ok(()) if self.pending.is_some() => return PAUSE_MS,
            Ok(()) | Err(Error::Interrupted) => *backoff = 0,
            Err(error) => {
                member.note(Note::Failed(operation, &error));
                // Listing and a manifest cost little.
                let is_cheap = operation == Operation::Segment || self.pending.is_some();
                *backoff = (*backoff * 2)
                    .clamp(BACKOFF_MIN_MS, if is_cheap { DUE_RELIST_MS } else { BACKOFF_MAX_MS });
                *retry_ms = member.now_ms() + *backoff;
            }
        }
        0
    }

    /// Whether a base of this member could settle a dispute: it agrees either with the replay or with the suspect base.
    fn is_witness(&self, member: &dyn Member) -> bool {
        let is_needed = |listing: &Listing| listing.is_disputed && !listing.has_later_base;
        self.listing.as_ref().is_some_and(is_needed) && member.is_compared()
    }

    /// The work that is due, by the last listing.
    fn due(&self, member: &dyn Member, end: &End) -> Option<Operation> {
        let (listing, now) = (self.listing.as_ref()?, member.unix_ms());
        let Some((base, log_bytes)) = listing.newest else { return Some(Operation::Base) };
        if self.is_witness(member) || self.was_damaged && member.check_data().is_ok() {
            return Some(Operation::Base);
        }
        let has_changed = member.position().index > base.index || listing.is_disputed;
        let interval = self.settings.verify_interval_ms;
        let trial_ms = match &listing.last_trial {
            None => 0,
            // Another base of the same file would only differ again.
            Some(Trial { time_ms, base: tried, .. }) if listing.is_disputed => {
                let next_ms = if base > *tried { base.time_ms } else { u64::MAX };
                next_ms.clamp(time_ms + interval / RETRIES_PER_INTERVAL, time_ms + interval)
            }
            Some(Trial { failure: Some(_), base: failed, .. }) if base <= *failed => {
                return Some(Operation::Base);
            }
            Some(Trial { failure: Some(_), time_ms, .. }) => {
                time_ms + interval / RETRIES_PER_INTERVAL
            }
            Some(Trial { time_ms, .. }) => time_ms + interval,
        };
        let verifies = interval > 0 && now >= trial_ms;
        // A trial ends at the live state.
        let is_old = now >= base.time_ms + self.settings.base_interval_ms
            || verifies && base.time_ms < trial_ms;
        // Bases must not delay a trial for ever, nor a trial that cannot run the bases.
        let is_trial_next =
            verifies && base.time_ms >= trial_ms && self.retries[Operation::Verify as usize].1 == 0;
        if has_changed && (is_old || end.log_bytes > log_bytes) && !is_trial_next {
            return Some(Operation::Base);
        }
        verifies.then_some(Operation::Verify)
    }

    /// Publishes since when work is due, and returns that time.
    fn note_due(&self, now: u64, due: Option<Operation>) -> Option<u64> {
        let since = &mut self.shared.lock().figures.due_since_ms;
        if self.listing.is_some() {
            *since = due.map(|_| since.unwrap_or(now));
        }
        *since
    }

    fn list(&mut self, member: &dyn Member, timeline: &Timeline) -> Result<(), Error> {
        let (bases, mut trials) = (self.archive.bases(timeline)?, self.archive.trials(timeline)?);
        let newest = match bases.last().map(|base| self.archive.manifest(timeline, base)) {
            Some(Ok(manifest)) => {
                Some((manifest.base, manifest.log_bytes + manifest.size.max(LOG_BYTES_MIN)))
            }
            Some(Err(error)) if !matches!(error, Error::Damaged(_)) => return Err(error),
            _ => None,
        };
        let (oldest, timelines) =
            (self.archive.oldest_base(timeline, &bases)?, self.archive.timelines()?);
        let is_foreign =
            |other: &&Timeline| !timelines.lineage(timeline).any(|ours| ours == *other);
        let passed = trials.iter().rfind(|trial| trial.failure.is_none());
        let findings = Findings::of(&trials);
        let later = || bases.iter().filter(|base| Some(**base) > findings.good);
        let figures = &mut self.shared.lock().figures;
        figures.suspect_bases = later().filter(|base| findings.is_suspect(base)).count();
        figures.last_base_ms = newest.map_or(0, |(base, _)| base.time_ms);
        figures.last_verified_ms = passed.map_or(0, |trial| trial.time_ms);
        let failed = trials.iter().rfind(|trial| trial.failure.is_some());
        figures.last_failure_ms = failed.map_or(0, |trial| trial.time_ms);
        figures.oldest_ms = oldest.map_or(0, |base| base.time_ms);
        figures.foreign_timelines = timelines.iter().filter(is_foreign).count();
        self.listing = Some(Listing {
            timeline: timeline.id,
            at_ms: member.now_ms(),
            newest,
            last_trial: trials.pop(),
            is_disputed: findings.disputed().is_some(),
            has_later_base: later().any(|base| base.member == self.settings.identity.member),
        });
        Ok(())
    }

    fn begin_base(&mut self, member: &dyn Member, current: &(Timeline, End)) -> Result<(), Error> {
        let (manifest, size) = self.archive.upload_base(member, &self.settings, current)?;
        member.note(Note::Uploaded(size));
        (self.pending, self.was_damaged) = (Some(manifest), false);
        Ok(())
    }

    /// Writes the manifest once the timeline has the base's entries. Until then a copy of this cluster, with other
    /// entries, could still take the timeline.
    fn complete_base(
        &mut self,
        member: &dyn Member,
        (timeline, end): &(Timeline, End),
    ) -> Result<(), Error> {
        if let Err(why) = member.check_data() {
            self.pending = None;
            return Err(Error::Local(why));
        }
        let mut reached = end.mark.index;
        mutant!(BaseBeforeItsEntries, reached = u64::MAX);
        let Some(manifest) = self.pending.as_ref().filter(|pending| pending.base.index <= reached)
        else {
            return Ok(());
        };
        self.archive.put(&timeline.manifest(&manifest.base), manifest)?;
        member.note(Note::Base(&manifest.base));
        (self.pending, self.listing, self.next_prune_ms) = (None, None, 0);
        Ok(())
    }

    fn verify(&mut self, member: &dyn Member, timeline: &Timeline) -> Result<(), Error> {
        let plan = self.archive.plan(timeline, Scope::New)?;
        // The database may have shrunk since. A manifest that cannot be read is for the trial to report.
        let manifests =
            plan.bases().iter().filter_map(|base| self.archive.manifest(timeline, base).ok());
        let largest = manifests.map(|manifest| manifest.size).max().unwrap_or(0);
        member.check_room(Some(largest)).map_err(Error::Local)?;
        let at = Workspace {
            disk: self.settings.disk.clone(),
            path: self.settings.work_dir.join("tmp.archive-trial"),
        };
        let mut watcher =
            |_: Step<'_>| if member.is_stopping() { Err(Error::Interrupted) } else { Ok(()) };
        let (trial, _) = self.archive.verify(&plan, member.unix_ms(), &at, &mut watcher)?;
        member.note(Note::Trial(&trial));
        self.archive.record(timeline, &trial)?;
        (self.listing, self.next_prune_ms) = (None, 0);
        Ok(())
    }

    fn prune(&mut self, member: &dyn Member, timeline: &Timeline) -> Result<(), Error> {
        let deleted = self.archive.prune(timeline, member.unix_ms(), &self.settings)?;
        self.next_prune_ms = member.now_ms() + PRUNE_INTERVAL_MS.min(self.settings.retention_ms);
        if deleted > 0 {
            member.note(Note::Pruned(deleted));
            self.listing = None;
        }
        Ok(())
    }
}
