//! Interrupts an operation on a data directory at each of its steps.

use std::io;
use std::path::Path;

use etch_disk::fs::mem::Fault;
use etch_disk::fs::{Open, read_all};

use super::*;
use crate::RecoverError;

pub(super) fn shared(disk: &MemDisk) -> Arc<dyn Disk> {
    Arc::new(disk.clone())
}

/// Settings with a small database, which is cheap to copy.
pub(super) fn small() -> Recovery {
    Recovery { backend: backend::Options { grow: 0, ..backend::Options::default() }, ..recovery() }
}

/// The WAL in its usual place, and on another volume.
pub(super) fn layouts() -> [Recovery; 2] {
    [small(), Recovery { wal_dir: "/volume/wal".into(), ..small() }]
}

/// Starts a sole voter, and runs until it leads.
pub(super) fn lead(disk: MemDisk, recovery: &Recovery) -> World {
    let mut world = World::start(disk, recovery);
    world.settle();
    assert!(world.node.view().is_sole_leader());
    world
}

/// The disk of a stopped sole voter that has written this many keys. More than 20 cause a raft snapshot.
pub(super) fn with_keys(recovery: &Recovery, count: u32) -> MemDisk {
    let mut world = lead(MemDisk::new(), recovery);
    (0..count).for_each(|n| world.put(&format!("key{n}"), n));
    world.settle();
    world.disk.crash(Crash::LoseAll)
}

pub(super) fn read(disk: &MemDisk, path: impl AsRef<Path>) -> Vec<u8> {
    read_all(disk.open(path.as_ref(), Open::Read).expect("it exists").as_ref()).expect("readable")
}

/// Creates or replaces a file, durably.
pub(super) fn write(disk: &MemDisk, path: impl AsRef<Path>, bytes: &[u8]) {
    let path = path.as_ref();
    let _ = disk.remove(path);
    let file = disk.open(path, Open::Create).expect("a new file");
    file.write_at(bytes, 0).and_then(|()| file.sync()).expect("the disk has room");
    disk.sync_dir(path.parent().expect("not the root")).expect("the disk syncs");
}

/// Runs `operation` on copies of `before`. Each call to the disk fails in turn, alone or with all later ones. `check` gets
/// the disk as different crashes leave it, and whether the operation has reported success.
pub(super) fn interrupt<T>(
    before: &MemDisk,
    operation: impl Fn(&Arc<dyn Disk>) -> Result<T, RecoverError>,
    mut check: impl FnMut(MemDisk, bool),
) {
    for call in 0.. {
        for forever in [false, true] {
            let disk = before.crash(Crash::KeepAll);
            disk.set_fault(Some(Fault { call, kind: io::ErrorKind::Other, forever }));
            let outcome = operation(&shared(&disk)).map(drop);
            assert!(!outcome.as_ref().is_err_and(RecoverError::is_damage), "{outcome:?}");
            let all = [Crash::Seed(call), Crash::KeepAll, Crash::LoseAll, Crash::Seed(!call)];
            for crash in &all[..if forever { 4 } else { 1 }] {
                check(disk.crash(*crash), outcome.is_ok());
            }
            if disk.calls() <= call {
                return outcome.expect("no call has failed");
            }
        }
    }
}
