//! Restarts after a failed write or sync, with the page cache that the failure has left.

use super::*;

/// Discards the entries, and reports an applied index.
struct Applied(u64);

impl Entries for Applied {
    fn truncate(&mut self, _: u64) {}

    fn push(&mut self, _: Entry) {}

    fn applied(&self) -> u64 {
        self.0
    }
}

/// Calls `check` with the disk after each possible failure of one disk call in `work`.
fn after_each_failure(
    first: &MemDisk,
    work: impl Fn(&MemDisk) -> Result<(), WalError>,
    check: impl Fn(&MemDisk),
) {
    for call in 0.. {
        let disk = first.crash(Crash::KeepAll);
        disk.set_fault(Some(Fault { call, kind: ErrorKind::Other, forever: false }));
        if work(&disk).is_ok() {
            return;
        }
        check(&disk.crash(Crash::KeepAll));
    }
}

#[test]
fn a_restart_appends_behind_no_hole() {
    let first = disk();
    fill(&mut create(&first), 1..=4, 1500);
    let append = |disk: &MemDisk| {
        let (mut wal, _) = open(disk)?;
        (5..12).try_for_each(|index| {
            wal.append(&batch(vec![entry(1, index, 1500)]))?;
            wal.sync()
        })
    };
    after_each_failure(&first, append, |disk| {
        let opened = Wal::open_with(Arc::new(disk.clone()), dir(), &ZERO, SMALL, &mut Applied(4));
        let (mut wal, recovered) = opened.unwrap();
        let last = recovered.last_index + 1;
        fill(&mut wal, last..=last, 10);
        assert_eq!(open(&disk.crash(Crash::LoseAll)).unwrap().1.last_index, last);
    });
}

#[test]
fn a_torn_tail_does_not_return_after_a_failed_cut() {
    let first = disk();
    let mut wal = create(&first);
    fill(&mut wal, 1..=1, 10);
    wal.tail().file.write_at(&[7; 2000], 5000).unwrap();
    after_each_failure(
        &first,
        |disk| open(disk).map(drop),
        |disk| {
            open(disk).unwrap();
            assert_eq!(open(&disk.crash(Crash::LoseAll)).unwrap().1.torn, None);
        },
    );
}

#[test]
fn a_short_segment_opens_on_a_full_disk_and_is_not_padded() {
    let disk = disk();
    let mut wal = create(&disk);
    fill(&mut wal, 1..=2, 10);
    wal.tail().file.set_len(512).unwrap();
    drop(wal);
    disk.set_capacity(Some(disk.used()));
    let (mut wal, _) = open(&disk).unwrap();
    fill(&mut wal, 3..=3, 10);
    assert_eq!(wal.tail().file.len().unwrap(), 512);
    assert_eq!(indexes(&open(&disk.crash(Crash::LoseAll)).unwrap().1), [1, 2, 3]);
}

#[test]
fn a_short_segment_does_not_open_if_any_call_fails_for_another_reason_than_space() {
    let first = disk();
    create(&first).tail().file.set_len(512).unwrap();
    let healthy = first.crash(Crash::KeepAll);
    assert_eq!(open(&healthy).unwrap().0.tail().file.len().unwrap(), SMALL.segment_bytes);
    for call in 0..healthy.calls() {
        let disk = first.crash(Crash::KeepAll);
        disk.set_fault(Some(Fault { call, kind: ErrorKind::Other, forever: false }));
        assert!(matches!(open(&disk), Err(WalError::Io { .. })), "call {call}");
    }
}

#[test]
fn a_directory_of_another_user_is_replaced_only_if_it_is_empty() {
    for (kind, is_empty, is_replaced) in [
        (ErrorKind::PermissionDenied, true, true),
        (ErrorKind::PermissionDenied, false, false),
        (ErrorKind::Other, true, false),
    ] {
        let disk = disk();
        disk.create_dir_all(dir()).unwrap();
        let foreign = dir().join("foreign");
        if !is_empty {
            disk.open(&foreign, Open::Create).unwrap();
        }
        disk.set_fault(Some(Fault { call: disk.calls(), kind, forever: false }));
        let created = Wal::create(Arc::new(disk.clone()), dir(), b"meta", SMALL);
        assert_eq!(created.is_ok(), is_replaced, "{kind}, empty: {is_empty}");
        assert_eq!(open(&disk.crash(Crash::LoseAll)).is_ok(), is_replaced);
        assert_eq!(disk.exists(&foreign).unwrap(), !is_empty);
    }
}
