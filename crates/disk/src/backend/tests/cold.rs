//! Files whose pages are not in the page cache.

use std::io::ErrorKind;

use super::*;
use crate::backend::Paging;
use crate::backend::read_ahead::Blocks;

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
    bolt.snapshot().read_ahead(Bucket::Key, &500_u32.to_be_bytes(), 3 << 20).unwrap();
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

/// Returns a database whose leaves of `value_bytes` are not in key order in the file, and have free
/// pages between them.
fn aged(disk: &MemDisk, value_bytes: usize) -> Arc<Bolt> {
    let bolt = open(disk);
    for round in 0..20 {
        let mut batch = Batch::new();
        for row in (0..ROWS).filter(|row| round == 0 || row * 7919 % 23 == round) {
            batch.put(Bucket::Key, row.to_be_bytes(), Bytes::from(vec![1; value_bytes]));
        }
        bolt.commit(&mut batch).unwrap();
    }
    bolt
}

#[test]
fn a_cursor_requests_the_next_leaves_in_its_direction() {
    let disk = MemDisk::new();
    let bolt = filled(&disk);
    let snapshot = bolt.snapshot();
    for (is_forward, ahead, behind, far) in [(true, 1450, 990, 1999), (false, 550, 1010, 0)] {
        disk.evict();
        let mut cursor = snapshot.cursor(Bucket::Key).unwrap();
        cursor.seek(&1000_u32.to_be_bytes()).unwrap();
        for step in 0..400 {
            if is_forward { cursor.next() } else { cursor.prev() }.unwrap();
            assert!(step > 1 || disk.fetched_bytes() < 100_000, "a short scan reads little");
        }
        assert!(is_cached(&bolt, ahead) && !is_cached(&bolt, behind) && !is_cached(&bolt, far));
    }
}

#[test]
fn a_scan_of_an_open_database_fetches_no_free_page() {
    let disk = MemDisk::new();
    let bolt = aged(&disk, VALUE_BYTES);
    let snapshot = bolt.snapshot();
    disk.evict();
    let in_use = snapshot.check().unwrap().in_use;
    assert!(in_use < snapshot.size());
    assert_eq!(disk.fetched_bytes() as u64, in_use - 2 * 4096, "all but the meta pages");
}

#[test]
fn a_start_fetches_small_leaves_in_blocks() {
    let disk = MemDisk::new();
    drop(aged(&disk, 3000));
    disk.evict();
    drop(open(&disk));
    assert!((1..ROWS as usize / 10).contains(&disk.fetches()), "{}", disk.fetches());
}

#[test]
fn blocks_are_fetched_only_while_the_earlier_blocks_stay_cached() {
    let disk = MemDisk::new();
    let root = filled(&disk).root();
    let view = root.view();
    for (evicted_at, last_pages) in [(None, 32), (Some(64), 1)] {
        disk.evict();
        let mut blocks = Blocks::new(view);
        let mut pages = 0..0;
        for block in 0..80 {
            if evicted_at == Some(block) {
                disk.evict();
            }
            pages = blocks.around(view, 32 * block + 5..32 * block + 6);
            view.fetch(pages.clone());
        }
        assert_eq!(pages.end - pages.start, last_pages);
    }
}

#[test]
fn read_ahead_for_keys_fetches_only_their_leaves_up_to_a_limit() {
    let disk = MemDisk::new();
    let bolt = filled(&disk);
    disk.evict();
    let rows: Vec<u32> = (0..ROWS).step_by(10).collect();
    let keys: Vec<_> = rows.iter().map(|row| row.to_be_bytes()).collect();
    let count = bolt.snapshot().read_ahead_keys(Bucket::Key, &keys);
    assert!(count > AT_ONCE && rows[..count].iter().all(|row| is_cached(&bolt, *row)));
    assert!(!is_cached(&bolt, 5) && !is_cached(&bolt, rows[count]));
}
