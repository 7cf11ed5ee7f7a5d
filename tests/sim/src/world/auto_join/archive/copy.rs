//! A second cluster that is restored from the archive, and writes to it by mistake.

use std::cell::Cell;
use std::sync::Arc;

use etch_archive::{Maintainer, Member, Moment, Note, Settings, Shared, Uploader, Workspace};
use etch_disk::backend::{Backend as _, Bolt, Options, Snapshot};
use etch_disk::fs::{Disk, MemDisk};
use etch_raft_node::{Position, SnapshotFile};
use etch_state::members::Member as Row;
use etch_state::offline;
use etch_state::raise::LastRaise;

use super::WORK_DIR;
use super::checks::unwatched;
use crate::world::World;
use crate::world::auto_join::OPERATOR;
use crate::world::auto_join::tasks::Sim;

/// The time for an idle cluster to show that it is still there.
const NOTICE_MS: u64 = 70_000;

/// Checks that a restored second cluster deletes no object of the original, and that `latest`
/// returns to the original's timeline.
pub async fn check(sim: &Sim) {
    let archive = sim.world().backup().archive();
    let Some(number) = sim.world().run_copy() else { return };
    let deadline = sim.world().now_ms() + NOTICE_MS;
    if sim.world().backup().rng.chance(500) {
        sim.put(sim.new_client(), 0).await;
    }
    while archive.locate(Moment::Latest, None).is_ok_and(|target| target.timeline.number == number)
    {
        if sim.world().now_ms() > deadline {
            return sim.world().violation("`latest` is the state of a restored copy".into());
        }
        sim.sleep(1000).await;
    }
}

impl World {
    /// Restores the copy, lets it archive for longer than the retention, and returns its timeline.
    fn run_copy(&mut self) -> Option<u32> {
        let (archive, disk): (_, Arc<dyn Disk>) =
            (self.backup().archive(), Arc::new(MemDisk::new()));
        let target = archive.locate(Moment::Latest, None).ok()?;
        let to = Workspace { disk: Arc::clone(&disk), path: "/restored".into() };
        let unix_ms = self.unix_ms();
        archive
            .restore(&target, Some(unix_ms), &to, &mut unwatched)
            .expect("the archive was just checked");
        let files = self.directory();
        let us = Row::new("copy", &["http://copy:2380".into()], "", None);
        let snapshot = SnapshotFile { path: to.path, unix_ms, ..SnapshotFile::default() };
        let identity =
            files.create_cluster(&disk, us, Some(&snapshot), None).expect("the disk is empty");
        disk.create_dir_all(WORK_DIR.as_ref()).expect("memory can be written");
        let backend = Bolt::open(Arc::clone(&disk), &files.snap_dir.join("db"), Options::default());
        let copy = Restored {
            database: backend.expect("it was just founded").snapshot(),
            now_ms: Cell::new(0),
            epoch_ms: unix_ms,
        };
        let settings = Settings { identity, disk, ..self.archive_settings(0)?.1 };
        let shared = Arc::<Shared>::default();
        let objects = self.backup().bucket.objects.0.clone();
        let before = objects.borrow().clone();
        Uploader::new(self.backup().archive(), settings.clone(), Arc::clone(&shared))
            .step(&copy, false);
        let mut maintainer = Maintainer::new(self.backup().archive(), settings, shared);
        while copy.now_ms.get() < 2 * self.backup().retention_ms + 1000 {
            copy.now_ms.set(copy.now_ms.get() + maintainer.step(&copy).max(1));
        }
        if let Some(name) = before.keys().find(|name| !objects.borrow().contains_key(*name)) {
            self.violation(format!("a restored copy has deleted {name}"));
        }
        let own = self.own_ranges(&archive).pop()?.timeline;
        if (own.cluster, own.parent) != (identity.cluster, Some(target.timeline.number)) {
            self.violation(format!("the timeline of a restored copy is {own:?}"));
        }
        self.count_fault("restored copy", OPERATOR);
        Some(own.number)
    }
}

/// The only member of the restored second cluster. It has no clients.
struct Restored {
    database: Snapshot,
    now_ms: Cell<u64>,
    epoch_ms: u64,
}

impl Member for Restored {
    fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    fn unix_ms(&self) -> u64 {
        self.epoch_ms + self.now_ms()
    }

    fn random(&self) -> u64 {
        self.epoch_ms
    }

    fn position(&self) -> Position {
        let revision = offline::revision(&self.database).expect("it is intact");
        Position { index: 1, term: 1, revision }
    }

    fn last_raise(&self) -> LastRaise {
        LastRaise::read(&self.database, self.position().revision).expect("it is intact")
    }

    fn linearize(&self) -> bool {
        true
    }

    fn is_behind(&self) -> bool {
        false
    }

    fn propose_noop(&self) {}

    fn is_alone(&self) -> bool {
        true
    }

    fn check_may_upload(&self, _: bool) -> anyhow::Result<()> {
        Ok(())
    }

    fn check_data(&self) -> anyhow::Result<()> {
        Ok(())
    }

    fn was_damaged(&self) -> bool {
        false
    }

    fn is_outvoted(&self) -> bool {
        false
    }

    fn is_compared(&self) -> bool {
        false
    }

    fn database(&self) -> Option<Snapshot> {
        Some(self.database.clone())
    }

    fn check_room(&self, _: Option<u64>) -> anyhow::Result<()> {
        Ok(())
    }

    fn check_memory(&self) -> anyhow::Result<()> {
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn note(&self, _: Note<'_>) {}
}
