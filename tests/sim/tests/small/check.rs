//! What must be true of a member that starts again after a crash.

use std::sync::Arc;

use anyhow::anyhow;
use etch_disk::backend::{Backend, Bucket, open_read_only};
use etch_disk::fs::Disk;
use etch_disk::fs::mem::{Crash, MemDisk};
use etch_disk::snap::Snapshotter;
use etch_disk::wal;

use crate::crash::Watched;
use crate::world::{Known, World, snap_dir, wal_dir};

/// Starts a member on a crashed disk. Checks that no acknowledged or read write is lost, and that
/// no unrequested write appears. With `deep`, also writes more, crashes again and rechecks.
pub fn recovers(disk: &MemDisk, known: &Known, deep: bool) -> anyhow::Result<()> {
    check_snapshot(disk)?;
    if deep {
        check_order(disk)?;
    }
    let world = World::open(Watched::new(disk.crash(Crash::KeepAll)), known)?;
    if deep { goes_on(world) } else { Ok(()) }
}

/// Checks that the last snapshot recorded in the WAL has an intact `.snap` file, which etcd needs
/// to start.
fn check_snapshot(disk: &MemDisk) -> anyhow::Result<()> {
    if !wal::exists(disk, &wal_dir())? {
        // The power failed before there was a log.
        return Ok(());
    }
    let notes = wal::valid_snapshots(disk, &wal_dir())?;
    let index = notes.last().map_or(0, |note| note.index());
    if index == 0 {
        return Ok(());
    }
    let snapshots = Snapshotter::new(Arc::new(disk.clone()), &snap_dir());
    let loaded = snapshots.find(&notes)?;
    let found = loaded.snapshot.and_then(|s| s.metadata).map_or(0, |m| m.index());
    if found == index && loaded.broken.is_empty() {
        return Ok(());
    }
    Err(anyhow!("the log tells of a snapshot at {index}, and there is one at {found}"))
}

/// The B+tree has no entry that the log lacks (invariant I4).
fn check_order(disk: &MemDisk) -> anyhow::Result<()> {
    let db = snap_dir().join("db");
    if !wal::exists(disk, &wal_dir())? || !disk.exists(&db)? {
        return Ok(());
    }
    let tree = open_read_only(disk, &db)?;
    let row = tree.get(Bucket::Meta, b"consistent_index")?;
    let index = row.map_or(0, |row| row.iter().fold(0, |n, byte| n << 8 | u64::from(*byte)));
    let notes = wal::valid_snapshots(disk, &wal_dir())?;
    let Some(note) = notes.last() else { return Ok(()) };
    let log = wal::read(disk, &wal_dir(), note)?;
    if index <= log.last_index {
        return Ok(());
    }
    Err(anyhow!("the B+tree is at {index}, the log at {}", log.last_index))
}

fn goes_on(mut world: World) -> anyhow::Result<()> {
    if !world.model().seen().alarm {
        // Write different bytes than before the crash, so that leftovers of the earlier writes are noticed.
        world.put("later", vec![b'l'; 700]);
        world.put("later", vec![b'm'; 50]);
    }
    world.commit();
    world.backend.snapshot().check()?;
    let known = world.known();
    let disk = world.disk.disk.crash(Crash::LoseAll);
    drop(world);
    recovers(&disk, &known, false).map_err(|e| anyhow!("after going on: {e}"))
}

/// Counts the crash cases that were checked.
#[derive(Default)]
pub struct Tally {
    pub cases: u64,
    pub deep: u64,
}

impl Tally {
    /// Checks recovery from one crash. Every eighth case also writes more and crashes again.
    pub fn case(&mut self, disk: &MemDisk, known: &Known) -> anyhow::Result<()> {
        self.cases += 1;
        let deep = self.cases.is_multiple_of(8);
        self.deep += u64::from(deep);
        recovers(disk, known, deep)
    }
}
