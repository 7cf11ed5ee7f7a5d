//! Chooses the parent of a new timeline.

use etch_state::raise::LastRaise;

use super::timeline::{KnownArchive, Obstacle};
use crate::origin::Origin;
use crate::{Reason, Settings, Timeline};

impl KnownArchive {
    /// Returns the parent for a new timeline, whether that parent certainly belongs to this
    /// cluster, and the reason for the new timeline.
    pub fn ancestry(
        &self,
        revision: i64,
        last_raise: &LastRaise,
        settings: &Settings,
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
                Some(end) if last_raise.revision > end.revision => Some(Reason::Restore),
                Some(end) => (revision >= end.revision).then_some(Reason::Gap),
            };
            candidates.extend(reason.map(|reason| (timeline.number, was_ours(&timeline), reason)));
        }
        // A recovery keeps the cluster's ID, and may have lost entries that the archive has.
        let recovered = different.iter().filter(|(_, last)| last_raise.revision > *last);
        let recovered = recovered.filter_map(|(id, _)| by_id(*id));
        candidates.extend(recovered.map(|timeline| (timeline.number, false, Reason::Restore)));
        // A restore from a snapshot file is new to this archive if the cluster had this archive at
        // the restore, and has no timeline yet. Otherwise this may be a rolled-back disk, or another
        // cluster that was restored long ago.
        let restore = last_raise.restore_of(settings.identity.cluster);
        let is_new = restore.is_some_and(|it| it.archive_url.as_ref() == Some(&settings.url))
            && continued.is_none()
            && timelines.all.iter().all(|timeline| timeline.cluster != settings.identity.cluster);
        // The original cluster may still be running. A later snapshot of a restored cluster still
        // holds the old origin, so timelines that have descended from the origin since then are
        // candidates too.
        let follows = |timeline: &&Timeline| {
            origin.is_some_and(|Origin { timeline: id, last }| {
                let is_later = is_new
                    && timeline.number > last
                    && !timelines.deleted.contains(&timeline.number);
                timeline.id == id || is_later && timelines.lineage(timeline).any(|t| t.id == id)
            })
        };
        // An ordinary snapshot does not name its cluster, so assume the newest timeline. If that is
        // wrong, the next write to the assumed parent reveals it.
        let is_stray =
            |t: &Timeline| timelines.lineage(t).any(|t| t.reason == Reason::OtherCluster);
        let newest = timelines.iter().max_by_key(|timeline| !is_stray(timeline)).filter(|_| is_new);
        let restored = timelines.all.iter().rfind(follows).or(newest);
        candidates.extend(restored.map(|timeline| (timeline.number, false, Reason::Restore)));
        match candidates.into_iter().max_by_key(|(number, is_sure, _)| (*number, *is_sure)) {
            Some((number, is_sure, reason)) => (Some(number), is_sure, reason),
            None if timelines.is_empty() => (None, false, Reason::First),
            None => (None, false, Reason::OtherCluster),
        }
    }
}
