//! Tests that a copy of the file has exactly the pages that its root reaches.

use std::io;

use super::*;
use crate::backend::checksum::{SUM, TRAILER};
use crate::backend::walk::walk;

const PAGE: usize = 4096;

/// Reads a whole copy in pieces of this length, into a buffer that is not zeroed.
pub(super) fn copy_of(snapshot: &Snapshot, piece: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0xAA; snapshot.size() as usize];
    let mut at = 0;
    while at < bytes.len() {
        let end = bytes.len().min(at + piece);
        at += snapshot.read_at(at as u64, &mut bytes[at..end])?;
    }
    Ok(bytes)
}

/// Compares a copy with a walk of the tree. Returns the number of free pages that have old content
/// in the file.
fn check_copy(snapshot: &Snapshot, piece: usize) -> usize {
    let view = snapshot.root.view();
    let reached = walk(view, &snapshot.root.meta, None, &mut |_, _| {}).unwrap();
    let copy = copy_of(snapshot, piece).unwrap();
    let mut stale = 0;
    for (id, (copied, stored)) in copy.chunks(PAGE).zip(view.bytes.chunks(PAGE)).enumerate().skip(2)
    {
        if reached.used.get(id as u64) {
            assert!(copied == stored, "page {id} is in use");
        } else {
            assert!(copied == [0; PAGE], "page {id} is free");
            stale += usize::from(copied != stored);
        }
    }
    for id in reached.heads.within(0..view.high) {
        let page = view.page(id).unwrap();
        let trailer = TRAILER + usize::from(page.leaf) * page.count * SUM;
        let unused = &page.bytes[page.used().unwrap()..page.bytes.len() - trailer];
        assert!(unused.iter().all(|byte| *byte == 0), "the end of node {id}");
    }
    stale
}

#[test]
fn a_copy_has_zeros_for_each_page_that_its_root_does_not_reach() {
    let dir = tempfile::tempdir().unwrap();
    // Only the mapping of a real file shows the pages that later commits write.
    let open = || Bolt::open(Arc::new(RealDisk::without_flush()), &dir.path().join("db"), OPTIONS);
    let mut bolt = open().unwrap();
    let mut dice = Dice(17);
    let mut model = Model::new();
    let mut stale = 0;
    for round in 0..40 {
        let older = bolt.snapshot();
        bolt.commit(&mut random_batch(&mut dice, &mut model, 500)).unwrap();
        if round % 3 == 0 {
            bolt.shrink(20).unwrap();
        }
        let piece = [777, PAGE, 5000, 32 << 10, 1 << 20][round % 5];
        stale += check_copy(&older, piece) + check_copy(&bolt.snapshot(), piece);
        if round % 9 == 8 {
            drop((older, bolt));
            bolt = open().unwrap();
        }
    }
    assert!(stale > 100, "{stale}");
}

#[test]
fn a_snapshot_that_does_not_know_its_free_pages_is_not_copied() {
    let disk = MemDisk::new();
    drop(open(&disk));
    assert!(copy_of(&open_read_only(&disk, db()).unwrap(), PAGE).is_err());
}
