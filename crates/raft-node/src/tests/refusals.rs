//! Files that a start, a repair or a restore refuses to use or to replace.

use std::path::Path;

use etch_disk::fs::Open;
use etch_state::offline;

use super::refusing_disk::{Refuses, RefusingDisk};
use super::steps::{shared, small, with_keys};
use super::*;
use crate::Identity;
use crate::restore::digest;

const DB: &str = "/data/member/snap/db";

/// A disk with only a WAL, which has this metadata and the records that `fill` writes.
fn with_wal(metadata: &[u8], fill: impl FnOnce(&mut Wal)) -> MemDisk {
    let disk = MemDisk::new();
    disk.create_dir_all(&small().snap_dir).unwrap();
    let mut wal = Wal::create(shared(&disk), &small().wal_dir, metadata, small().wal).unwrap();
    fill(&mut wal);
    wal.sync().unwrap();
    disk
}

fn save_hard_state(wal: &mut Wal, term: u64, commit: u64) {
    let hard_state = Some(raftpb::HardState::of(term, 0, commit));
    wal.append(&wal::Batch { entries: vec![], hard_state }).unwrap();
}

#[test]
fn a_log_with_invalid_metadata_is_damage() {
    let disk = with_wal(b"\xff", |wal| save_hard_state(wal, 1, 0));
    let error = small().open(&shared(&disk)).err().expect("the ids are unknown");
    assert!(error.is_damage() && error.to_string().contains("metadata cannot be read"), "{error}");
}

/// A start replaces a blank log.
#[test]
fn a_log_without_a_term_is_not_blank_if_it_has_been_used() {
    let is_blank = |disk: MemDisk| small().has_no_cluster(&disk).map_err(|e| e.is_damage());
    assert_eq!(is_blank(with_wal(b"", |_| {})), Ok(true));

    let with_snapshot = with_wal(b"", |wal| {
        wal.save_snapshot(5, 1, &raftpb::ConfState::simple(vec![1], vec![])).unwrap();
        save_hard_state(wal, 0, 5);
    });
    assert_eq!(is_blank(with_snapshot), Ok(false));

    let purged = with_wal(b"", |_| {});
    let segment = |n: u64| small().wal_dir.join(format!("{n:016x}-{n:016x}.wal"));
    purged.rename(&segment(0), &segment(5)).unwrap();
    assert_eq!(is_blank(purged), Ok(false));

    let with_gap = with_wal(b"", |wal| {
        wal.save_snapshot(5, 1, &raftpb::ConfState::simple(vec![1], vec![])).unwrap();
        let entries = vec![raftpb::Entry::normal(1, 6, Bytes::new())];
        wal.append(&wal::Batch { entries, hard_state: None }).unwrap();
    });
    assert_eq!(is_blank(with_gap), Err(true), "the gap is damage");
}

#[test]
fn a_replica_needs_a_copy_with_a_term_and_voters_and_without_its_own_id() {
    let identity = Identity { member: 9, cluster: 7 };
    for (term, voters, is_refused) in
        [(2, &[1][..], false), (0, &[1], true), (2, &[], true), (2, &[1, 9], true)]
    {
        let disk = shared(&MemDisk::new());
        disk.create_dir_all(&small().snap_dir).unwrap();
        let file = Bolt::open(Arc::clone(&disk), Path::new(DB), small().backend).unwrap();
        let members: Vec<_> = voters.iter().map(|&id| Member { id, ..Member::default() }).collect();
        let mut batch = offline::new_cluster(&file.snapshot(), &members, 5, term).unwrap();
        file.commit(&mut batch).unwrap();
        drop(file);
        let error = small().open_copy(&disk, identity).err().map(|error| error.to_string());
        assert_eq!(error.as_deref(), is_refused.then_some("the copy is not of a running cluster"));
    }
}

/// Without the lock of the database, another process may still use the directory.
#[test]
fn a_database_that_cannot_be_opened_is_not_set_aside() {
    let disk = with_keys(&small(), 1);
    let refusing = RefusingDisk(shared(&disk), Refuses::Access(DB));
    let error = small().set_aside(&refusing).expect_err("there is no lock");
    assert!(error.to_string().contains("denied") && disk.exists(Path::new(DB)).unwrap(), "{error}");
}

#[test]
fn a_snapshot_file_that_shrinks_while_it_is_read_is_refused() {
    let path = Path::new("/backup");
    let disk = MemDisk::new();
    let file = disk.open(path, Open::Create).unwrap();
    file.set_len(8 << 20).unwrap();
    let error = digest::read(file.as_ref(), path, false, |_, _| Ok(file.set_len(0)?)).unwrap_err();
    assert_eq!(error.to_string(), "/backup ends while it is read");
}
