//! Clocks that jump, objects that vanish, and an uploader that falls behind.

use std::collections::VecDeque;

use etch_raft_node::Position;

use crate::rng::Rng;
use crate::world::World;
use crate::world::auto_join::tasks::Sim;
use crate::world::auto_join::{NAMES, OPERATOR};

const HOUR_MS: i64 = 3_600_000;
/// How long the member that uploads to the archive is slowed down.
const SLOW_MS: u64 = 40_000;
/// The maximum age of a write that is still missing from the archive after `SLOW_MS` with a slow uploader.
const LOSS_MAX_MS: u64 = 12_000;

/// The unusual archive faults of a simulation. Only seeds 300 to 399, 700 to 799 and so on have
/// any.
#[derive(Default)]
pub struct Mishaps {
    pub has_jumps: bool,
    pub has_losses: bool,
    pub has_slow_uploader: bool,
    pub has_copy: bool,
    /// How far each machine's wall clock is ahead.
    pub offsets_ms: [i64; NAMES.len()],
    /// Whether a fault has deleted an archive object that a restore may need.
    pub has_lost: bool,
    slow: Option<Slow>,
}

/// A member that applies at half the speed of the writes.
struct Slow {
    host: usize,
    since_ms: u64,
    /// The member's applied positions, each with the delayed time at which the archive sees it.
    positions: VecDeque<(u64, Position)>,
}

impl Mishaps {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed, 22);
        let mut has = |kind| seed / 100 % 4 == 3 && (seed % 4 == kind || rng.chance(150));
        Self {
            has_jumps: has(0),
            has_losses: has(1),
            has_slow_uploader: has(2),
            has_copy: has(3),
            ..Self::default()
        }
    }

    pub fn any(&self) -> bool {
        self.has_jumps || self.has_losses || self.has_slow_uploader || self.has_copy
    }

    pub fn is_slow(&self, host: usize) -> bool {
        self.slow.as_ref().is_some_and(|slow| slow.host == host)
    }

    /// Returns the applied position that the archive sees. For the slow member, this lags behind
    /// `position`.
    pub fn delay(&mut self, host: usize, now_ms: u64, position: Position) -> Position {
        let Some(slow) = self.slow.as_mut().filter(|slow| slow.host == host) else {
            return position;
        };
        slow.positions.push_back((now_ms * 2 - slow.since_ms, position));
        while slow.positions.get(1).is_some_and(|(at_ms, _)| *at_ms <= now_ms) {
            slow.positions.pop_front();
        }
        slow.positions[0].1
    }
}

/// Sets some of the clocks wrong for a while, again and again.
pub async fn jump_clocks(sim: Sim) {
    while sim.with(|w| w.backup().mishaps.has_jumps && !w.healed) {
        sim.delay(15_000).await;
        sim.with(|w| {
            w.count_fault("jump of clocks", OPERATOR);
            let super::Backup { rng, mishaps, .. } = w.backup();
            let by_ms = rng.pick(&[1, -1, 720, -720]) * HOUR_MS;
            mishaps.offsets_ms.fill_with(|| if rng.chance(700) { by_ms } else { 0 });
        });
        sim.delay(3000).await;
        sim.world().backup().mishaps.offsets_ms.fill(0);
    }
}

/// Deletes random objects from the archive's store until the faults end, without telling the members.
pub async fn lose_objects(sim: Sim) {
    while sim.world().backup().mishaps.has_losses {
        sim.delay(25_000).await;
        if sim.world().healed {
            return;
        }
        sim.world().lose_object();
    }
}

/// Slows down the member that uploads to the archive, and checks that the archive still keeps up with the writes. That
/// requires another member to take over the uploads.
pub async fn slow_down_uploader(sim: &Sim) {
    let Some(host) = sim.world().uploader() else { return };
    let client = sim.new_client();
    let since_ms = sim.world().now_ms();
    let mut revisions = Vec::new();
    sim.world().count_fault("slow uploader", host);
    sim.world().backup().mishaps.slow = Some(Slow { host, since_ms, positions: VecDeque::new() });
    while sim.world().now_ms() < since_ms + SLOW_MS {
        sim.put(client, 0).await;
        revisions.extend(
            sim.with(|w| Some((w.now_ms(), w.running(0)?.node.view().position().revision))),
        );
        sim.sleep(500).await;
    }
    let mut world = sim.world();
    let archive = world.backup().archive();
    let end = world.own_ranges(&archive).pop().map_or(0, |range| range.last().revision);
    let missing = revisions.iter().find(|(_, revision)| *revision > end);
    let loss_ms = missing.map_or(0, |(at_ms, _)| world.now_ms() - at_ms);
    if loss_ms > LOSS_MAX_MS {
        world.violation(format!("with a slow uploader, the archive lacks {loss_ms} ms of writes"));
    }
    world.backup().mishaps.slow = None;
}

impl World {
    /// Returns the machine of the member that uploads to the archive, or `None` if fewer than two members run.
    fn uploader(&mut self) -> Option<usize> {
        let figures = self.archive_figures();
        let uploader =
            figures.iter().max_by_key(|(_, figures)| (figures.archived, figures.is_uploader));
        uploader.filter(|_| figures.len() > 1).map(|(host, _)| *host)
    }

    fn lose_object(&mut self) {
        let archive = self.backup().archive();
        let with_base: Vec<u32> =
            self.own_ranges(&archive).iter().map(|r| r.timeline.number).collect();
        let super::Backup { rng, mishaps, bucket, .. } = self.backup();
        let kind = rng.pick(&["timelines/", "/log/", "/log/", "/base/", "/verified/"]);
        let objects = bucket.objects.0.clone();
        let names: Vec<String> =
            objects.borrow().keys().filter(|name| name.contains(kind)).cloned().collect();
        if names.is_empty() {
            return;
        }
        let name = &names[rng.below(names.len() as u64) as usize];
        objects.borrow_mut().remove(name);
        // Losing a timeline's description is harmless if the manifest of a base snapshot repeats
        // it.
        mishaps.has_lost |=
            !with_base.iter().any(|number| *name == format!("timelines/{number:08}"));
        self.note_on(OPERATOR, || format!("archive: {name} vanishes"));
        self.count_fault("lost object", OPERATOR);
    }
}
