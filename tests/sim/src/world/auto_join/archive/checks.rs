//! The invariants of the archive. Each revision that it offers restores to the keys that a live
//! member had. Retention keeps what it must, and no cluster deletes another's objects. In the end
//! the archive reaches the live state, and members report the moments that are lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use etch_archive::{Archive, Base, Error, Moment, Range, Replay, Step, Workspace};
use etch_disk::fs::MemDisk;
use etch_state::offline;

use super::store::Bucket;
use super::wrong::findings;
use super::{Backup, copy, mishaps};
use crate::world::World;
use crate::world::auto_join::tasks::Sim;
use crate::world::healing::keys_at;

/// The mean time between two checks.
const CHECK_INTERVAL_MS: u64 = 8000;
/// The time allowed for the archive to catch up with a recovered cluster. It covers a retry backoff
/// and the timeout for a gap.
const CATCH_UP_MS: u64 = 300_000;

/// The states of the cluster and the archive that were observed, as a reference for restores.
#[derive(Default)]
pub struct Seen {
    /// When a member first had each state: the cluster, the revision and the checksum of the keys.
    live: BTreeMap<(u64, i64, u32), u64>,
    /// The last revision recorded in `live`, for each era (incarnation of the cluster).
    recorded: BTreeMap<usize, i64>,
    /// For each timeline, the revisions that were restored, with the times at which they were written.
    restored: BTreeMap<u32, BTreeMap<i64, u64>>,
    /// For each timeline, the last archived revision by time of observation.
    archived: BTreeMap<u32, BTreeMap<u64, i64>>,
    /// The number of the newest archive timeline that has had a base snapshot verified by a trial restore.
    verified: u32,
    /// The names of the archive objects that earlier clusters wrote to the same store, and the number of their last
    /// timeline.
    foreign: (BTreeSet<String>, u32),
}

impl Seen {
    /// Marks all existing objects as belonging to an earlier cluster, and resets the observations.
    pub fn retire(&mut self, bucket: &Bucket) {
        let names: BTreeSet<String> = bucket.objects.0.borrow().keys().cloned().collect();
        let last = names.iter().filter(|name| name.starts_with("timelines/")).count();
        *self = Self { foreign: (names, last as u32), ..Self::default() };
    }
}

/// Returns the checksum of one key-value pair. Callers add the checksums, so key order does not
/// matter.
fn checksum(key: &[u8], value: &[u8], numbers: [i64; 4]) -> u32 {
    crc32c::crc32c(&[key, value, numbers.map(i64::to_be_bytes).as_flattened()].concat())
}

pub fn unwatched(_: Step<'_>) -> Result<(), Error> {
    Ok(())
}

/// Checks the archive at random times.
pub async fn run(sim: Sim) {
    while !sim.world().healed {
        sim.world().check_archive(false);
        sim.delay(CHECK_INTERVAL_MS).await;
    }
}

/// Waits until the archive has the live revision and a verified base, and then restores all of it.
pub async fn check_at_the_end(sim: &Sim) {
    if sim.world().auto.backup.is_none() {
        return;
    }
    let reach = async || {
        let why = "the archive does not reach the live state";
        until(sim, |w| w.is_archived().then_some(()).ok_or_else(|| anyhow!(why))).await
    };
    if reach().await && sim.world().backup().mishaps.has_slow_uploader {
        mishaps::slow_down_uploader(sim).await;
        reach().await;
    }
    sim.world().check_archive(true);
    until(sim, World::check_reported).await;
    if sim.world().backup().mishaps.has_copy && reach().await {
        copy::check(sim).await;
    }
}

/// Repeats `check` every second until it passes, and returns whether it passed. After `CATCH_UP_MS`, records the
/// check's error as a violation and gives up.
async fn until(sim: &Sim, mut check: impl FnMut(&mut World) -> anyhow::Result<()>) -> bool {
    let deadline = sim.world().now_ms() + CATCH_UP_MS;
    while let Err(why) = sim.with(&mut check) {
        if sim.world().now_ms() > deadline {
            sim.world().violation(why.to_string());
            return false;
        }
        sim.sleep(1000).await;
    }
    true
}

fn in_memory() -> Workspace {
    Workspace { disk: Arc::new(MemDisk::new()), path: "/db".into() }
}

fn restores(archive: &Archive, moment: Moment, timeline: u32) -> Result<(), Error> {
    let target = archive.locate(moment, Some(timeline))?;
    archive.replay(&target, &in_memory(), &mut unwatched).map(drop)
}

impl World {
    /// Notes the keys of the revisions that a member has applied since the last call.
    pub fn record_revisions(&mut self, host: usize) {
        let now_ms = self.now_ms();
        let m = &self.members[host];
        let Some((backup, member)) = self.auto.backup.as_mut().zip(m.process.as_ref()) else {
            return;
        };
        let store = member.node.state().store();
        let Backup { seen, epoch_ms, .. } = backup;
        let last = seen.recorded.entry(m.era).or_insert(store.revision() - 1);
        let first = std::mem::replace(last, store.revision().max(*last)) + 1;
        for revision in first.max(store.compact_revision())..=store.revision() {
            let kvs = keys_at(store, revision).expect("the revision is not compacted");
            let sums = kvs.iter().map(|kv| {
                checksum(
                    &kv.key,
                    &kv.value,
                    [kv.create_revision, kv.mod_revision, kv.version, kv.lease],
                )
            });
            let state = (member.cluster, revision, sums.fold(0, u32::wrapping_add));
            seen.live.entry(state).or_insert(*epoch_ms + now_ms);
        }
    }

    /// Returns the restorable range of each archive timeline that this simulation wrote and that has a base snapshot,
    /// oldest first.
    pub(super) fn own_ranges(&mut self, archive: &Archive) -> Vec<Range> {
        let last_foreign = self.backup().seen.foreign.1;
        let timelines = archive.timelines().expect("this store never fails");
        let own = timelines.iter().filter(|timeline| timeline.number > last_foreign);
        let ranges = own.map(|timeline| archive.range(timeline).expect("this store never fails"));
        ranges.filter(|range| !range.bases.is_empty()).collect()
    }

    fn is_archived(&mut self) -> bool {
        let archive = self.backup().archive();
        let Some(range) = self.own_ranges(&archive).pop() else { return false };
        let is_unanchored = self.backup().wrong.is_unanchored(&range.timeline);
        let Some(member) = self.running(0) else { return false };
        // A single member cannot resolve a dispute over a wrong first base snapshot without the
        // operator.
        let is_settled = findings(&archive, &range.timeline).disputed().is_none()
            || is_unanchored && member.node.state().members().iter().count() == 1;
        (range.timeline.cluster, range.last().revision)
            == (member.cluster, member.node.view().position().revision)
            && is_verified(&archive, &range)
            && is_settled
            && restores(&archive, Moment::Latest, range.timeline.number).is_ok()
    }

    /// Records the last archived revision of the newest timeline, with the current time.
    pub(super) fn see_archived(&mut self) {
        let now_ms = self.now_ms() + self.backup().epoch_ms;
        let archive = self.backup().archive();
        let timelines = archive.timelines().expect("this store never fails");
        if let Some(timeline) = timelines.iter().next_back()
            && let Ok(end) = archive.end(timeline)
        {
            let archived = self.backup().seen.archived.entry(timeline.number).or_default();
            archived.insert(now_ms, end.mark.revision);
        }
    }

    /// Checks the members' reports of holes in the archive. Members must report a hole if a vanished object makes a
    /// revision within the retention period unrestorable, and must report none if no needed object has vanished.
    fn check_reported(&mut self) -> anyhow::Result<()> {
        let figures = self.archive_figures();
        let limit_ms = self.retention_limit_ms();
        let archive = self.backup().archive();
        let ranges = self.own_ranges(&archive);
        let Backup { seen, mishaps, .. } = self.backup();
        let newest =
            figures.iter().map(|(_, figures)| figures).max_by_key(|f| (f.archived, f.is_uploader));
        let Some(newest) = newest else { return Ok(()) };
        if !mishaps.has_lost {
            return if newest.holes == 0 {
                Ok(())
            } else {
                Err(anyhow!("a false alarm of a hole"))
            };
        }
        if newest.holes + newest.foreign_timelines > 0 {
            self.stats.count("archive: holes reported");
            return Ok(());
        }
        let timelines = archive.timelines().expect("this store never fails");
        // A first base snapshot that vanishes before its trial restore looks like an upload that
        // never completed.
        let is_tried = |number: u32| {
            timelines.iter().all(|t| t.number != number || findings(&archive, t).good.is_some())
        };
        for (number, restored) in seen.restored.iter().filter(|(number, _)| is_tried(**number)) {
            // The loss of the last segment is undetectable if the cluster that wrote it is gone
            // too.
            let end = ranges.iter().find(|range| range.timeline.number == *number);
            let offered = restored.range(..=end.map_or(i64::MAX, |range| range.last().revision));
            for (revision, _) in offered.filter(|(_, written_ms)| **written_ms > limit_ms) {
                restores(&archive, Moment::Revision(*revision), *number).map_err(|why| {
                    anyhow!(
                        "nothing reports that rev:{revision} of timeline {number} is lost: {why}"
                    )
                })?;
            }
        }
        Ok(())
    }

    fn retention_limit_ms(&mut self) -> u64 {
        let now_ms = self.now_ms();
        let Backup { epoch_ms, retention_ms, .. } = self.backup();
        if *retention_ms == 0 { 0 } else { *epoch_ms + now_ms - *retention_ms }
    }

    /// Restores and checks the revisions archived since the last check, or all revisions if
    /// `is_thorough` is set.
    fn check_archive(&mut self, is_thorough: bool) {
        let Some(archive) = self.auto.backup.as_ref().map(Backup::archive) else { return };
        let ranges = self.own_ranges(&archive);
        for range in &ranges {
            let checked = self.check_timeline(&archive, range, is_thorough);
            if let Err(why) = checked.and_then(|()| self.check_time(&archive, range)) {
                self.violation(format!("timeline {}: {why}", range.timeline.number));
            }
        }
        if !self.backup().mishaps.has_lost
            && let Err(why) = self.check_retention(&archive, &ranges)
        {
            self.violation(why.to_string());
        }
    }

    fn check_timeline(
        &mut self,
        archive: &Archive,
        range: &Range,
        is_thorough: bool,
    ) -> anyhow::Result<()> {
        let timeline = &range.timeline;
        let last = range.last();
        let has_lost = self.backup().mishaps.has_lost;
        if !has_lost {
            range.end.as_ref().map_err(Error::clone)?;
        }
        let oldest = oldest_base(archive, range).revision;
        let checked =
            self.backup().seen.restored.get(&timeline.number).and_then(|all| all.last_key_value());
        let first = checked.filter(|_| !is_thorough).map_or(oldest, |(last, _)| oldest.max(*last));
        let mut replay: Option<Replay<'_>> = None;
        for revision in first..=last.revision {
            // Usually continue the replay of the previous revision, which is faster than a new
            // restore.
            let going = replay.take().filter(|_| !self.backup().rng.chance(50));
            let target = archive.locate(Moment::Revision(revision), Some(timeline.number));
            let state = target.and_then(|target| {
                if let Some(mut going) = going
                    && going.advance(&target, &mut unwatched)?
                {
                    return Ok(going);
                }
                archive.replay(&target, &in_memory(), &mut unwatched)
            });
            let state = match state {
                Ok(state) => replay.insert(state),
                Err(Error::Damaged(_)) if has_lost => continue,
                Err(error) => bail!("rev:{revision} is not restored: {error}"),
            };
            if state.mark().revision != revision {
                bail!("rev:{revision} is restored as rev:{}", state.mark().revision);
            }
            self.backup().wrong.check(archive, timeline, state.base())?;
            let written_ms = self.first_seen(timeline.cluster, state)?;
            let restored = self.backup().seen.restored.entry(timeline.number).or_default();
            restored.insert(revision, written_ms);
            self.stats.count("archive: revisions restored");
        }
        Ok(())
    }

    /// Checks a restore to a random time. The result must have no later write, and all writes
    /// archived by then, unless the restore refuses or warns.
    fn check_time(&mut self, archive: &Archive, range: &Range) -> anyhow::Result<()> {
        let now_ms = self.now_ms();
        let Backup { epoch_ms, rng, mishaps, .. } = self.backup();
        let has_excuse = mishaps.has_jumps || mishaps.has_lost;
        let right = *epoch_ms..=*epoch_ms + now_ms;
        // Do not look up the oldest base by revision: a verified base that is kept without its
        // segments can have the same revision.
        let from_ms = oldest_base(archive, range).time_ms;
        let to_ms = range.last().time_ms;
        // A clock that has been wrong since its member started is undetectable.
        if !right.contains(&to_ms) || !right.contains(&range.timeline.start.time_ms) {
            return Ok(());
        }
        let from_ms = if right.contains(&from_ms) { from_ms } else { *epoch_ms };
        let time_ms = rng.between(from_ms.min(to_ms), to_ms);
        let mut has_warned = false;
        let mut watcher = |step: Step<'_>| {
            has_warned |= matches!(step, Step::Doubt(_));
            Ok(())
        };
        let target = archive.locate(Moment::Time(time_ms), Some(range.timeline.number));
        let restored =
            target.and_then(|t| Ok((archive.replay(&t, &in_memory(), &mut watcher)?, t.timeline)));
        let (state, timeline) = match restored {
            Ok(_) if has_warned && has_excuse => return Ok(()),
            Ok(restored) => restored,
            Err(Error::Ambiguous(_)) => {
                self.stats.count("archive: ambiguous times");
                return Ok(());
            }
            Err(_) if has_excuse => return Ok(()),
            Err(error) => bail!("the time {time_ms} is not restored: {error}"),
        };
        self.stats.count("archive: times restored");
        self.backup().wrong.check(archive, &timeline, state.base())?;
        let written_ms = self.first_seen(timeline.cluster, &state)?;
        let archived = self.backup().seen.archived.entry(timeline.number).or_default();
        // The timestamps of two uploaders can overlap by a second.
        match archived.range(..time_ms - 1000).next_back() {
            _ if written_ms > time_ms => {
                Err(anyhow!("the time {time_ms} has a write of {written_ms}"))
            }
            Some((at_ms, revision)) if *revision > state.mark().revision => Err(anyhow!(
                "the time {time_ms} lacks rev:{revision}, which was archived by {at_ms}"
            )),
            _ => Ok(()),
        }
    }

    /// Returns the time at which a running member first had the same revision and keys as the restored `state`. Fails
    /// if no member of `cluster` ever had them.
    fn first_seen(&mut self, cluster: u64, state: &Replay<'_>) -> anyhow::Result<u64> {
        let revision = state.mark().revision;
        let mut sum = 0u32;
        offline::live_keys(&state.database(), &mut |kv| {
            sum = sum.wrapping_add(checksum(
                kv.key,
                kv.value,
                [kv.created, kv.modified, kv.version, kv.lease],
            ));
            Ok(())
        })?;
        let seen = self.backup().seen.live.get(&(cluster, revision, sum));
        seen.copied().ok_or_else(|| anyhow!("rev:{revision} has keys that no member has had"))
    }

    fn check_retention(&mut self, archive: &Archive, ranges: &[Range]) -> anyhow::Result<()> {
        let limit = self.retention_limit_ms();
        let Backup { seen, bucket, .. } = self.backup();
        if let Some(lost) =
            seen.foreign.0.iter().find(|name| !bucket.objects.0.borrow().contains_key(*name))
        {
            bail!("{lost} of another cluster is deleted");
        }
        for (number, restored) in &seen.restored {
            let range = ranges.iter().find(|range| range.timeline.number == *number);
            let kept =
                range.map(|range| oldest_base(archive, range).revision..=range.last().revision);
            let is_lost = |revision| kept.as_ref().is_none_or(|kept| !kept.contains(revision));
            if let Some((revision, _)) =
                restored.iter().find(|(r, written_ms)| **written_ms > limit && is_lost(r))
            {
                bail!("rev:{revision} of timeline {number} is pruned too early");
            }
        }
        let verified = ranges.iter().rfind(|range| is_verified(archive, range));
        let verified = verified.map_or(0, |range| range.timeline.number);
        match std::mem::replace(&mut seen.verified, verified) {
            before if before > verified => {
                Err(anyhow!("the last verified base of timeline {before} is pruned"))
            }
            _ => Ok(()),
        }
    }
}

fn oldest_base(archive: &Archive, range: &Range) -> Base {
    archive.oldest_base(range).expect("this store never fails").expect("the range has a base")
}

fn is_verified(archive: &Archive, range: &Range) -> bool {
    findings(archive, &range.timeline).good.is_some_and(|good| range.bases.contains(&good))
}
