//! Files whose pages are not in the page cache.

use std::io::ErrorKind;

use super::*;
use crate::backend::Paging;

const ROWS: u32 = 2000;
/// Two rows of this size make a leaf of three pages.
const VALUE_BYTES: usize = 5000;

fn filled(disk: &MemDisk) -> Arc<Bolt> {
    let bolt = open(disk);
    let mut batch = Batch::new();
    for row in 0..ROWS {
        batch.put(Bucket::Key, row.to_be_bytes(), Bytes::from(vec![row as u8; VALUE_BYTES]));
    }
    batch.put(Bucket::Lease, *b"other", Bytes::from_static(b"bucket"));
    bolt.commit(&mut batch).unwrap();
    bolt
}

/// Whether a row can be read without waiting.
fn is_cached(bolt: &Bolt, row: u32) -> bool {
    let mut snapshot = bolt.snapshot();
    snapshot.set_paging(Paging::Refuse);
    let key = row.to_be_bytes();
    let by_cursor = snapshot.cursor(Bucket::Key).and_then(|mut cursor| cursor.get(&key));
    let by_many = snapshot.get_many(Bucket::Key, &[key]).map(|values| values[0]);
    let results = [snapshot.get(Bucket::Key, &key), by_cursor, by_many];
    let results = results.map(|result| result.map_err(|error| error.kind()));
    let is_cached = results == [Ok(Some(&[row as u8; VALUE_BYTES][..])); 3];
    assert!(is_cached || results == [Err(ErrorKind::WouldBlock); 3]);
    is_cached
}

#[test]
fn a_lookup_refuses_to_wait_or_fetches_only_its_pages() {
    let disk = MemDisk::new();
    let bolt = filled(&disk);
    disk.evict();
    assert!(!is_cached(&bolt, 700));
    assert_eq!(disk.fetched_bytes(), 0);
    bolt.snapshot().get(Bucket::Key, &700_u32.to_be_bytes()).unwrap();
    assert!(is_cached(&bolt, 700) && !is_cached(&bolt, 710));
    assert!(disk.fetched_bytes() <= 5 * 4096, "two branches and a leaf");
    assert_eq!(disk.fetches(), 3, "a leaf of several pages is one request to the disk");
}

#[test]
fn read_ahead_fetches_the_next_leaves_and_no_more() {
    let disk = MemDisk::new();
    let bolt = filled(&disk);
    disk.evict();
    // Only the second round knows the length of the last leaf of each run, whose header is then
    // cached.
    for _ in 0..2 {
        bolt.snapshot().read_ahead(Bucket::Key, &500_u32.to_be_bytes(), 3 << 20).unwrap();
    }
    assert!((500..850).all(|row| is_cached(&bolt, row)));
    assert!(!is_cached(&bolt, 490) && !is_cached(&bolt, 1150));
}

#[test]
fn opening_passes_on_the_rows_of_the_bucket_key_in_order() {
    let disk = MemDisk::new();
    drop(filled(&disk));
    let mut rows = Vec::new();
    let mut push = |key: &[u8], value: &[u8]| rows.push((key.to_vec(), value.len()));
    Bolt::open_reading(Arc::new(disk), db(), OPTIONS, &mut push).unwrap();
    assert!(rows.into_iter().eq((0..ROWS).map(|row| (row.to_be_bytes().to_vec(), VALUE_BYTES))));
}

#[test]
fn a_copy_of_the_file_fetches_a_few_megabytes_ahead() {
    let disk = MemDisk::new();
    let bolt = filled(&disk);
    disk.evict();
    let snapshot = bolt.snapshot();
    let mut piece = vec![0; 32 << 10];
    let mut at = 0;
    while at < 2 << 20 {
        at += snapshot.read_at(at, &mut piece).unwrap() as u64;
    }
    let ahead = disk.fetched_bytes() as u64 - at;
    assert!((1 << 20..4 << 20).contains(&ahead), "{ahead}");
}
