//! Tests that every read path detects corruption of an open database, and that files without
//! checksums get them.

use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::backend::checksum::{SUM, TRAILER};
use crate::backend::{Damage, DatabaseReader, Received, Scrub};

const PAGE: usize = 4096;

fn revision(n: u64) -> Vec<u8> {
    [&n.to_be_bytes()[..], b"_", &[0; 8]].concat()
}

fn value(n: u64, len: usize) -> Vec<u8> {
    let mut value = format!("\x0a\x08key{n:05}<{n}>").into_bytes();
    value.resize(len, b'v');
    value
}

/// A database in a real file, so that its memory mapping shows the corruption that a test writes.
struct Sample {
    dir: tempfile::TempDir,
    model: Model,
}

impl Sample {
    fn new(rows: u64, len: impl Fn(u64) -> usize) -> Self {
        let mut model: Model =
            (1..=rows).map(|n| ((Bucket::Key, revision(n)), value(n, len(n)))).collect();
        model.extend((0..100).map(|n| ((Bucket::Lease, vec![1, n]), vec![n; 40])));
        model.insert((Bucket::Meta, b"term".to_vec()), vec![7; 8]);
        let sample = Self { dir: tempfile::tempdir().unwrap(), model };
        let mut batch = Batch::new();
        for ((bucket, key), value) in &sample.model {
            batch.put(*bucket, &key[..], Bytes::from(value.clone()));
        }
        sample.open(Checks::Strict).unwrap().commit(&mut batch).unwrap();
        sample
    }

    fn path(&self) -> std::path::PathBuf {
        self.dir.path().join("db")
    }

    fn open(&self, checks: Checks) -> std::io::Result<Arc<Bolt>> {
        let options = Options { checks, grow: 0, ..OPTIONS };
        Bolt::open(Arc::new(RealDisk::without_flush()), &self.path(), options)
    }

    fn bytes(&self) -> Vec<u8> {
        std::fs::read(self.path()).unwrap()
    }

    fn write(&self, at: usize, bytes: &[u8]) {
        let file = std::fs::OpenOptions::new().write(true).open(self.path()).unwrap();
        file.write_all_at(bytes, at as u64).unwrap();
    }

    fn place_of(&self, n: u64) -> usize {
        let text = format!("<{n}>");
        self.bytes().windows(text.len()).position(|bytes| bytes == text.as_bytes()).unwrap()
    }

    /// Removes all checksums, as if etcd had written the file. With `is_full`, the last value of
    /// each leaf in the `key` bucket is extended over the former trailer, so that no checksums fit.
    fn strip(&mut self, is_full: bool) {
        let root = self.open(Checks::Strict).unwrap().root();
        let mut bytes = self.bytes();
        for id in root.census.heads.within(0..root.meta.high) {
            let page = root.view().page(id).unwrap();
            let node = &mut bytes[id as usize * PAGE..][..page.bytes.len()];
            let rest = &page.bytes[page.used().unwrap()..];
            let last = (Bucket::Key, page.key(page.count - 1).unwrap().to_vec());
            match self.model.get_mut(&last).filter(|_| is_full && page.leaf) {
                Some(value) => {
                    value.extend(rest);
                    node[page.count * 16 + 12..][..4]
                        .copy_from_slice(&(value.len() as u32).to_le_bytes());
                }
                None => node[page.used().unwrap()..].fill(0),
            }
        }
        bytes[80..96].fill(0);
        bytes[PAGE + 80..PAGE + 96].fill(0);
        self.write(0, &bytes);
    }
}

fn scrub(bolt: &Bolt, seed: u64) -> Vec<Damage> {
    let mut scrub = Scrub::new(seed);
    while !bolt.scrub(&mut scrub, 5 * PAGE).unwrap() {}
    bolt.damage()
}

fn send(bolt: &Arc<Bolt>) -> std::io::Result<()> {
    let mut reader = DatabaseReader::new(Arc::clone(bolt));
    while reader.read(&mut [0; 5000])? > 0 {}
    Ok(())
}

/// Asserts that every read path returns either the correct data or a damage error. Returns whether
/// any read failed.
fn read_all_ways(snapshot: &Snapshot, model: &Model) -> bool {
    let mut has_failed = false;
    let mut judge = |is_right: std::io::Result<bool>| {
        has_failed |= is_right.is_err();
        assert!(is_right.unwrap_or_else(|error| Damage::of(&error).is_some()));
    };
    let mut near = snapshot.revisions().ok();
    for ((bucket, key), value) in model {
        let is_right = |found: Option<&[u8]>| found == Some(value);
        judge(snapshot.get(*bucket, key).map(is_right));
        judge(snapshot.get_many(*bucket, &[key]).map(|found| is_right(found[0])));
        if let (Bucket::Key, Some(near)) = (bucket, &mut near) {
            judge(near.get(key).map(is_right));
        }
    }
    for bucket in Bucket::ALL {
        judge(snapshot.cursor(bucket).and_then(|mut cursor| {
            for ((_, key), value) in model.iter().filter(|((of, _), _)| *of == bucket) {
                assert_eq!(cursor.next()?, Some((&key[..], &value[..])));
            }
            Ok(cursor.next()?.is_none())
        }));
    }
    has_failed
}

#[test]
fn each_change_of_a_used_byte_is_found_by_each_check() {
    let sample = Sample::new(120, |n| if n % 40 == 0 { 11_000 } else { 30 + n as usize });
    let whole = sample.bytes();
    let mut dice = Dice(5);
    let root = sample.open(Checks::Strict).unwrap().root();
    let mut used = Vec::new();
    for id in root.census.heads.within(0..root.meta.high) {
        let page = root.view().page(id).unwrap();
        let start = id as usize * PAGE;
        let end = start + page.bytes.len();
        let rows = usize::from(page.leaf) * page.count;
        used.extend([start..start + page.table().len(), start..start + page.used().unwrap()]);
        used.push(end - TRAILER - rows * SUM..end);
    }
    drop(root);
    for round in 0..1500 {
        sample.write(0, &whole);
        let bolt = sample.open(Checks::Strict).unwrap();
        let mut bytes = whole.clone();
        let part = &used[dice.roll(used.len() as u64) as usize];
        let at = part.start + dice.roll(part.len() as u64) as usize;
        let from = dice.roll((whole.len() / PAGE) as u64) as usize * PAGE;
        match round % 5 {
            0 => bytes[at / 512 * 512..][..512].fill(0),
            1 => bytes.copy_within(from..from + PAGE, at / PAGE * PAGE),
            _ => bytes[at] ^= 1 << dice.roll(8),
        }
        sample.write(0, &bytes);
        let is_damaged = used.iter().any(|part| bytes[part.clone()] != whole[part.clone()]);
        if round % 2 == 0 {
            assert_eq!(!scrub(&bolt, round).is_empty(), is_damaged, "round {round}");
        } else {
            assert_eq!(
                read_all_ways(&bolt.snapshot(), &sample.model),
                bolt.is_damaged(),
                "round {round}"
            );
        }
        assert_eq!(send(&bolt).is_err(), is_damaged, "round {round}");
        drop(bolt);
        let error = sample.open(Checks::Strict).err();
        assert_eq!(error.as_ref().and_then(Damage::of).is_some(), is_damaged, "round {round}");
    }
}

#[test]
fn a_damaged_value_is_named_and_stays_damaged_until_it_is_deleted() {
    let mut sample = Sample::new(3, |_| 50);
    let bolt = sample.open(Checks::Strict).unwrap();
    let calls = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&calls);
    bolt.on_damage(move || _ = counted.fetch_add(1, Ordering::Relaxed));
    sample.write(sample.place_of(2), b"!");
    let delete = |bolt: &Bolt, n| {
        let mut batch = Batch::new();
        batch.delete(Bucket::Key, &revision(n)[..]);
        bolt.commit(&mut batch).unwrap();
    };
    delete(&bolt, 1);
    assert_eq!(bolt.damage()[0].row.as_ref().unwrap().name, b"key00002");
    sample.model.remove(&(Bucket::Key, revision(1)));
    assert!(read_all_ways(&bolt.snapshot(), &sample.model));
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    drop(bolt);

    assert!(sample.open(Checks::Off).unwrap().snapshot().get(Bucket::Key, &revision(2)).is_ok());
    let (disk, mut rows): (Arc<dyn Disk>, _) = (Arc::new(RealDisk::new()), Vec::new());
    let options = Options { checks: Checks::KeepDamagedValues, ..OPTIONS };
    assert!(Received::open(&disk, &sample.path(), options.clone(), &mut |_, _| {}).is_err());
    let bolt = Bolt::open_reading(disk, &sample.path(), options, &mut |_, v| rows.push(v.to_vec()))
        .unwrap();
    assert_eq!(rows, [value(2, 10), value(3, 50)]);
    assert!(bolt.is_damaged());
    delete(&bolt, 2);
    assert!(!bolt.is_damaged() && scrub(&bolt, 0).is_empty());
}

#[test]
fn a_changed_name_is_not_kept_and_no_commit_copies_it() {
    let sample = Sample::new(3, |_| 50);
    let bolt = sample.open(Checks::Strict).unwrap();
    let mut batch = Batch::new();
    sample.write(sample.place_of(2) - 1, b"3");
    batch.delete(Bucket::Key, &revision(1)[..]);
    assert!(bolt.commit(&mut batch).is_err());
    assert_eq!(bolt.damage()[0].row, None);
    drop(bolt);
    assert!(sample.open(Checks::KeepDamagedValues).is_err());
}

fn salvaged(sample: &Sample) -> Vec<Result<u8, Option<u8>>> {
    let snapshot = open_read_only(&RealDisk::new(), &sample.path()).unwrap();
    let mut seen = Vec::new();
    let visited = snapshot.salvage(Bucket::Key, &mut |row| {
        seen.push(row.map(|(key, _)| key[7]).map_err(|damage| damage.row.map(|row| row.key[7])));
        Ok(())
    });
    visited.map(|()| seen).unwrap()
}

#[test]
fn a_changed_element_of_a_branch_costs_one_child() {
    let sample = Sample::new(10, |_| 1500);
    let root = sample.open(Checks::Strict).unwrap().root();
    let branch = root.start(root.view(), Bucket::Key).unwrap().unwrap();
    let start = branch.id as usize * PAGE;
    let bytes = sample.bytes();
    for (at, byte) in bytes.iter().enumerate().skip(start).take(branch.used().unwrap()).skip(16) {
        sample.write(at, &[byte ^ 1]);
        let seen = salvaged(&sample);
        assert_eq!((seen.iter().flatten().count(), seen.last()), (8, Some(&Err(None))), "{at}");
        sample.write(at, &[*byte]);
    }
}

#[test]
fn salvage_skips_only_what_is_damaged() {
    let sample = Sample::new(10, |_| 1500);
    sample.write(sample.place_of(4), b"!");
    for n in [1, 5, 9] {
        sample.write(sample.place_of(n) / PAGE * PAGE, &[0; 512]);
    }
    let seen = salvaged(&sample);
    assert_eq!(seen, [Err(None), Ok(3), Err(Some(4)), Err(None), Ok(7), Ok(8), Err(None)]);
}

#[test]
fn a_flipped_bit_in_a_leaf_costs_at_most_its_row_and_gives_no_wrong_row() {
    let sample = Sample::new(20, |_| 100);
    let bytes = sample.bytes();
    let start = sample.place_of(4) / PAGE * PAGE;
    let intact = salvaged(&sample);
    // Skip the page header and the magic bytes at the end of the page, because damage there loses all rows of the leaf.
    for at in (start + 16..start + PAGE - 4).step_by(3) {
        sample.write(at, &[bytes[at] ^ 2]);
        let seen = salvaged(&sample);
        let changed: Vec<_> = seen.iter().zip(&intact).filter(|(now, was)| now != was).collect();
        assert!(seen.len() == intact.len() && changed.len() <= 1, "{at}: {seen:?}");
        assert!(changed.iter().all(|(now, _)| now.is_err()), "{at}: {seen:?}");
        sample.write(at, &[bytes[at]]);
    }
}

#[test]
fn findings_end_with_their_file() {
    let old = Sample::new(3, |_| 50);
    let new = Sample::new(3, |_| 50);
    let (bolt, disk): (_, Arc<dyn Disk>) =
        (old.open(Checks::Strict).unwrap(), Arc::new(RealDisk::new()));
    let reader = bolt.snapshot();
    old.write(old.place_of(1), b"!");
    assert_eq!(scrub(&bolt, 0).len(), 1);
    let received = Received::open(&disk, &new.path(), OPTIONS, &mut |_, _| {}).unwrap();
    bolt.replace(&received).unwrap().publish();
    old.write(old.place_of(2), b"!");
    assert!(reader.get(Bucket::Key, &revision(2)).is_err() && !bolt.is_damaged());
    new.write(new.place_of(3), b"!");
    assert!(scrub(&bolt, 0).len() == 1 && bolt.is_damaged());
}

#[test]
fn a_file_without_checksums_gets_them_and_hardly_grows() {
    for is_full in [false, true] {
        let mut sample = Sample::new(8000, |n| if n % 500 == 0 { 9000 } else { 100 });
        sample.strip(is_full);
        let bolt = sample.open(Checks::Strict).unwrap();
        let before = bolt.size_in_use();
        assert_eq!((bolt.checksum_progress().0, bolt.is_sealed()), (0, false));
        for _ in 0..30 {
            assert!(scrub(&bolt, 7).is_empty() && send(&bolt).is_ok());
            bolt.add_checksums(100).unwrap();
            let (with, all) = bolt.checksum_progress();
            assert_eq!(bolt.snapshot().check().unwrap().bare_nodes, all - with);
            assert_eq!(bolt.is_sealed(), with == all);
        }
        assert!(bolt.size_in_use() <= before + u64::from(is_full) * before / 8);
        drop(bolt);
        let bolt = sample.open(Checks::Strict).unwrap();
        assert!(bolt.is_sealed());
        assert_same(&bolt.snapshot(), &sample.model);
    }
}

/// Returns a file without checksums whose bucket `key` has one branch and five leaves of two rows,
/// the id of the branch, and the ids of the leaves.
fn without_checksums() -> (Sample, u64, Vec<u64>) {
    let mut sample = Sample::new(10, |_| 1500);
    sample.strip(false);
    let root = sample.open(Checks::Strict).unwrap().root();
    let branch = root.start(root.view(), Bucket::Key).unwrap().unwrap();
    let leaves = (0..branch.count).map(|i| branch.child(i).unwrap()).collect();
    (sample, branch.id, leaves)
}

fn set_child(sample: &Sample, branch: u64, i: usize, child: u64) {
    sample.write(branch as usize * PAGE + 16 + i * 16 + 8, &child.to_le_bytes());
}

#[track_caller]
fn assert_damage<T>(result: std::io::Result<T>, why: &str) {
    let Err(error) = result else { panic!("no error: {why}") };
    assert!(Damage::of(&error).is_some_and(|damage| damage.why.contains(why)), "{error}");
}

#[test]
fn without_checksums_a_cycle_is_damage_and_costs_one_leaf() {
    let (sample, branch, _) = without_checksums();
    let bolt = sample.open(Checks::Strict).unwrap();
    set_child(&sample, branch, 2, branch);
    let snapshot = bolt.snapshot();
    let key = revision(5);
    assert_damage(snapshot.get(Bucket::Key, &key), "too deep");
    assert_damage(snapshot.get_many(Bucket::Key, &[&key]), "too deep");
    assert_damage(snapshot.cursor(Bucket::Key).unwrap().seek(&key), "too deep");
    let mut batch = Batch::new();
    batch.delete(Bucket::Key, &key[..]);
    assert_damage(bolt.commit(&mut batch), "too deep");
    drop((snapshot, bolt));
    assert_damage(sample.open(Checks::Strict), "used twice");
    let seen = salvaged(&sample);
    assert_eq!(seen, [Ok(1), Ok(2), Ok(3), Ok(4), Err(None), Ok(7), Ok(8), Ok(9), Ok(10)]);
}

#[test]
fn without_checksums_leaves_in_the_wrong_order_are_damage() {
    let (sample, branch, leaves) = without_checksums();
    set_child(&sample, branch, 1, leaves[2]);
    set_child(&sample, branch, 2, leaves[1]);
    assert_damage(sample.open(Checks::Strict), "outside of the range");
    let snapshot = open_read_only(&RealDisk::new(), &sample.path()).unwrap();
    let mut rows = snapshot.cursor(Bucket::Key).unwrap();
    assert_damage((0..10).try_for_each(|_| rows.next().map(drop)), "out of order");
    rows.last().unwrap();
    assert_damage((0..10).try_for_each(|_| rows.prev().map(drop)), "out of order");
    let seen = salvaged(&sample);
    assert_eq!(seen, [Ok(1), Ok(2), Ok(5), Ok(6), Err(None), Ok(7), Ok(8), Ok(9), Ok(10)]);
}
