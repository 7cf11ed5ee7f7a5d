//! The B+tree without syncs: commits of appended revisions, point reads, scans, and the deletes of a
//! compaction.

use criterion::{BatchSize, Criterion, Throughput};
use etch_disk::backend::{Backend, Batch, Bolt, Bucket};
use std::sync::Arc;

use crate::machine::{Dir, Numbers};

/// The number of rows in each benchmark.
const ROWS: u64 = 100_000;
/// The number of rows per commit.
const COMMIT: u64 = 1000;
/// What each row holds.
const VALUE: [u8; 300] = [b'x'; 300];

/// A key of the form that revisions have.
fn revision(main: u64) -> [u8; 17] {
    let mut key = [0; 17];
    key[..8].copy_from_slice(&main.to_be_bytes());
    key[8] = b'_';
    key
}

/// Appends `COMMIT` rows in one commit, starting at revision `from`.
fn append(bolt: &Bolt, from: u64) {
    let mut batch = Batch::new();
    let value = bytes::Bytes::from_static(&VALUE);
    for main in from..from + COMMIT {
        batch.put(Bucket::Key, revision(main), value.clone());
    }
    bolt.commit(&mut batch).expect("the disk has room");
}

/// Deletes the rows of these revisions in one commit.
fn delete(bolt: &Bolt, mains: impl Iterator<Item = u64>) {
    let mut batch = Batch::new();
    for main in mains {
        batch.delete(Bucket::Key, revision(main));
    }
    bolt.commit(&mut batch).expect("the disk has room");
}

fn filled_bolt() -> (Dir, Arc<Bolt>) {
    let dir = Dir::new();
    let bolt = dir.bolt();
    (0..ROWS).step_by(COMMIT as usize).for_each(|from| append(&bolt, from));
    (dir, bolt)
}

/// Runs all backend benchmarks.
pub fn all(c: &mut Criterion) {
    appends(c);
    let (_b, bolt) = filled_bolt();
    reads(c, &bolt);
    halves(c);
}

fn appends(c: &mut Criterion) {
    let mut group = c.benchmark_group("backend: 100 commits of 1000 appended rows");
    group.throughput(Throughput::Elements(ROWS)).sample_size(10);
    group.bench_function("etch", |b| {
        b.iter_batched(|| (), |()| filled_bolt(), BatchSize::PerIteration);
    });
    group.finish();
}

fn reads(c: &mut Criterion, bolt: &Bolt) {
    let mut numbers = Numbers(4);
    let mut group = c.benchmark_group("backend: point read");
    group.throughput(Throughput::Elements(1));
    group.bench_function("etch", |b| {
        let snapshot = bolt.snapshot();
        b.iter(|| {
            let key = revision(numbers.below(ROWS));
            snapshot.get(Bucket::Key, &key).expect("the file is whole").expect("it is there").len()
        });
    });
    group.finish();
    let mut group = c.benchmark_group("backend: scan of 100,000 rows");
    group.throughput(Throughput::Elements(ROWS));
    group.bench_function("etch", |b| b.iter(|| scan(bolt)));
    group.finish();
}

/// Scans all rows in order.
fn scan(bolt: &Bolt) {
    let snapshot = bolt.snapshot();
    let mut bytes = 0;
    let mut cursor = snapshot.cursor(Bucket::Key).expect("the file is whole");
    let mut row = cursor.next().expect("the file is whole");
    while let Some(found) = row {
        bytes += found.1.len();
        row = cursor.next().expect("the file is whole");
    }
    assert_eq!(bytes as u64, ROWS * VALUE.len() as u64);
}

/// Deletes every second row, 1,000 per commit, like a compaction of keys that were written twice.
fn halves(c: &mut Criterion) {
    let mut group = c.benchmark_group("backend: every second row deleted");
    group.throughput(Throughput::Elements(ROWS / 2)).sample_size(10);
    let starts = || (0..ROWS).step_by(2 * COMMIT as usize);
    let every_second = |from: u64| (from..from + 2 * COMMIT).step_by(2);
    group.bench_function("etch", |b| {
        b.iter_batched(
            filled_bolt,
            |(dir, bolt)| {
                starts().for_each(|from| delete(&bolt, every_second(from)));
                (dir, bolt)
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}
