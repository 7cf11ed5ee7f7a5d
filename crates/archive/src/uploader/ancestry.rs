//! Which timeline a new one follows. Not here: when one is begun (`timeline`).

use super::timeline::{Knowledge, Obstacle};
use crate::restore::Origin;
use crate::{Mark, Reason, Timeline};

/// A revision that is this much higher than the archive's was raised by a restore or a recovery.
pub(super) const RAISED: i64 = 500_000_000;

impl Knowledge {
    /// The parent of a new timeline, whether it is surely this cluster's, and the reason.
    pub fn ancestry(
        &self,
        Mark { index, revision, .. }: Mark,
        obstacle: Option<Obstacle>,
        origin: Option<Origin>,
    ) -> (Option<u32>, bool, Reason) {
        let Self { timelines, continued, different, .. } = self;
        let by_id = |id| timelines.all.iter().find(|timeline| timeline.id == id);
        let was_ours = |timeline: &Timeline| {
            continued.as_ref().is_some_and(|(last, _)| last.id == timeline.id)
        };
        let mut candidates =
            Vec::from_iter(self.vanished().map(|number| (number, false, Reason::Unreadable)));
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
        // The cluster that this one was restored from may still run. A later snapshot of a restored cluster has the old
        // origin, so the timelines that have followed it since count too.
        let follows = |timeline: &&Timeline| {
            origin.is_some_and(|Origin { timeline: id, last }| {
                let is_later =
                    timeline.number > last && !timelines.deleted.contains(&timeline.number);
                timeline.id == id || is_later && timelines.lineage(timeline).any(|t| t.id == id)
            })
        };
        // An entry makes one revision at the most, so this log has begun with a snapshot. If that is not of the newest
        // timeline's cluster, this shows once that cluster writes again.
        let is_from_snapshot =
            candidates.is_empty() && continued.is_none() && revision.unsigned_abs() > index;
        let restored = timelines.all.iter().rfind(follows);
        let restored = restored.or(timelines.iter().next_back().filter(|_| is_from_snapshot));
        candidates.extend(restored.map(|timeline| (timeline.number, false, Reason::Restore)));
        match candidates.into_iter().max_by_key(|(number, is_sure, _)| (*number, *is_sure)) {
            Some((number, is_sure, reason)) => (Some(number), is_sure, reason),
            None if timelines.is_empty() => (None, false, Reason::First),
            None => (None, false, Reason::OtherCluster),
        }
    }
}
