//! Tests for replacing the database with a received file, and for streaming the database. The
//! effect on the state machine is tested in `etch-state`.

use super::*;
use crate::backend::{DatabaseReader, Received};
use crate::snap::{DATABASE, adopt_database};

fn dir() -> &'static Path {
    Path::new("/snap")
}

/// Creates a disk with a live database and a received snapshot database.
fn two(dice: &mut Dice) -> (Arc<dyn Disk>, MemDisk, Arc<Bolt>, [Model; 2]) {
    let disk = MemDisk::new();
    let door: Arc<dyn Disk> = Arc::new(disk.clone());
    door.create_dir_all(dir()).unwrap();
    door.sync_dir(Path::new("/")).unwrap();
    let mut models = [Model::new(), Model::new()];
    let [old, new] = [DATABASE, "0000000000000009.snap.db"].map(|name| dir().join(name));
    let bolt = Bolt::open(Arc::clone(&door), &old, OPTIONS).unwrap();
    bolt.commit(&mut random_batch(dice, &mut models[0], 300)).unwrap();
    let other = Bolt::open(Arc::clone(&door), &new, OPTIONS).unwrap();
    other.commit(&mut random_batch(dice, &mut models[1], 900)).unwrap();
    door.sync_dir(dir()).unwrap();
    (door, disk, bolt, models)
}

#[test]
fn whoever_holds_the_store_sees_the_new_file() {
    let mut dice = Dice(11);
    let (door, disk, bolt, [before, mut after]) = two(&mut dice);
    let held = bolt.snapshot();
    let path = dir().join("0000000000000009.snap.db");
    let received = Received::open(&door, &path, OPTIONS, &mut |_, _| {}).unwrap();
    assert!(Received::open(&door, &path, OPTIONS, &mut |_, _| {}).is_err(), "it is locked");
    let replacement = bolt.replace(&received).unwrap();
    assert!(bolt.is_at(&dir().join(DATABASE)).unwrap(), "nobody is alarmed half way");
    assert_same(&bolt.snapshot(), &before);
    replacement.publish();
    drop(received);
    assert!(bolt.is_at(&dir().join(DATABASE)).unwrap());
    assert_same(&bolt.snapshot(), &after);
    for _ in 0..20 {
        bolt.commit(&mut random_batch(&mut dice, &mut after, 900)).unwrap();
        bolt.shrink(10).unwrap();
    }
    assert_same(&bolt.snapshot(), &after);
    assert_same(&held, &before);
    let disk = disk.crash(Crash::LoseAll);
    assert_same(&open_read_only(&disk, &dir().join(DATABASE)).unwrap(), &after);
    assert_eq!(disk.list(dir()).unwrap(), [DATABASE]);
}

#[test]
fn a_rename_that_fails_changes_nothing_and_one_that_may_not_last_ends_the_commits() {
    for (call, goes_on) in [(0, true), (1, false)] {
        let mut dice = Dice(12);
        let (door, disk, bolt, [mut before, _]) = two(&mut dice);
        let path = dir().join("0000000000000009.snap.db");
        let received = Received::open(&door, &path, OPTIONS, &mut |_, _| {}).unwrap();
        let call = disk.calls() + call;
        disk.set_fault(Some(Fault { call, kind: std::io::ErrorKind::Other, forever: false }));
        assert!(bolt.replace(&received).is_err());
        assert_same(&bolt.snapshot(), &before);
        let batch = &mut random_batch(&mut dice, &mut before, 300);
        assert_eq!(bolt.commit(batch).is_ok(), goes_on);
    }
}

#[test]
fn a_start_takes_up_what_came_in() {
    let (door, _, bolt, [_, after]) = two(&mut Dice(13));
    drop(bolt);
    assert!(!adopt_database(door.as_ref(), dir(), 8).unwrap());
    assert!(adopt_database(door.as_ref(), dir(), 9).unwrap());
    assert_same(&open_read_only(door.as_ref(), &dir().join(DATABASE)).unwrap(), &after);
    assert!(!adopt_database(door.as_ref(), dir(), 9).unwrap());
}

#[test]
fn a_reader_sends_one_root_and_need_not_hold_it() {
    let mut dice = Dice(14);
    let (door, disk, bolt, [mut model, _]) = two(&mut dice);
    for copies_at in [None, Some(0), Some(70_000)] {
        let sent = model.clone();
        let mut reader = DatabaseReader::new(Arc::clone(&bolt));
        assert!(!reader.should_copy());
        let mut bytes = Vec::new();
        let mut buf = vec![0; 50_000];
        loop {
            if copies_at.is_some_and(|at| bytes.len() >= at) {
                reader.copy_rest(door.as_ref(), dir()).unwrap();
                assert!(reader.root().is_none());
            }
            bolt.commit(&mut random_batch(&mut dice, &mut model, 300)).unwrap();
            match reader.read(&mut buf).unwrap() {
                0 => break,
                read => bytes.extend_from_slice(&buf[..read]),
            }
        }
        assert_eq!((bytes.len() as u64, reader.remaining()), (reader.size(), 0));
        let copy = MemDisk::new();
        copy.open(db(), Open::Create).unwrap().write_at(&bytes, 0).unwrap();
        assert_same(&open_read_only(&copy, db()).unwrap(), &sent);
    }
    assert_eq!(disk.list(dir()).unwrap().len(), 2, "a copy has no name");
}

#[test]
fn the_rest_is_copied_only_if_the_file_has_grown_by_more() {
    const MIB: usize = 1 << 20;
    let bolt = open(&MemDisk::new());
    let write = |keys: std::ops::Range<u8>| {
        let mut batch = Batch::new();
        let value = Bytes::from(vec![1; MIB]);
        keys.for_each(|key| batch.put(Bucket::Key, [key], value.clone()));
        bolt.commit(&mut batch).unwrap();
    };
    let reader_with_rest = |mib: usize| {
        let mut reader = DatabaseReader::new(Arc::clone(&bolt));
        let mut buf = vec![0; MIB];
        while reader.remaining() > (mib * MIB) as u64 {
            reader.read(&mut buf).unwrap();
        }
        reader
    };
    write(0..50);
    let readers = [reader_with_rest(2), reader_with_rest(40)];
    let copies = || readers.each_ref().map(DatabaseReader::should_copy);
    let mut compaction = Batch::new();
    (0..50_u8).for_each(|key| compaction.delete(Bucket::Key, [key]));
    bolt.commit(&mut compaction).unwrap();
    assert_eq!(copies(), [false, false], "freed pages are no growth");
    write(0..30);
    assert_eq!(copies(), [false, false]);
    write(30..34);
    assert_eq!(copies(), [true, false]);
    write(34..42);
    assert_eq!(copies(), [true, true]);
}

#[test]
fn a_replaced_file_has_readers_until_its_last_snapshot_is_dropped() {
    let (door, _, bolt, _) = two(&mut Dice(16));
    let old = bolt.snapshot();
    let path = dir().join("0000000000000009.snap.db");
    let received = Received::open(&door, &path, OPTIONS, &mut |_, _| {}).unwrap();
    bolt.replace(&received).unwrap().publish();
    let _new = bolt.snapshot();
    assert!(received.has_readers());
    drop(old);
    assert!(!received.has_readers());
}

/// The receiver aborts a transfer that stalls for a few seconds, so the reader must not pause for
/// the whole copy.
#[test]
fn the_rest_is_copied_while_it_is_read() {
    const MIB: usize = 1 << 20;
    let (door, _, bolt, _) = two(&mut Dice(15));
    let rewrite = |round: u8| {
        let mut batch = Batch::new();
        for key in 0..6_u8 {
            batch.put(Bucket::Key, &[key][..], Bytes::from(vec![round; MIB]));
        }
        bolt.commit(&mut batch).unwrap();
    };
    rewrite(0);
    let whole = |reader: &mut DatabaseReader| {
        let mut bytes = Vec::new();
        let mut buf = vec![0; MIB / 2];
        loop {
            if reader.should_copy() {
                reader.copy_piece(door.as_ref(), dir()).unwrap();
            }
            match reader.read(&mut buf).unwrap() {
                0 => return bytes,
                read => bytes.extend_from_slice(&buf[..read]),
            }
        }
    };
    let sent = whole(&mut DatabaseReader::new(Arc::clone(&bolt)));
    let mut reader = DatabaseReader::new(Arc::clone(&bolt));
    let mut round = 1;
    while !reader.should_copy() {
        assert!(round < 20, "the file has {} bytes", bolt.size());
        rewrite(round);
        round += 1;
    }
    assert!(whole(&mut reader) == sent, "it is what the file was");
    assert!(reader.root().is_none(), "the copy is ahead of the reader");
    rewrite(round);
    assert!(!DatabaseReader::new(Arc::clone(&bolt)).should_copy());
}
