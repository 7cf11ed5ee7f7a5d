//! Which failures of a start are damage, and how a damaged directory is marked and set aside.

use std::path::{Path, PathBuf};

use etch_state::offline;

use super::refusing_disk::{Refuses, RefusingDisk};
use super::steps::{interrupt, layouts, read, shared, small, with_keys, write};
use super::*;
use crate::RecoverError;
use crate::directory::Mark;

const DB: &str = "/data/member/snap/db";

fn segment(disk: &MemDisk) -> PathBuf {
    wal::segments(disk, &small().wal_dir).expect("a directory").remove(0).path
}

fn flip(disk: &MemDisk, path: impl AsRef<Path>, offsets: &[usize]) {
    let mut bytes = read(disk, &path);
    offsets.iter().for_each(|offset| bytes[*offset] ^= 0xff);
    write(disk, path, &bytes);
}

fn change_database(disk: &MemDisk, change: impl FnOnce(&mut Batch)) {
    let file = Bolt::open(shared(disk), Path::new(DB), small().backend).expect("it is whole");
    let mut batch = Batch::new();
    change(&mut batch);
    file.commit(&mut batch).expect("the disk has room");
}

fn is_marked(recovery: &Recovery, disk: &MemDisk, why: &str) -> bool {
    recovery.distrust(disk).unwrap().is_some_and(|finding| finding.what.ends_with(why))
}

fn failure(disk: &Arc<dyn Disk>) -> RecoverError {
    assert!(!small().is_empty(disk.as_ref()));
    small().open_existing(disk).err().expect("it does not start")
}

#[test]
fn wrong_content_and_missing_files_are_damage() {
    type Case = (&'static str, fn(&MemDisk));
    let cases: [Case; 9] = [
        ("is corrupt at byte", |disk| flip(disk, segment(disk), &[300])),
        ("no usable meta page", |disk| flip(disk, DB, &[20, 4096 + 20])),
        ("page", |disk| write(disk, DB, &read(disk, DB)[..8192])),
        ("checksum", |disk| {
            // `authRevision` is the only key of its bucket, so it directly follows its 16-byte
            // element header, which begins with the flags.
            let bytes = read(disk, DB);
            let flags =
                (0..bytes.len() - 16).filter(|at| bytes[at + 16..].starts_with(b"authRevision"));
            flip(disk, DB, &flags.collect::<Vec<_>>());
        }),
        ("is gone", |disk| disk.remove(Path::new(DB)).unwrap()),
        ("is gone", |disk| write(disk, DB, &[])),
        ("there is no WAL", |disk| disk.remove_dir_all(&small().wal_dir).unwrap()),
        ("does not match", |disk| write(disk, DB, &read(&with_keys(&small(), 1), DB))),
        ("has lost its end", |disk| write(disk, DB, &read(&with_keys(&small(), 40), DB))),
    ];
    let before = with_keys(&small(), 30);
    for (why, damage) in cases {
        let disk = before.crash(Crash::KeepAll);
        damage(&disk);
        let error = failure(&shared(&disk));
        assert!(error.is_damage() && error.to_string().contains(why), "{why}: {error:?}");
        assert!(!matches!(small().has_no_cluster(&disk), Ok(true)), "{why}");
        let identity = small().identity(&before).filter(|_| why != "there is no WAL");
        assert_eq!(small().identity(&disk), identity, "{why}");
        small().set_aside(&disk).expect("the disk works");
        assert!(small().is_empty(&disk), "{why}");
    }
}

/// If a damaged WAL gave wrong ids, the member would take its own cluster for a foreign one, and
/// never repair itself.
#[test]
fn a_flipped_bit_in_the_log_never_gives_other_ids() {
    let disk = with_keys(&small(), 1);
    let path = segment(&disk);
    let ids = small().identity(&disk).expect("an intact log");
    let intact = read(&disk, &path);
    for (offset, bit) in (0..512).flat_map(|offset| (0..8).map(move |bit| (offset, bit))) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 1 << bit;
        write(&disk, &path, &bytes);
        assert!(small().identity(&disk).is_none_or(|found| found == ids), "{offset}, bit {bit}");
    }
}

/// bbolt has no checksums of pages, so some flips are found only by comparing hashes. None may end the process.
#[test]
fn a_flipped_byte_in_the_database_is_damage_or_unnoticed() {
    let before = with_keys(&small(), 30);
    let bytes = read(&before, DB);
    let mut found = 0;
    let is_used = |offset: &usize| bytes[offset / 16 * 16..][..16] != [0; 16];
    for offset in (0..bytes.len()).filter(is_used).step_by(13) {
        let disk = before.crash(Crash::KeepAll);
        flip(&disk, DB, &[offset]);
        let opened = small().open_existing(&shared(&disk)).map(drop);
        if let Err(error) = opened {
            assert!(error.is_damage(), "byte {offset}: {error:?}");
            found += 1;
        } else {
            let mut world = World::start(disk, &small());
            world.put("key1", 1);
            world.settle();
        }
    }
    assert!(found > 20, "{found}");
}

#[test]
fn a_directory_that_cannot_be_read_is_neither_empty_nor_damaged() {
    for dir in ["/data", "/data/member", "/data/member/wal", "/data/member/snap"] {
        let disk = RefusingDisk(shared(&with_keys(&small(), 30)), Refuses::Access(dir));
        let error = failure(&(Arc::new(disk) as _));
        assert!(!error.is_damage() && error.to_string().contains("denied"), "{dir}: {error:?}");
    }
}

#[test]
fn a_lock_a_newer_version_a_removal_and_a_failing_disk_are_not_damage() {
    let before = with_keys(&small(), 30);
    interrupt(
        &before,
        |disk| small().open_existing(disk),
        |disk, _| assert!(!small().is_empty(&disk)),
    );

    let disk = before.crash(Crash::KeepAll);
    let running = small().open(&shared(&disk)).expect("it is whole");
    for error in [failure(&shared(&disk)), small().set_aside(&disk).expect_err("it is in use")] {
        assert!(!error.is_damage() && error.to_string().contains("in use"), "{error:?}");
    }
    drop(running);

    let us = format!("{:x}", small().new_member.id);
    change_database(&disk, |batch| {
        batch.put(Bucket::MembersRemoved, us.as_bytes(), "removed".into())
    });
    let error = failure(&shared(&disk));
    assert!(matches!(error, RecoverError::Removed) && !error.is_damage(), "{error:?}");

    change_database(&disk, |batch| offline::set_storage_version(batch, "9.0.0".parse().unwrap()));
    let error = failure(&shared(&disk));
    assert!(!error.is_damage() && error.to_string().contains("newer"), "{error:?}");
}

#[test]
fn a_blank_log_is_empty_unless_it_is_marked_or_being_restored() {
    let blank = MemDisk::new();
    assert!(small().is_empty(&blank));
    drop(Recovery { joins: Some(7), ..small() }.open(&shared(&blank)).expect("a new directory"));
    assert!(small().is_empty(&blank) && small().distrust(&blank).unwrap().is_none());
    for name in ["member/replace", "member/diverged", "member.restoring"] {
        let disk = blank.crash(Crash::KeepAll);
        write(&disk, Path::new("/data").join(name), b"why");
        assert!(!small().is_empty(&disk), "{name}");
        assert_eq!(is_marked(&small(), &disk, "why"), name.contains('/'));
    }
}

#[test]
fn a_mark_is_durable_even_on_a_full_disk() {
    let before = with_keys(&small(), 1);
    for (capacity, why) in [(None, "lost"), (Some(before.used()), "/data/member/replace exists")] {
        let disk = before.crash(Crash::KeepAll);
        disk.set_capacity(capacity);
        small().mark_damaged(&disk, "lost").expect("a name needs no room");
        assert!(is_marked(&small(), &disk.crash(Crash::LoseAll), why));
    }
}

#[test]
fn a_crash_while_setting_aside_keeps_the_damaged_copy_and_its_mark() {
    for recovery in layouts() {
        // The copy of an earlier repair is replaced.
        let earlier = with_keys(&recovery, 1);
        recovery.set_aside(&earlier).expect("the disk works");
        let mut world = super::steps::lead(earlier, &recovery);
        (0..3).for_each(|n| world.put("later", n));
        world.settle();
        let before = world.disk.crash(Crash::LoseAll);
        recovery.mark_damaged(&before, "lost").expect("the disk has room");
        let is_inside = recovery.wal_dir.starts_with("/data");
        let wal_dir = if is_inside { "/data/member.old/wal" } else { "/volume/wal.old" }.into();
        let copy = Recovery { snap_dir: "/data/member.old/snap".into(), wal_dir, ..small() };
        interrupt(
            &before,
            |disk| recovery.set_aside(disk.as_ref()),
            |disk, is_done| {
                let is_marked = is_marked(&recovery, &disk, "lost");
                assert!(if is_marked { !is_done } else { recovery.is_empty(&disk) });
                recovery.set_aside(&disk).expect("it can be repeated");
                assert!(recovery.is_empty(&disk));
                copy.set_mark(&disk, Mark::Replace, false).expect("the disk works");
                let kept = copy.open_existing(&shared(&disk)).expect("the copy is whole");
                assert_eq!(kept.member.state.store().revision(), 4);
            },
        );
    }
}

#[test]
fn an_interrupted_move_of_the_log_to_another_file_system_loses_no_segment() {
    let recovery = Recovery { wal_dir: "/volume/wal".into(), ..small() };
    let before = with_keys(&recovery, 1);
    for seq in 1..3 {
        write(&before, format!("/volume/wal/{seq:016x}-{seq:016x}.wal"), &[seq; 2000]);
    }
    let files = |disk: &MemDisk, dir: &str| -> Vec<_> {
        let names = disk.list(Path::new(dir)).expect("a directory");
        names.into_iter().map(|name| (read(disk, format!("{dir}/{name}")), name)).collect()
    };
    let set_aside =
        |disk: &Arc<dyn Disk>| recovery.set_aside(&RefusingDisk(Arc::clone(disk), Refuses::Moves));
    interrupt(&before, set_aside, |disk, _| {
        set_aside(&shared(&disk)).expect("it can be repeated");
        assert!(recovery.is_empty(&disk));
        assert!(files(&disk, "/volume/wal.old") == files(&before, "/volume/wal"));
    });
}

#[test]
fn repairs_leave_other_files_in_the_wal_directory_alone() {
    let recovery = Recovery { wal_dir: "/volume/wal".into(), ..small() };
    let disk = with_keys(&recovery, 1);
    let others = [Path::new("/volume/wal/backups"), Path::new("/volume/wal.old/backups")];
    others.iter().for_each(|dir| disk.create_dir_all(dir).expect("the disk works"));
    recovery.set_aside(&disk).expect("the disk works");
    drop(recovery.open(&shared(&disk)).expect("it is empty"));
    recovery.set_aside(&disk).expect("the disk works");
    assert!(recovery.is_empty(&disk) && others.iter().all(|dir| disk.exists(dir).unwrap()));
}

#[test]
fn data_that_has_not_caught_up_does_not_replace_the_damaged_copy() {
    const KEPT: &str = "/data/member.old/snap/db";
    let disk = with_keys(&small(), 3);
    small().set_aside(&disk).expect("the disk works");
    let before = read(&disk, KEPT);
    for _ in 0..2 {
        drop(Recovery { joins: Some(7), ..small() }.open(&shared(&disk)).expect("it is empty"));
        small().set_aside(&disk).expect("the disk works");
        assert!(small().is_empty(&disk) && read(&disk, KEPT) == before);
    }
}

/// An invalid row with a correct checksum was written that way, so every other member may have the
/// row too.
#[test]
fn an_invalid_row_with_a_right_checksum_is_not_damage() {
    let disk = with_keys(&small(), 3);
    change_database(&disk, |batch| batch.put(Bucket::Members, &b"1"[..], "{".into()));
    let error = failure(&shared(&disk));
    assert!(!error.is_damage() && error.to_string().contains("not the JSON"), "{error:?}");
}
