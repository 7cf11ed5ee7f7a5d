//! Checks that the whole retention period is still restorable. The audit checks that all objects
//! are listed, and reads one old base and its segments as a sample.

use etch_mutant::mutant;

use super::TrialRun;
use crate::catalog::BaseNames;
use crate::findings::Hole;
use crate::format::Manifest;
use crate::segments::Segments;
use crate::{Base, Error, Scope, Step, Timeline};

impl TrialRun<'_> {
    /// Recomputes the lost bases and the unrestorable spans. `random` selects the old base that is
    /// read in full.
    pub(super) fn audit(&mut self, random: u64) -> Result<(), Error> {
        mutant!(OldHoleUnnoticed, {
            self.findings.holes.clear();
            return Ok(());
        });
        let names = self.archive.base_names(&self.plan.timeline)?;
        let old = &self.plan.bases[..self.plan.first];
        let sample = old.get(random as usize % old.len().max(1)).copied();
        let manifests = self.check_bases(&names, sample)?;
        let known = std::mem::take(&mut self.findings.holes);
        let mut holes = Vec::from_iter(self.check_beginning(&names, &manifests));
        for (from, to) in manifests.iter().zip(manifests.iter().skip(1)) {
            let is_known = known.iter().any(|hole| from.base < hole.to && hole.to <= to.base);
            let checked = self.check_segments(from, to, is_known || sample == Some(from.base));
            if let Err(error) = self.reads.check(checked)? {
                let first = from.base.revision;
                let last = to.base.revision;
                let why = format!(
                    "not all moments from rev:{first} to rev:{last} can be restored: {error}"
                );
                holes.push(Hole { to: to.base, why });
            }
        }
        for hole in &holes {
            self.fail(!known.iter().any(|known| known.to == hole.to), hole.why.clone());
        }
        self.findings.holes = holes;
        Ok(())
    }

    /// Checks the ancestor timelines for missing objects. Stops at the first timeline that has been
    /// pruned, because its ancestors are outside the retention period.
    pub(super) fn audit_ancestors(&mut self) -> Result<(), Error> {
        let timelines = self.archive.timelines()?;
        let mut holes = Vec::new();
        for child in timelines.lineage(&self.plan.timeline) {
            let Some(number) = child.parent.filter(|n| !timelines.deleted.contains(n)) else {
                break;
            };
            if self.archive.base_names(child)?.floor().is_some() {
                break;
            }
            let found = match timelines.iter().find(|parent| parent.number == number) {
                Some(parent) if self.archive.check_key(parent).is_err() => break,
                Some(parent) => self
                    .reads
                    .check(self.check_ancestor(parent, child))?
                    .unwrap_or_else(|error| vec![error.to_string()]),
                None => vec!["it has vanished".into()],
            };
            holes.extend(found.iter().map(|why| format!("in its ancestor {number}: {why}")));
        }
        self.findings.ancestor_holes = holes;
        Ok(())
    }

    fn check_ancestor(
        &mut self,
        timeline: &Timeline,
        child: &Timeline,
    ) -> Result<Vec<String>, Error> {
        let archive = self.archive;
        let at = self.at;
        let names = archive.base_names(timeline)?;
        let Some(newest) = names.complete.iter().rfind(|base| names.databases.contains(base))
        else {
            let had_base = !names.complete.is_empty() || !archive.trials(timeline)?.is_empty();
            return Ok(Vec::from_iter(had_base.then(|| "its bases have vanished".into())));
        };
        let plan = &archive.plan(timeline, Scope::All)?;
        let end = archive.end(timeline)?;
        let watcher = &mut *self.watcher;
        let findings = plan.findings.clone();
        let mut run =
            TrialRun { archive, plan, at, watcher, findings, failure: None, reads: self.reads };
        run.audit(0)?;
        let mut holes: Vec<String> = run.findings.holes.into_iter().map(|hole| hole.why).collect();
        let last = (end.segment, end.count);
        let is_cut = child.cluster != timeline.cluster && child.parent_end > Some(end.mark.index);
        if is_cut
            || archive.count_missing(timeline, &archive.manifest(timeline, newest)?, last)? > 0
        {
            holes.push(format!("segments after rev:{} have vanished", newest.revision));
        }
        // Discard the holes if another member has pruned the ancestor in the meantime.
        Ok(if archive.base_names(timeline)?.floor() == plan.floor { holes } else { Vec::new() })
    }

    /// Checks the bases within the retention period, and returns their readable manifests.
    fn check_bases(
        &mut self,
        names: &BaseNames,
        sample: Option<Base>,
    ) -> Result<Vec<Manifest>, Error> {
        let archive = self.archive;
        let timeline = &self.plan.timeline;
        let known = std::mem::take(&mut self.findings.lost);
        let mut manifests = Vec::new();
        let retention = names.floor()..=self.plan.bases.last().copied();
        for base in names.complete.iter().filter(|base| retention.contains(&Some(**base))) {
            let is_known = known.contains(base) || self.findings.damaged.contains(base);
            let checked = archive.manifest(timeline, base).and_then(|manifest| {
                manifests.push(manifest.clone());
                if is_known || sample == Some(*base) || !names.databases.contains(base) {
                    archive.read_base(timeline, &manifest, &mut |_, _| Ok(()), self.watcher)?;
                }
                Ok(())
            });
            if let Err(error) = self.reads.check(checked)? {
                self.findings.lost.insert(*base);
                self.findings.damaged.remove(base);
                self.fail(!is_known, error.to_string());
            }
        }
        Ok(manifests)
    }

    /// Returns a hole if the oldest base is lost. Losing a later base only lengthens a replay, but
    /// nothing can replace the oldest base.
    fn check_beginning(&self, names: &BaseNames, manifests: &[Manifest]) -> Option<Hole> {
        let now = &self.findings;
        let before = &self.plan.findings;
        let is_intact =
            |m: &&Manifest| !now.lost.contains(&m.base) && !now.damaged.contains(&m.base);
        let first = manifests.iter().find(is_intact)?;
        let is_lost = match names.floor() {
            Some(floor) => floor < first.base,
            None => {
                let named = [
                    names.complete.first().copied(),
                    first.previous.map(|link| link.0),
                    before.good,
                ];
                named.iter().flatten().any(|base| *base < first.base)
                    || before.holes.iter().any(|hole| hole.to <= first.base)
            }
        };
        is_lost.then(|| Hole {
            to: first.base,
            why: format!(
                "the moments before rev:{} cannot be restored: their base has vanished or is damaged",
                first.base.revision
            ),
        })
    }

    fn check_segments(&mut self, from: &Manifest, to: &Manifest, reads: bool) -> Result<(), Error> {
        let archive = self.archive;
        let timeline = &self.plan.timeline;
        let log = timeline.dir("log");
        let mut segments = Segments::new(archive, timeline, from.segment);
        let mut index = from.base.index;
        while reads && index < to.base.index {
            let missing =
                || Error::Damaged(format!("the entries after {index} are missing from {log}"));
            index = segments.next(index + 1)?.ok_or_else(missing)?.last_mark().index;
            self.watcher.step(Step::Applied(0))?;
        }
        match archive.count_missing(timeline, from, (to.segment, to.count.unwrap_or(0)))? {
            0 => Ok(()),
            count => Err(Error::Damaged(format!("{log} lacks {count} of their segments"))),
        }
    }
}
