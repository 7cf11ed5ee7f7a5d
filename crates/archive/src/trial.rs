//! Trial restores, which verify the archive.
//!
//! A trial replays the log from the last verified base to each later base, and must reach the state
//! digest that the live member recorded there. This tests the store, the encryption key, the chain
//! of segments, the apply code and the member's database file.

mod audit;

use std::cell::Cell;

use etch_mutant::mutant;

use crate::findings::Hole;
use crate::moment::Until;
use crate::{Archive, Base, Error, Findings, Mark, Replay, Timeline, Trial, Watcher, Workspace};

/// Which base snapshots a trial restore checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The last verified base and all later bases.
    New,
    /// All bases whose following segments have not been pruned.
    All,
    /// Only the newest base, which the operator declares correct although it is suspect.
    Accept,
}

/// The input of a trial restore: the bases to check and the findings of earlier trials.
pub struct Plan {
    timeline: Timeline,
    scope: Scope,
    /// The bases whose following segments have not been pruned. The trial starts at `bases[first]`.
    bases: Vec<Base>,
    first: usize,
    findings: Findings,
    last_failure: Option<String>,
    last_sequence: u64,
    /// The base before which everything was pruned. See [`Timeline::floor`].
    floor: Option<Base>,
}

impl Plan {
    /// The bases to try, oldest first. There is at least one.
    pub fn bases(&self) -> &[Base] {
        &self.bases[self.first..]
    }
}

/// The result of a trial restore.
pub struct Outcome {
    /// The verdict and the findings, for [`Archive::record`].
    pub trial: Trial,
    /// The last position that the replay has reached, if the trial has passed.
    pub end: Option<Mark>,
    /// Whether none of the keys has decrypted some object. The findings count such an object as
    /// damaged, although it may be intact.
    pub lacks_key: bool,
}

impl Archive {
    /// Selects the bases that a trial restore will check.
    pub fn plan(&self, timeline: &Timeline, scope: Scope) -> Result<Plan, Error> {
        // List the trial results before the bases, so that every base that a result names is
        // listed.
        let mut trials = self.trials(timeline)?;
        let names = self.base_names(timeline)?;
        let mut findings = Findings::of(&trials);
        let floor = names.floor();
        let mut bases = names.complete;
        let refused = |why: &str| Error::Refused(why.into());
        let newest = *bases.last().ok_or_else(|| refused("the timeline has no base yet"))?;
        findings.retain(&bases);
        let oldest = self.oldest_of(timeline, &bases, floor)?;
        bases.retain(|base| Some(*base) >= oldest);
        if scope == Scope::Accept {
            if !findings.is_suspect(&newest) {
                return Err(refused("the newest base is not suspect: there is nothing to accept"));
            }
            let passed_over = bases.iter().filter(|base| findings.is_suspect(base));
            findings.suspect = passed_over.copied().collect();
            findings.accept(newest);
        }
        mutant!(BaseVerifiedByItself, findings.disputed().inspect(|_| findings.accept(newest)));
        let first = match scope {
            Scope::All => 0,
            _ => bases.iter().rposition(|base| Some(*base) <= findings.good).unwrap_or(0),
        };
        let last_sequence = trials.last().map_or(0, |trial| trial.sequence);
        let last_failure = trials.pop().and_then(|trial| trial.failure);
        Ok(Plan {
            timeline: timeline.clone(),
            scope,
            bases,
            first,
            findings,
            last_failure,
            last_sequence,
            floor,
        })
    }

    /// Runs a trial restore of the bases in `plan` and of the segments after them. `Err` means that
    /// the trial could not reach a verdict.
    pub fn verify(
        &self,
        plan: &Plan,
        time_ms: u64,
        at: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<Outcome, Error> {
        let timeline = &plan.timeline;
        let findings = plan.findings.clone();
        let reads = &ReadErrors::default();
        let mut run = TrialRun { archive: self, plan, at, watcher, findings, failure: None, reads };
        let end = run.try_from(plan.first)?;
        if let Some(confirmed) = run.find_confirmed()? {
            let base = plan.bases[confirmed];
            run.failure = Some(format!(
                "two members agree on the base at rev:{}, which the replay does not reach; it is accepted, and earlier \
                 moments may be wrong",
                base.revision
            ));
            run.findings.accept(base);
            run.try_from(confirmed)?;
        }
        let sequence = time_ms.max(plan.last_sequence + 1);
        run.audit(sequence)?;
        run.audit_ancestors()?;
        let TrialRun { findings, failure, .. } = run;
        // Give no verdict on a failure if the bases have changed meanwhile: another member may have
        // pruned the objects that the trial was reading.
        if failure.is_some() {
            let left = self.plan(timeline, Scope::All)?;
            if left.floor != plan.floor
                || !plan.bases().iter().all(|base| left.bases.contains(base))
            {
                return Err(Error::Pruned("the trial restore"));
            }
        }
        let base = plan.bases[plan.bases.len() - 1];
        let end = end.filter(|_| failure.is_none());
        Ok(Outcome {
            trial: Trial {
                timeline: timeline.id,
                sequence,
                time_ms,
                base,
                failure,
                findings: Some(findings),
            },
            end,
            lacks_key: reads.lacks_key.get(),
        })
    }

    /// Stores the result of a trial.
    pub fn record(&self, timeline: &Timeline, trial: &Trial) -> Result<(), Error> {
        self.put(&timeline.trial(trial.sequence), trial)
    }
}

/// A running trial restore. It continues after a failure, so that the later bases are checked too.
/// All replays use the same file, so each must be dropped before the next is loaded.
struct TrialRun<'a> {
    archive: &'a Archive,
    plan: &'a Plan,
    at: &'a Workspace,
    watcher: &'a mut dyn Watcher,
    findings: Findings,
    /// The first failure.
    failure: Option<String>,
    reads: &'a ReadErrors,
}

impl<'a> TrialRun<'a> {
    /// Checks the bases from position `first` on. Returns the end of the log if the replay reaches
    /// it.
    fn try_from(&mut self, first: usize) -> Result<Option<Mark>, Error> {
        let Plan { timeline, bases, .. } = self.plan;
        // A hole in the log separates the bases before position `floor` from the base being
        // checked.
        let mut replay = None::<Replay<'a>>;
        let mut floor = 0;
        // A trial of all bases moves `good` back. Keep the earlier findings, so that verified bases
        // are not mistaken for unchecked ones.
        let before = self.findings.clone();
        for (at, base) in bases.iter().enumerate().skip(first) {
            if replay.is_none() && at > first {
                replay = self.load_newest(&bases[floor..at])?;
            }
            if let Some(running) = &mut replay
                && let Err(error) =
                    self.reads.check(running.run(Until::Index(base.index), self.watcher))?
            {
                let why = error.to_string();
                self.findings.holes.push(Hole { to: *base, why: why.clone() });
                // Do not fail again for a hole that the last trial reported: this base was taken to
                // get past it.
                self.fail(self.plan.last_failure.as_ref() != Some(&why), why);
                (replay, floor) = (None, at);
            }
            replay.take_if(|_| Some(*base) <= self.findings.accepted);
            let is_compared = replay.is_some();
            let may_pass = match &replay {
                Some(replay) => self.compare(replay, base)?,
                None => self.may_begin_at(base, &before),
            };
            if may_pass {
                drop(replay);
                replay = self.load(base)?;
                if replay.is_some() {
                    self.findings.pass(*base, is_compared);
                }
            }
        }
        let Some(mut replay) = replay else { return Ok(None) };
        // After the last base there is no digest to compare, so check the revisions strictly.
        replay.is_strict = true;
        let end = self.archive.end(timeline);
        let ran = end.and_then(|end| replay.run(Until::Index(end.mark.index), self.watcher));
        Ok(self
            .reads
            .check(ran)?
            .map_err(|error| self.fail(true, error.to_string()))
            .ok()
            .map(|()| replay.mark()))
    }

    /// Returns whether the replayed state matches the digest in the manifest of `base`. A mismatch
    /// marks the base as suspect.
    fn compare(&mut self, replay: &Replay<'_>, base: &Base) -> Result<bool, Error> {
        let manifest = self.archive.manifest(&self.plan.timeline, base);
        let Some(manifest) = self.unless_damaged(base, manifest)? else { return Ok(false) };
        let is_equal = replay.digest(self.watcher)? == manifest.digest;
        if !is_equal {
            let from = replay.base().revision;
            let Base { revision, member, .. } = base;
            self.suspect(base, format!(
                "the replay from rev:{from} to rev:{revision} does not reach the state of the live member {member:x}"
            ));
        }
        Ok(is_equal)
    }

    /// Returns whether a base that no replay reaches may pass without a comparison, as a timeline's
    /// first base does. It may unless it is suspect.
    fn may_begin_at(&mut self, base: &Base, before: &Findings) -> bool {
        let known = if Some(*base) <= before.good { before } else { &self.findings };
        let is_suspect = known.is_suspect(base);
        if is_suspect {
            let revision = base.revision;
            self.suspect(
                base,
                format!("the base at rev:{revision} is suspect, and no replay reaches it"),
            );
        }
        !is_suspect
    }

    /// Loads a base. Returns `None` if the base is unreadable or does not match the digest in its
    /// manifest.
    fn load(&mut self, base: &Base) -> Result<Option<Replay<'a>>, Error> {
        let timeline = &self.plan.timeline;
        let loaded = self.archive.load(timeline, base, self.at, self.watcher);
        let Some(replay) = self.unless_damaged(base, loaded)? else { return Ok(None) };
        if replay.digest(self.watcher)? == replay.manifest.digest {
            return Ok(Some(replay));
        }
        let name = timeline.database(base);
        self.suspect(base, format!("{name} does not have the state of the live member"));
        Ok(None)
    }

    /// Loads the newest of `bases` that is usable as the starting point of a replay.
    fn load_newest(&mut self, bases: &[Base]) -> Result<Option<Replay<'a>>, Error> {
        for base in bases.iter().rev() {
            if self.findings.is_usable(base)
                && Some(*base) >= self.findings.accepted
                && let Some(replay) = self.load(base)?
            {
                self.findings.pass(*base, false);
                return Ok(Some(replay));
            }
        }
        Ok(None)
    }

    /// Returns the position of a suspect base from which a replay matches another member's disputed
    /// base. Those two members then outvote the single member that took the last verified base.
    fn find_confirmed(&mut self) -> Result<Option<usize>, Error> {
        let archive = self.archive;
        let Plan { timeline, bases, .. } = self.plan;
        // A member whose data was never compared may just have a copy of the other member's
        // database, so it is not an independent witness.
        let witness = |base: &Base| -> Result<_, Error> {
            let manifest = self.reads.check(archive.manifest(timeline, base))?.ok();
            Ok(manifest.filter(|manifest| manifest.is_member_compared))
        };
        let disputed = self.findings.disputed().map(|base| witness(&base)).transpose()?;
        let Some(disputed) = disputed.flatten() else { return Ok(None) };
        let mut asked = vec![disputed.base.member];
        mutant!(BaseConfirmedByItsMember, asked.clear());
        for (at, base) in bases.iter().enumerate().rev() {
            let is_candidate = *base < disputed.base
                && Some(*base) > self.findings.accepted
                && self.findings.suspect.contains(base)
                && !asked.contains(&base.member);
            if !is_candidate || witness(base)?.is_none() {
                continue;
            }
            asked.push(base.member);
            if let Some(mut replay) = self.load(base)?
                && self
                    .reads
                    .check(replay.run(Until::Index(disputed.base.index), self.watcher))?
                    .is_ok()
                && replay.digest(self.watcher)? == disputed.digest
            {
                return Ok(Some(at));
            }
        }
        Ok(None)
    }

    fn unless_damaged<T>(
        &mut self,
        base: &Base,
        read: Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        let read = self.reads.check(read)?.map_err(|error| {
            let is_new = self.findings.damaged.insert(*base) && !self.findings.lost.contains(base);
            self.fail(is_new || self.plan.bases.last() == Some(base), error.to_string());
        });
        Ok(read.ok())
    }

    fn suspect(&mut self, base: &Base, why: String) {
        let is_new = self.findings.add_suspect(*base);
        self.fail(is_new || self.plan.bases.last() == Some(base), why);
    }

    /// Records a failure of the trial. `is_current` is false for a known fault that a later base
    /// makes up for. Such a fault fails only a trial of all bases.
    fn fail(&mut self, is_current: bool, why: String) {
        if is_current || self.plan.scope == Scope::All {
            self.failure.get_or_insert(why);
        }
    }
}

/// Classifies the errors of a trial's reads, and remembers whether a key was missing.
#[derive(Default)]
struct ReadErrors {
    lacks_key: Cell<bool>,
}

impl ReadErrors {
    /// Moves an "unreadable object" error, which fails the trial, into the inner result. Other
    /// errors stay in the outer result, and abort the trial without a verdict.
    fn check<T>(&self, result: Result<T, Error>) -> Result<Result<T, Error>, Error> {
        if matches!(result, Err(Error::Key(_))) {
            self.lacks_key.set(true);
        }
        match result {
            Err(error) if error.is_unreadable() => Ok(Err(error)),
            other => other.map(Ok),
        }
    }
}
