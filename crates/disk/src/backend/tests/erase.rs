//! Tests for erasing deleted rows from the file.

use std::io::ErrorKind;

use super::*;
use crate::backend::{Erased, Erasure, Received};
use crate::fs::read_all;

const MARK: &[u8] = b"DELETED!";

/// Creates a database in which rows with [`MARK`] alternate with other rows. Returns the other rows.
fn marked(disk: &MemDisk) -> (Arc<Bolt>, Model) {
    let bolt = open(disk);
    let mut model = Model::new();
    let mut batch = Batch::new();
    for key in 0..120_u8 {
        if key % 2 == 0 {
            batch.put(Bucket::Key, [key], MARK.repeat(1 + usize::from(key) * 10).into());
        } else {
            batch.put(Bucket::Key, [key], vec![key; 1_000].into());
            model.insert((Bucket::Key, vec![key]), vec![key; 1_000]);
        }
        if key % 20 == 19 {
            bolt.commit(&mut batch).unwrap();
        }
    }
    (bolt, model)
}

fn delete_marked(bolt: &Bolt) {
    let mut batch = Batch::new();
    (0..120_u8).step_by(2).for_each(|key| batch.delete(Bucket::Key, [key]));
    bolt.commit(&mut batch).unwrap();
}

/// Returns any number of open copies of a database whose marked rows are deleted, and its other rows.
fn copies_with_deleted_rows() -> (impl Iterator<Item = (MemDisk, Arc<Bolt>)>, Model) {
    let start = MemDisk::new();
    let (bolt, model) = marked(&start);
    delete_marked(&bolt);
    let copies = std::iter::repeat_with(move || {
        let disk = start.crash(Crash::KeepAll);
        let bolt = open(&disk);
        (disk, bolt)
    });
    (copies, model)
}

fn file_bytes(disk: &MemDisk) -> Vec<u8> {
    read_all(&*disk.open(db(), Open::Read).unwrap()).unwrap()
}

/// Returns whether the file has a mark after a power failure.
fn has_mark(disk: &MemDisk) -> bool {
    file_bytes(&disk.crash(Crash::LoseAll)).windows(MARK.len()).any(|bytes| bytes == MARK)
}

fn erase_all(bolt: &Bolt, erasure: &mut Erasure) -> std::io::Result<()> {
    loop {
        match bolt.erase(erasure, 16)? {
            Erased::Held => panic!("there is no older reader"),
            Erased::Part(_) => {}
            Erased::All => return Ok(()),
        }
    }
}

/// Returns the rows that each meta page leads to, by opening the file without the other meta page.
fn content_of_both_metas(disk: &MemDisk) -> [Model; 2] {
    [0, 4096].map(|other| {
        let disk = disk.crash(Crash::KeepAll);
        disk.open(db(), Open::Write).unwrap().write_at(&[0; 4096], other).unwrap();
        content(&open(&disk).snapshot())
    })
}

/// Reads a snapshot's tree from the file as it is now. The snapshot's own mapping is an old copy.
fn read_again(disk: &MemDisk, snapshot: &Snapshot) -> Snapshot {
    let map = disk.open(db(), Open::Read).unwrap().map(snapshot.size()).unwrap();
    let root = &snapshot.root;
    let again =
        crate::backend::snapshot::Root::new(root.shared.clone(), map, root.meta, <_>::default());
    Snapshot::new(Arc::new(again.unwrap()))
}

/// Checks invariant I20 for the older meta page, which leads to pages that count as free after a
/// start or a failed commit.
#[test]
fn an_erasure_removes_deleted_rows_and_leaves_both_meta_pages_complete() {
    for before in ["nothing", "start", "failed commit"] {
        let disk = MemDisk::new();
        let (mut bolt, model) = marked(&disk);
        delete_marked(&bolt);
        if before == "start" {
            drop(bolt);
            bolt = open(&disk);
        } else if before == "failed commit" {
            let mut batch = Batch::new();
            batch.put(Bucket::Lease, [1], MARK.repeat(100_000).into());
            // The commit grows the file, and then fails in the middle of its write.
            let call = disk.calls() + 1;
            disk.set_fault(Some(Fault { call, kind: ErrorKind::StorageFull, forever: false }));
            bolt.commit(&mut batch).unwrap_err();
            disk.open(db(), Open::Write).unwrap().sync().unwrap();
        }
        assert!(has_mark(&disk));
        erase_all(&bolt, &mut bolt.begin_erasure()).unwrap();
        assert!(!has_mark(&disk), "after {before}");
        assert!(content_of_both_metas(&disk) == [model.clone(), model], "after {before}");
    }
}

#[test]
fn an_erasure_waits_for_older_readers_only() {
    let disk = MemDisk::new();
    let (bolt, model) = marked(&disk);
    let older = bolt.snapshot();
    delete_marked(&bolt);
    let mut erasure = bolt.begin_erasure();
    let newer = bolt.snapshot();
    let before = file_bytes(&disk);
    assert!(bolt.is_held(&mut erasure).unwrap());
    assert_eq!(bolt.erase(&mut erasure, 16).unwrap(), Erased::Held);
    assert!(file_bytes(&disk) == before);
    drop(older);
    // These steps free the pages of the newer reader, which also keeps the file from being truncated.
    for _ in 0..4 {
        bolt.shrink(20).unwrap();
    }
    erase_all(&bolt, &mut erasure).unwrap();
    assert!(!has_mark(&disk));
    assert_same(&read_again(&disk, &newer), &model);
}

#[test]
fn an_erasure_beside_commits_and_readers_harms_neither() {
    for seed in 1..=8 {
        let mut dice = Dice(seed);
        let disk = MemDisk::new();
        let (bolt, mut model) = marked(&disk);
        delete_marked(&bolt);
        let mut erasure = bolt.begin_erasure();
        let mut readers = Vec::new();
        while bolt.erase(&mut erasure, 1 + dice.roll(40) as usize).unwrap() != Erased::All {
            for (snapshot, model) in &readers {
                assert_same(&read_again(&disk, snapshot), model);
            }
            readers.retain(|_| dice.roll(3) > 0);
            readers.push((bolt.snapshot(), model.clone()));
            let mut batch = Batch::new();
            for _ in 0..dice.roll(6) {
                let (key, value) = (vec![dice.roll(20) as u8], dice.value());
                batch.put(Bucket::Lease, &key[..], value.clone().into());
                model.insert((Bucket::Lease, key), value);
            }
            bolt.commit(&mut batch).unwrap();
            bolt.shrink(dice.roll(8) as usize).unwrap();
        }
        assert!(!has_mark(&disk), "seed {seed}");
        assert_same(&open(&disk.crash(Crash::LoseAll)).snapshot(), &model);
    }
}

#[test]
fn a_crash_at_every_step_of_an_erasure_loses_nothing() {
    let (copies, model) = copies_with_deleted_rows();
    for (call, (disk, bolt)) in (0..).zip(copies) {
        let fault = Fault { call: disk.calls() + call, kind: ErrorKind::Other, forever: true };
        disk.set_fault(Some(fault));
        let erased = erase_all(&bolt, &mut bolt.begin_erasure());
        for how in [Crash::LoseAll, Crash::KeepAll, Crash::Seed(1), Crash::Seed(2)] {
            assert_same(&open(&disk.crash(how)).snapshot(), &model);
        }
        if erased.is_ok() {
            return assert!(call > 10 && !has_mark(&disk), "{call} calls");
        }
    }
}

#[test]
fn a_lack_of_space_fails_only_the_step_of_an_erasure() {
    let (copies, model) = copies_with_deleted_rows();
    for (call, (disk, bolt)) in (0..).zip(copies) {
        // The erasure needs no commit of its own after this one.
        bolt.shrink(0).unwrap();
        let kind = ErrorKind::StorageFull;
        disk.set_fault(Some(Fault { call: disk.calls() + call, kind, forever: false }));
        let Err(error) = erase_all(&bolt, &mut bolt.begin_erasure()) else {
            return assert!(call > 10, "{call} calls");
        };
        assert_eq!(error.kind(), kind);
        bolt.shrink(0).expect("commits go on");
        erase_all(&bolt, &mut bolt.begin_erasure()).unwrap();
        assert!(!has_mark(&disk), "call {call}");
        assert_same(&bolt.snapshot(), &model);
    }
}

#[test]
fn an_erasure_begins_again_in_a_received_file() {
    let disk = MemDisk::new();
    let (bolt, model) = marked(&disk);
    delete_marked(&bolt);
    let path = Path::new("/received");
    disk.open(path, Open::Create).unwrap().write_at(&file_bytes(&disk), 0).unwrap();
    let mut erasure = bolt.begin_erasure();
    assert_eq!(bolt.erase(&mut erasure, 16).unwrap(), Erased::Part(16 * 4096));
    let shared: Arc<dyn Disk> = Arc::new(disk.clone());
    let received = Received::open(&shared, path, OPTIONS, &mut |_, _| {}).unwrap();
    bolt.replace(&received).unwrap().publish();
    erase_all(&bolt, &mut erasure).unwrap();
    assert!(!has_mark(&disk));
    assert_same(&bolt.snapshot(), &model);
}

#[test]
fn an_erasure_removes_what_a_failed_commit_has_appended() {
    let disk = MemDisk::new();
    let bolt = open(&disk);
    let mut batch = Batch::new();
    batch.put(Bucket::Key, [1], MARK.repeat(10_000).into());
    let call = disk.calls() + 1;
    disk.set_fault(Some(Fault { call, kind: ErrorKind::StorageFull, forever: false }));
    bolt.commit(&mut batch).unwrap_err();
    assert!(file_bytes(&disk).windows(MARK.len()).any(|bytes| bytes == MARK));
    erase_all(&bolt, &mut bolt.begin_erasure()).unwrap();
    assert!(!has_mark(&disk));
}
