//! An error of the file system never counts as a missing file.

use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};

use super::refusing_disk::{Refuses, RefusingDisk};
use super::steps::{layouts, read, shared, small, with_keys, write};
use super::*;

/// Runs `check` on copies of `before`. Each access by name fails in turn, once. `check` gets the
/// failing disk, and the same disk without the fault.
fn fail_each_access(before: &MemDisk, check: impl Fn(&Arc<dyn Disk>, &MemDisk)) {
    let left = &*Box::leak(Box::new(AtomicI64::new(0)));
    for access in 0.. {
        left.store(access, Ordering::Relaxed);
        let disk = before.crash(Crash::KeepAll);
        check(&(Arc::new(RefusingDisk(shared(&disk), Refuses::Once(left))) as _), &disk);
        if left.load(Ordering::Relaxed) >= 0 {
            return assert!(access > 0, "nothing has failed");
        }
    }
}

#[test]
fn a_start_that_meets_an_error_finds_no_damage_and_loses_no_key() {
    for recovery in layouts() {
        fail_each_access(&with_keys(&recovery, 3), |failing, disk| {
            if let Err(error) = recovery.open(failing) {
                assert!(!error.is_damage(), "{error}");
            }
            let recovered = recovery.open(&shared(disk)).expect("the error has passed");
            assert_eq!(recovered.member.state.store().revision(), 4);
        });
    }
}

#[test]
fn an_error_hides_no_marker() {
    let forced = Recovery { force_new_cluster: true, ..small() };
    let with = |before: MemDisk, name: &str| {
        before.create_dir_all(Path::new("/data/member")).expect("the disk works");
        write(&before, Path::new("/data").join(name), b"why");
        before
    };
    for name in ["member/replace", "member/diverged"] {
        fail_each_access(&with(MemDisk::new(), name), |failing, _| {
            assert!(!matches!(small().distrust(failing.as_ref()), Ok(None)), "{name}");
            assert!(!small().is_empty(failing.as_ref()), "{name}");
        });
    }
    fail_each_access(&with(MemDisk::new(), "member.restoring"), |failing, _| {
        assert!(small().open(failing).is_err());
    });
    fail_each_access(&with(with_keys(&small(), 1), "member/outvoted"), |failing, _| {
        assert!(forced.open(failing).is_err());
        let stored = small().inspect(failing.as_ref());
        assert!(stored.is_none_or(|stored| stored.was_outvoted || stored.members.is_empty()));
    });
}

#[test]
fn an_error_does_not_let_older_data_replace_the_damaged_copy() {
    const KEPT: &str = "/data/member.old/snap/db";
    let before = with_keys(&small(), 3);
    small().set_aside(&before).expect("the disk works");
    drop(Recovery { joins: Some(7), ..small() }.open(&shared(&before)).expect("it is empty"));
    fail_each_access(&before, |failing, disk| {
        let is_done = small().set_aside(failing.as_ref()).is_ok();
        assert!(read(disk, KEPT) == read(&before, KEPT));
        assert!(!is_done || !disk.exists(Path::new("/data/member")).expect("the disk works"));
    });
}
