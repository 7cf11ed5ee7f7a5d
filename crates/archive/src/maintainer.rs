//! Schedules base snapshots, trial restores and pruning.
//!
//! This work normally runs on the member that uploads the segments. Other members step in when the
//! work is long overdue, or when a base differs from the log replay.

mod listing;

use std::collections::BTreeMap;
use std::sync::Arc;

use etch_mutant::mutant;

use self::listing::Listing;
use crate::ages::Ages;
use crate::format::Manifest;
use crate::member::RELIST_MS;
use crate::prune::Pruning;
use crate::{
    Archive, End, Error, Member, Note, Operation, Scope, Settings, Shared, Step, Timeline, Trial,
    Workspace,
};

/// How long maintenance must be overdue before a member other than the uploader takes it over.
const TAKEOVER_MS: u64 = 1_800_000;
/// How often the bases and trial results are listed again while work seems due. `RELIST_MS` applies
/// otherwise.
const DUE_RELIST_MS: u64 = 10_000;
const PRUNE_INTERVAL_MS: u64 = 3_600_000;
/// A failed trial restore is retried on a new base after the verify interval divided by this
/// number.
const RETRIES_PER_INTERVAL: u64 = 24;
/// The backoff after the first failure of a base snapshot, a trial restore or pruning.
const BACKOFF_MIN_MS: u64 = 2000;
/// The longest backoff after repeated failures. It is long because each attempt may copy the whole
/// database.
const BACKOFF_MAX_MS: u64 = 1_800_000;
const PAUSE_MS: u64 = 500;

/// Takes base snapshots, runs trial restores and prunes the archive on behalf of one member.
pub struct Maintainer {
    archive: Archive,
    settings: Settings,
    /// The default retention, if the operator has set none on this member. A longer retention in
    /// the newest base's manifest then overrides the default in `settings`.
    default_retention_ms: Option<u64>,
    shared: Arc<Shared>,
    listing: Option<Listing>,
    /// Whether this member has changed the archive since the listing.
    has_written: bool,
    ages: Ages,
    /// The manifest of a base whose database is uploaded. It is written once the log is archived up
    /// to the base's index.
    pending: Option<Manifest>,
    /// See [`Pruning::pruned_to`].
    pruned_to: BTreeMap<u64, u64>,
    next_prune_ms: u64,
    next_check_ms: u64,
    /// Whether a new base is needed because the latest state may not be restorable from the newest
    /// one: objects are missing, the encryption key has changed, or the member has applied entries
    /// to damaged data.
    needs_base: bool,
    /// Whether objects are missing and no trial restore has yet recorded which history is lost.
    needs_trial: bool,
    /// For each operation: when it may be tried again, and the last backoff.
    retries: [(u64, u64); Operation::ALL.len()],
}

impl Maintainer {
    /// Creates a maintainer. The archive is not read until [`Self::step`] is called.
    pub fn new(archive: Archive, settings: Settings, shared: Arc<Shared>) -> Self {
        Self {
            archive,
            default_retention_ms: Some(settings.retention_ms)
                .filter(|ms| *ms > 0 && !settings.is_retention_given),
            settings,
            shared,
            listing: None,
            pending: None,
            pruned_to: BTreeMap::new(),
            next_prune_ms: 0,
            has_written: false,
            ages: Ages::default(),
            next_check_ms: 0,
            needs_base: false,
            needs_trial: false,
            retries: Default::default(),
        }
    }

    /// Runs at most one operation that is due, and returns the milliseconds until the next step.
    pub fn step(&mut self, member: &dyn Member) -> u64 {
        let Some(current) = self.shared.lock().current.clone() else { return PAUSE_MS };
        let now = member.now_ms();
        let timeline = &current.0;
        self.pending.take_if(|pending| pending.timeline != timeline.id);
        if self.listing.take_if(|listing| listing.timeline != timeline.id).is_some() {
            self.ages = Ages::default();
        }
        self.needs_base =
            (member.was_damaged() || self.needs_base) && self.shared.figures().is_uploader;
        let due = self.due(member, &current.1);
        let since = self.note_due(now, due);
        let is_ours = self.shared.figures().is_uploader
            || self.is_witness(member)
            || since.is_some_and(|since| now >= since + TAKEOVER_MS);
        let max_age = match (due, is_ours) {
            (None, _) => self.relist_ms(),
            (Some(_), false) => DUE_RELIST_MS,
            // Require a fresh listing, because another member may already have done the work.
            (Some(_), true) => PAUSE_MS,
        };
        let is_stale = self.listing().is_none_or(|listing| now > listing.at_ms + max_age);
        let prunes = is_ours && self.settings.retention_ms > 0 && now >= self.next_prune_ms;
        if !is_ours {
            // Another member prunes further meanwhile.
            self.pruned_to.clear();
            self.shared.lock().figures.prune_failing_since_ms = None;
        }
        let may = |operation: Operation| now >= self.retries[operation as usize].0;
        let (operation, result) = match (&self.pending, due.filter(|due| may(*due))) {
            // Prune even while a base is pending, because a full store may be what blocks the base.
            (Some(_), _) if prunes && may(Operation::Prune) => {
                (Operation::Prune, self.prune(member, timeline))
            }
            (Some(_), _) if may(Operation::Base) => {
                (Operation::Base, self.complete_base(member, &current))
            }
            (Some(_), _) => return PAUSE_MS,
            (_, doable) if is_stale && doable == due && may(Operation::Segment) => {
                (Operation::Segment, self.list(member, &current))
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
        self.conclude(member, operation, result)
    }

    /// Reports a failed operation and updates its backoff. Returns the milliseconds until the next
    /// step.
    fn conclude(
        &mut self,
        member: &dyn Member,
        operation: Operation,
        result: Result<(), Error>,
    ) -> u64 {
        let (retry_ms, backoff) = &mut self.retries[operation as usize];
        match result {
            Ok(()) if self.pending.is_some() => return PAUSE_MS,
            Ok(()) | Err(Error::Interrupted) => *backoff = 0,
            Err(error) => {
                member.note(Note::Failed(operation, &error));
                // Listing the archive and writing a manifest are cheap, so they are retried sooner.
                let is_cheap = operation == Operation::Segment
                    || operation == Operation::Base && self.pending.is_some();
                *backoff = (*backoff * 2)
                    .clamp(BACKOFF_MIN_MS, if is_cheap { DUE_RELIST_MS } else { BACKOFF_MAX_MS });
                *retry_ms = member.now_ms() + *backoff;
            }
        }
        0
    }

    fn listing(&self) -> Option<&Listing> {
        self.listing.as_ref().filter(|_| !self.has_written)
    }

    fn relist_ms(&self) -> u64 {
        RELIST_MS.min(self.settings.base_interval_ms)
    }

    /// Returns whether this member should take a base to settle a mismatch between a suspect base
    /// and the log replay. The new base shows which of the two is right.
    fn is_witness(&self, member: &dyn Member) -> bool {
        let is_needed = |listing: &Listing| listing.is_disputed && !listing.has_later_base;
        self.listing().is_some_and(is_needed) && member.is_compared()
    }

    /// Returns the operation that is due according to the last listing of the archive.
    fn due(&self, member: &dyn Member, end: &End) -> Option<Operation> {
        let listing = self.listing()?;
        let now = member.now_ms() as i64;
        let Some((base, log_bytes)) = listing.newest else { return Some(Operation::Base) };
        if self.is_witness(member) || self.needs_base && member.check_data().is_ok() {
            return Some(Operation::Base);
        }
        let Settings { verify_interval_ms: interval, base_interval_ms, retention_ms, .. } =
            self.settings;
        let is_older = |ms| now >= listing.base_ms.saturating_add_unsigned(ms);
        // An idle cluster also needs new bases, or a bucket lifecycle rule could expire its only
        // backup.
        let has_changed = member.position().index > base.index
            || listing.is_disputed
            || retention_ms > 0 && is_older(retention_ms.max(base_interval_ms));
        let [retry_ms, regular_ms] = [interval / RETRIES_PER_INTERVAL, interval]
            .map(|ms| listing.trial_ms.saturating_add_unsigned(ms));
        let trial_ms = match &listing.last_trial {
            None => i64::MIN,
            // Do not force a new base: one from the same database would differ from the replay
            // again.
            Some(Trial { base: tried, .. }) if listing.is_disputed => {
                if base > *tried {
                    listing.base_ms.clamp(retry_ms, regular_ms)
                } else {
                    regular_ms
                }
            }
            Some(Trial { failure: Some(_), base: failed, .. }) if base <= *failed => {
                return Some(Operation::Base);
            }
            Some(Trial { failure: Some(_), .. }) => retry_ms,
            Some(_) if self.needs_trial => listing.trial_ms,
            Some(_) => regular_ms,
        };
        let verifies = interval > 0 && now >= trial_ms;
        // A trial restore must check the current state, so it needs a fresh base first.
        let is_old = is_older(base_interval_ms) || verifies && listing.base_ms < trial_ms;
        // Frequent bases must not starve the trial restore, and a trial that keeps returning errors
        // must not starve the bases.
        let is_trial_next = verifies
            && listing.base_ms >= trial_ms
            && self.retries[Operation::Verify as usize].1 == 0;
        if has_changed && (is_old || end.log_bytes > log_bytes) && !is_trial_next {
            return Some(Operation::Base);
        }
        verifies.then_some(Operation::Verify)
    }

    /// Updates and returns `due_since_ms`, the time since which an operation has been due.
    fn note_due(&self, now: u64, due: Option<Operation>) -> Option<u64> {
        let since = &mut self.shared.lock().figures.due_since_ms;
        if self.listing().is_some() {
            *since = due.map(|_| since.unwrap_or(now));
        }
        *since
    }

    fn begin_base(&mut self, member: &dyn Member, current: &(Timeline, End)) -> Result<(), Error> {
        member.check_data().and_then(|()| member.check_room(None)).map_err(Error::of_member)?;
        // Commit a no-op entry, so that the new base has a higher index than the previous base and
        // sorts after it regardless of the clock. The entry also gives an idle timeline a fresh
        // last segment.
        let last = self.ages.newest(member.now_ms()).map_or(0, |(base, _)| base.index);
        member.propose_noop();
        if self.shared.mark(member).index <= last {
            return Err(Error::Local("this member cannot commit an entry".into()));
        }
        let (manifest, size) =
            self.archive.upload_base(member, &self.settings, current, &mut self.ages)?;
        member.note(Note::Uploaded(size));
        self.shared.lock().base_index = manifest.base.index;
        (self.pending, self.needs_base) = (Some(manifest), false);
        Ok(())
    }

    /// Writes the pending manifest once the log is archived up to the base's index. Until then, a
    /// clone of this cluster could still continue the timeline with different entries.
    fn complete_base(
        &mut self,
        member: &dyn Member,
        (timeline, end): &(Timeline, End),
    ) -> Result<(), Error> {
        if let Err(why) = member.check_data() {
            self.pending = None;
            return Err(Error::of_member(why));
        }
        let mut reached = end.mark.index;
        mutant!(BaseBeforeItsEntries, reached = u64::MAX);
        let Some(manifest) = self.pending.as_ref().filter(|pending| pending.base.index <= reached)
        else {
            return Ok(());
        };
        self.archive.put(&timeline.manifest(&manifest.base), manifest)?;
        member.note(Note::Base(&manifest.base));
        (self.pending, self.has_written, self.next_prune_ms) = (None, true, 0);
        Ok(())
    }

    fn verify(&mut self, member: &dyn Member, timeline: &Timeline) -> Result<(), Error> {
        let plan = self.archive.plan(timeline, Scope::New)?;
        // Require room for the largest base, because the live database may have shrunk since.
        // Unreadable manifests are skipped here, and the trial reports them.
        let manifests =
            plan.bases().iter().filter_map(|base| self.archive.manifest(timeline, base).ok());
        let largest = manifests.map(|manifest| manifest.size).max().unwrap_or(0);
        member.check_room(Some(largest)).map_err(Error::of_member)?;
        let at = Workspace {
            disk: self.settings.disk.clone(),
            path: self.settings.work_dir.join("tmp.archive-trial"),
        };
        // The estimate above knows only today's keys. A replay can pass through many more.
        let mut watcher = |_: Step<'_>| match member.is_stopping() {
            true => Err(Error::Interrupted),
            false => member.check_memory().map_err(Error::of_member),
        };
        let trial = self.archive.verify(&plan, member.unix_ms(), &at, &mut watcher)?.trial;
        member.note(Note::Trial(&trial));
        self.archive.record(timeline, &trial)?;
        (self.has_written, self.needs_trial, self.next_prune_ms) = (true, false, 0);
        Ok(())
    }

    fn prune(&mut self, member: &dyn Member, timeline: &Timeline) -> Result<(), Error> {
        let Self { archive, settings, ages, shared, pruned_to, .. } = self;
        shared.lock().figures.prune_failing_since_ms.get_or_insert(member.now_ms());
        let deleted = Pruning { archive, member, settings, ages, pruned_to }.run(timeline)?;
        shared.lock().figures.prune_failing_since_ms = None;
        self.next_prune_ms = member.now_ms() + PRUNE_INTERVAL_MS.min(self.settings.retention_ms);
        if deleted > 0 {
            member.note(Note::Pruned(deleted));
            self.has_written = true;
        }
        Ok(())
    }
}
