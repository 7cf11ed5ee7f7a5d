//! The invariants of the archive. Each revision that it offers restores to the keys that a live member had. Retention
//! keeps what it must, and no cluster deletes another's objects. In the end the archive reaches the live state. Not here:
//! trial restores, which members run themselves and which only a wrong base may fail (`mod`, `wrong`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use etch_archive::{Archive, Base, Error, Moment, Range, Replay, Step, Workspace};
use etch_disk::fs::MemDisk;
use etch_state::offline;

use super::Backup;
use super::store::Bucket;
use super::wrong::findings;
use crate::world::World;
use crate::world::auto_join::tasks::Sim;
use crate::world::healing::keys_at;

/// The mean time between two checks.
const CHECK_INTERVAL_MS: u64 = 8000;
/// The time for the archive to reach a cluster that is whole again. It may need a backoff and a timeout for a gap.
const CATCH_UP_MS: u64 = 300_000;

/// What the simulator has seen.
#[derive(Default)]
pub struct Seen {
    /// When a member first had each state: the cluster, the revision and the checksum of the keys.
    live: BTreeMap<(u64, i64, u32), u64>,
    /// The last revision in `live` of each era.
    recorded: BTreeMap<usize, i64>,
    /// For each timeline, the revisions that were restored, with the times at which they were written.
    restored: BTreeMap<u32, BTreeMap<i64, u64>>,
    /// The newest timeline that has had a verified base.
    verified: u32,
    /// The objects of the clusters of earlier worlds, and their last timeline.
    foreign: (BTreeSet<String>, u32),
}

impl Seen {
    /// From now on, all objects are another cluster's.
    pub fn retire(&mut self, bucket: &Bucket) {
        let names: BTreeSet<String> = bucket.objects.0.borrow().keys().cloned().collect();
        let last = names.iter().filter(|name| name.starts_with("timelines/")).count();
        *self = Self { foreign: (names, last as u32), ..Self::default() };
    }
}

/// The order of the keys does not matter.
fn checksum(key: &[u8], value: &[u8], numbers: [i64; 4]) -> u32 {
    crc32c::crc32c(&[key, value, numbers.map(i64::to_be_bytes).as_flattened()].concat())
}

fn unwatched(_: Step<'_>) -> Result<(), Error> {
    Ok(())
}

/// Checks the archive at random times.
pub async fn run(sim: Sim) {
    while !sim.world().healed {
        sim.delay(CHECK_INTERVAL_MS).await;
        sim.world().check_archive(false);
    }
}

/// Waits until the archive has the live revision and a verified base, and then restores all of it.
pub async fn check_at_the_end(sim: &Sim) {
    let deadline = sim.world().now_ms() + CATCH_UP_MS;
    while sim.with(|w| w.auto.backup.is_some() && !w.is_archived()) {
        if sim.world().now_ms() > deadline {
            return sim.world().violation("the archive does not reach the live state".into());
        }
        sim.sleep(1000).await;
    }
    sim.world().check_archive(true);
}

impl World {
    /// Notes the keys of the revisions that a member has applied since the last call.
    pub fn record_revisions(&mut self, host: usize) {
        let (now_ms, m) = (self.now_ms(), &self.members[host]);
        let Some((backup, member)) = self.auto.backup.as_mut().zip(m.process.as_ref()) else {
            return;
        };
        let (store, Backup { seen, epoch_ms, .. }) = (member.node.state().store(), backup);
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

    /// The timelines of this world that have a base, oldest first.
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
        let is_unfounded = self.backup().wrong.is_unfounded(&range.timeline);
        let Some(member) = self.running(0) else { return false };
        // Against a wrong first base, a member that is alone needs the operator.
        let is_settled = findings(&archive, &range.timeline).disputed().is_none()
            || is_unfounded && member.node.state().members().iter().count() == 1;
        (range.timeline.cluster, range.last().revision)
            == (member.cluster, member.node.view().position().revision)
            && is_verified(&archive, &range)
            && is_settled
    }

    /// Restores the revisions that are new since the last check, or else all.
    fn check_archive(&mut self, is_thorough: bool) {
        let Some(archive) = self.auto.backup.as_ref().map(Backup::archive) else { return };
        let ranges = self.own_ranges(&archive);
        for range in &ranges {
            if let Err(why) = self.check_timeline(&archive, range, is_thorough) {
                self.violation(format!("timeline {}: {why}", range.timeline.number));
            }
        }
        if let Err(why) = self.check_retention(&archive, &ranges) {
            self.violation(why);
        }
    }

    fn check_timeline(
        &mut self,
        archive: &Archive,
        range: &Range,
        is_thorough: bool,
    ) -> Result<(), String> {
        let (timeline, last) = (&range.timeline, range.last());
        range.end.as_ref().map_err(Error::to_string)?;
        let oldest = oldest_base(archive, range).revision;
        let checked =
            self.backup().seen.restored.get(&timeline.number).and_then(|all| all.last_key_value());
        let first = checked.filter(|_| !is_thorough).map_or(oldest, |(last, _)| oldest.max(*last));
        let at = Workspace { disk: Arc::new(MemDisk::new()), path: "/db".into() };
        let locate = |moment| archive.locate(moment, Some(timeline.number));
        let mut replay: Option<Replay<'_>> = None;
        for revision in first..=last.revision {
            let failed = |error| format!("rev:{revision} is not restored: {error}");
            let target = locate(Moment::Revision(revision)).map_err(failed)?;
            // Mostly on from the revision before, which is quicker.
            let mut going = replay.take().filter(|_| !self.backup().rng.chance(50));
            let advanced = going.as_mut().map(|replay| replay.advance(&target, &mut unwatched));
            going.take_if(|_| advanced == Some(Ok(false)));
            advanced.transpose().map_err(failed)?;
            let state = going.map_or_else(|| archive.replay(&target, &at, &mut unwatched), Ok);
            let state = replay.insert(state.map_err(failed)?);
            if state.mark().revision != revision {
                return Err(format!("rev:{revision} is restored as rev:{}", state.mark().revision));
            }
            self.backup().wrong.check(archive, timeline, state.base())?;
            let written_ms = self.first_seen(timeline.cluster, state)?;
            let restored = self.backup().seen.restored.entry(timeline.number).or_default();
            restored.insert(revision, written_ms);
            self.stats.count("archive: revisions restored");
        }
        drop(replay);
        // Not by its revision: a verified base that is kept without its segments can have the same one.
        let from_ms = oldest_base(archive, range).time_ms;
        let time_ms = self.backup().rng.between(from_ms, last.time_ms.max(from_ms));
        let state = locate(Moment::Time(time_ms))
            .and_then(|target| archive.replay(&target, &at, &mut unwatched));
        let state =
            state.map_err(|error| format!("the time {time_ms} is not restored: {error}"))?;
        self.backup().wrong.check(archive, timeline, state.base())?;
        match self.first_seen(timeline.cluster, &state)? {
            written_ms if written_ms > time_ms => {
                Err(format!("the time {time_ms} has a write of {written_ms}"))
            }
            _ => Ok(()),
        }
    }

    /// When a live member first had these keys.
    fn first_seen(&mut self, cluster: u64, state: &Replay<'_>) -> Result<u64, String> {
        let (revision, mut sum) = (state.mark().revision, 0u32);
        let read = offline::live_keys(&state.database(), &mut |kv| {
            sum = sum.wrapping_add(checksum(
                kv.key,
                kv.value,
                [kv.created, kv.modified, kv.version, kv.lease],
            ));
            Ok(())
        });
        read.map_err(|error| error.to_string())?;
        let seen = self.backup().seen.live.get(&(cluster, revision, sum));
        seen.copied().ok_or_else(|| format!("rev:{revision} has keys that no member has had"))
    }

    fn check_retention(&mut self, archive: &Archive, ranges: &[Range]) -> Result<(), String> {
        let now = self.now_ms();
        let Backup { seen, bucket, epoch_ms, retention_ms, .. } = self.backup();
        if let Some(lost) =
            seen.foreign.0.iter().find(|name| !bucket.objects.0.borrow().contains_key(*name))
        {
            return Err(format!("{lost} of another cluster is deleted"));
        }
        let limit = if *retention_ms == 0 { 0 } else { *epoch_ms + now - *retention_ms };
        for (number, restored) in &seen.restored {
            let range = ranges.iter().find(|range| range.timeline.number == *number);
            let kept =
                range.map(|range| oldest_base(archive, range).revision..=range.last().revision);
            let is_lost = |revision| kept.as_ref().is_none_or(|kept| !kept.contains(revision));
            if let Some((revision, _)) =
                restored.iter().find(|(r, written_ms)| **written_ms > limit && is_lost(r))
            {
                return Err(format!("rev:{revision} of timeline {number} is pruned too early"));
            }
        }
        let verified = ranges.iter().rfind(|range| is_verified(archive, range));
        let verified = verified.map_or(0, |range| range.timeline.number);
        match std::mem::replace(&mut seen.verified, verified) {
            before if before > verified => {
                Err(format!("the last verified base of timeline {before} is pruned"))
            }
            _ => Ok(()),
        }
    }
}

fn oldest_base(archive: &Archive, range: &Range) -> Base {
    let oldest =
        archive.oldest_base(&range.timeline, &range.bases).expect("this store never fails");
    oldest.expect("the range has a base")
}

fn is_verified(archive: &Archive, range: &Range) -> bool {
    findings(archive, &range.timeline).good.is_some_and(|good| range.bases.contains(&good))
}
