//! Trial restores. One replays from each base to the next, and must reach the digest that the live member had there. That
//! tests the store, the key, the chain of segments and the code that applies them. Not here: when it runs (`maintainer`).

use crate::moment::Until;
use crate::{Archive, Base, Error, Mark, Replay, Timeline, Trial, Watcher, Workspace};

impl Archive {
    /// The bases that the next trial covers: those since the last one that has passed, or after the last failure.
    pub fn unverified(&self, timeline: &Timeline) -> Result<Vec<Base>, Error> {
        let mut bases = self.bases(timeline)?;
        let (oldest, newest) = (self.oldest_base(timeline, &bases)?, bases.last().copied());
        let last = self.trials(timeline)?.pop();
        bases.retain(|base| {
            let is_new =
                |last: &Trial| *base > last.base || *base == last.base && last.failure.is_none();
            Some(*base) == newest || Some(*base) >= oldest && last.as_ref().is_none_or(is_new)
        });
        Ok(bases)
    }

    /// Tries these bases, which are consecutive, and the segments after them. Returns the result, and the end that a
    /// trial has reached if it has passed. An error means that there is no result.
    pub fn verify(
        &self,
        timeline: &Timeline,
        bases: &[Base],
        time_ms: u64,
        at: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<(Trial, Option<Mark>), Error> {
        let base =
            *bases.last().ok_or_else(|| Error::Refused("the timeline has no base yet".into()))?;
        let trial = |failure| Trial { timeline: timeline.id, time_ms, base, failure };
        match self.try_bases(timeline, bases, at, watcher) {
            Ok(end) => Ok((trial(None), Some(end))),
            Err(error) if error.is_unreadable() => Ok((trial(Some(error.to_string())), None)),
            Err(error) => Err(error),
        }
    }

    /// Stores the result of a trial.
    pub fn record(&self, timeline: &Timeline, trial: &Trial) -> Result<(), Error> {
        self.put(&timeline.trial(trial.time_ms), trial)
    }

    fn try_bases(
        &self,
        timeline: &Timeline,
        bases: &[Base],
        at: &Workspace,
        watcher: &mut dyn Watcher,
    ) -> Result<Mark, Error> {
        let mut reached = Mark::default();
        for (number, base) in bases.iter().enumerate() {
            let mut replay = self.load(timeline, base, at, watcher)?;
            check(&replay, &replay.manifest.digest, watcher, || {
                format!("{} does not have", timeline.database(base))
            })?;
            if let Some(next) = bases.get(number + 1) {
                replay.run(Until::Index(next.index), watcher)?;
                check(&replay, &self.manifest(timeline, next)?.digest, watcher, || {
                    format!(
                        "the replay from rev:{} to rev:{} does not reach",
                        base.revision, next.revision
                    )
                })?;
            } else {
                replay.run(Until::Index(self.end(timeline)?.mark.index), watcher)?;
                reached = replay.mark();
            }
        }
        Ok(reached)
    }
}

fn check(
    replay: &Replay<'_>,
    digest: &str,
    watcher: &mut dyn Watcher,
    what: impl Fn() -> String,
) -> Result<(), Error> {
    match replay.digest(watcher)? == digest {
        true => Ok(()),
        false => Err(Error::Damaged(format!("{} the state of the live member", what()))),
    }
}
