//! Tests the checks of the tree's structure, on files that are built page by page. Like the files
//! of etcd, these files have no checksums that would find the damage first.

use std::io;

use super::*;
use crate::backend::Damage;
use crate::backend::meta::Meta;
use crate::backend::page::{self, BUCKET_HEAD, IS_BUCKET};
use crate::backend::shrink::owner;
use crate::fs::File;

const PAGE: u64 = 4096;

/// An encoded page, which begins with its ID.
type Node = Vec<u8>;

/// Encodes a page from the flags or child, the key and the value of each element.
fn node(id: u64, is_leaf: bool, items: &[(u64, &str, &[u8])]) -> Node {
    let mut bytes = Vec::new();
    let items = items.iter().map(|&(word, key, value)| (word, key.as_bytes(), value));
    page::write(&mut bytes, id, is_leaf, 0, items);
    bytes
}

fn branch<const N: usize>(id: u64, children: [(&str, u64); N]) -> Node {
    node(id, false, &children.map(|(key, child)| (child, key, &[][..])))
}

fn leaf<const N: usize>(id: u64, keys: [&str; N]) -> Node {
    node(id, true, &keys.map(|key| (0, key, key.as_bytes())))
}

/// A leaf that holds one bucket.
fn bucket(id: u64, name: &str, value: &[u8]) -> Node {
    node(id, true, &[(IS_BUCKET.into(), name, value)])
}

/// The value of a bucket whose root is the page `id`.
fn tree(id: u64) -> Vec<u8> {
    [id.to_le_bytes(), [0; 8]].concat()
}

/// The value of a bucket that contains its only page.
fn inline(node: &[u8]) -> Vec<u8> {
    [&[0; BUCKET_HEAD], node].concat()
}

fn free_list(id: u64) -> Node {
    [id.to_le_bytes(), [16, 0, 0, 0, 0, 0, 0, 0]].concat()
}

fn with_overflow(mut node: Node, pages: u32) -> Node {
    node[12..16].copy_from_slice(&pages.to_le_bytes());
    node
}

/// The pages of an intact file. Page 2 is the root, and the pages 10 to 63 are free.
fn intact() -> [Node; 8] {
    [
        branch(2, [("key", 3), ("lease", 4)]),
        bucket(3, "key", &tree(5)),
        bucket(4, "lease", &inline(&leaf(0, ["l"]))),
        branch(5, [("a", 6), ("c", 7), ("e", 8)]),
        leaf(6, ["a", "b"]),
        leaf(7, ["c", "d"]),
        leaf(8, ["e", "f"]),
        free_list(9),
    ]
}

fn overwrite(file: &dyn File, nodes: &[Node]) {
    for node in nodes {
        file.write_at(node, page::u64_at(node, 0).unwrap() * PAGE).unwrap();
    }
}

fn create(disk: &dyn Disk, path: &Path) -> Arc<dyn File> {
    let meta = Meta {
        page_size: PAGE as usize,
        flags: 0,
        root: 2,
        sequence: 0,
        freelist: 9,
        high: 64,
        txid: 0,
        is_sealed: false,
        stamp: None,
    };
    let file = disk.open(path, Open::Create).unwrap();
    file.set_len(meta.len()).unwrap();
    overwrite(&*file, &[meta.page(0), meta.page(1)]);
    overwrite(&*file, &intact());
    file
}

/// A disk with the intact file, in which `nodes` have replaced some pages.
fn disk_with(nodes: &[Node]) -> MemDisk {
    let disk = MemDisk::new();
    overwrite(&*create(&disk, db()), nodes);
    disk
}

/// Opens the intact file, and then replaces some pages. Only the mapping of a real file shows such
/// a change.
fn changed_while_open(nodes: &[Node]) -> (Arc<Bolt>, Arc<dyn File>) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let disk = RealDisk::without_flush();
    let file = create(&disk, &path);
    let bolt = Bolt::open(Arc::new(disk), &path, OPTIONS).unwrap();
    overwrite(&*file, nodes);
    (bolt, file)
}

fn delete_c(bolt: &Bolt) -> io::Result<()> {
    let mut batch = Batch::new();
    batch.delete(Bucket::Key, &b"c"[..]);
    bolt.commit(&mut batch).map(drop)
}

/// Returns whether shrinking finds the path to a page, which it needs to move the page.
fn can_move(bolt: &Bolt, id: u64) -> io::Result<bool> {
    let root = bolt.root();
    Ok(owner(root.view(), root.meta.root, &root.view().page(id)?)?.is_some())
}

fn damage_in<T>(result: io::Result<T>) -> Option<(u64, String)> {
    let error = result.err()?;
    let damage = Damage::of(&error).unwrap_or_else(|| panic!("not damage: {error}"));
    Some((damage.page, damage.why.clone()))
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Start,
    ReadOnly,
    ListBuckets,
    Seek,
    Salvage,
    Commit,
    Move(u64),
}

impl Operation {
    fn run(self, nodes: &[Node]) -> io::Result<()> {
        let (bolt, _) = changed_while_open(nodes);
        let snapshot = bolt.snapshot();
        match self {
            Self::Start => Bolt::open(Arc::new(disk_with(nodes)), db(), OPTIONS).map(drop),
            Self::ReadOnly => open_read_only(&disk_with(nodes), db()).map(drop),
            Self::ListBuckets => snapshot.bucket_names().map(drop),
            Self::Seek => snapshot.cursor(Bucket::Key)?.seek(b"c").map(drop),
            Self::Salvage => snapshot.salvage(Bucket::Key, &mut |_| Ok(())),
            Self::Commit => delete_c(&bolt),
            Self::Move(id) => can_move(&bolt, id).map(drop),
        }
    }
}

#[test]
fn each_operation_names_the_damage_that_it_meets() {
    use Operation::*;
    const TOO_DEEP: &str = "branches nested too deep";
    const NOT_A_NODE: &str = "its pages are not those of one node in use";

    let keys = |value: &[u8]| [bucket(3, "key", value)];
    let root_cycle = [branch(2, [("key", 2)])];
    let mut deep_branches = vec![branch(5, [("a", 10)]), leaf(60, ["a"])];
    deep_branches.extend((10..60).map(|id| branch(id, [("a", id + 1)])));
    let mut deep_buckets = vec![bucket(4, "other", &tree(10)), leaf(60, ["a"])];
    deep_buckets.extend((10..60).map(|id| bucket(id, "other", &tree(id + 1))));
    let uneven = [branch(6, [("a", 10)]), leaf(10, ["a", "b"])];
    let c_is_a_bucket = [bucket(7, "c", &tree(10))];
    let bucket_readers = &[Start, ReadOnly, Commit];

    // The replaced pages, the operations, and the page and text of the damage that they report.
    let cases: &[(&[Node], &[Operation], u64, &str)] = &[
        (&root_cycle, &[ReadOnly, ListBuckets, Commit, Move(2), Move(7)], 2, TOO_DEEP),
        (&[branch(5, [("a", 5)])], &[Seek, Commit, Move(7)], 5, TOO_DEEP),
        (&deep_branches, &[Start, Salvage], 57, TOO_DEEP),
        (&deep_buckets, &[Start], 57, "buckets nested too deep"),
        (&uneven, &[Start], 7, "a leaf at another depth than the others"),
        (&uneven, &[Commit], 0, "leaves at different depths"),
        (&[branch(5, [])], &[Start, Seek, Commit], 5, "a branch without children"),
        (&[with_overflow(leaf(7, ["c"]), 1)], &[Commit], 7, NOT_A_NODE),
        (&[leaf(7, [])], &[Seek], 7, "an empty leaf"),
        (&[branch(5, [("a", 6), ("c", 7), ("c", 8)])], &[Start, Commit], 5, "keys out of order"),
        (&c_is_a_bucket, &[Start], 7, "a bucket where a key belongs"),
        (&c_is_a_bucket, &[Commit], 7, "a key and a bucket of the same name"),
        (&[leaf(3, ["key"])], bucket_readers, 3, "a key where a bucket belongs"),
        (&keys(&tree(5)[..15]), bucket_readers, 3, "a bucket's value is cut short"),
        (&keys(&inline(&[0; 15])), bucket_readers, 3, "an inline bucket is cut short"),
        (&keys(&inline(&root_cycle[0])), bucket_readers, 3, "an inline bucket is not a leaf"),
        (&keys(&inline(&c_is_a_bucket[0])), &[Start], 3, "a bucket within an inline bucket"),
        (&[leaf(9, [])], &[Start, Commit], 9, "not the free list that the meta page names"),
        (&[with_overflow(free_list(9), 55)], &[Start, Commit], 9, "the free list leaves the file"),
    ];
    let mut wrong = Vec::new();
    for &(nodes, operations, page, why) in cases {
        for operation in operations {
            operation.run(&[]).expect("the file is intact");
            let found = damage_in(operation.run(nodes));
            if found != Some((page, why.into())) {
                wrong.push(format!("{operation:?} found {found:?}, not page {page}: {why}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_file_that_ends_within_a_node_is_refused_and_not_extended() {
    let disk = disk_with(&[bucket(3, "key", &tree(10)), with_overflow(leaf(10, ["a"]), 1)]);
    let file = disk.open(db(), Open::Write).unwrap();
    file.set_len(11 * PAGE).unwrap();
    let found = damage_in(Bolt::open(Arc::new(disk), db(), OPTIONS));
    assert_eq!(found, Some((10, "beyond the end of the file".into())));
    assert_eq!(file.len().unwrap(), 11 * PAGE);
}

#[test]
fn damage_that_is_found_after_the_meta_page_is_written_stops_all_commits() {
    let (bolt, file) = changed_while_open(&[bucket(4, "lease", &[])]);
    let damage = Some((4, "a bucket's value is cut short".into()));
    assert_eq!(damage_in(delete_c(&bolt)), damage);
    overwrite(&*file, &intact());
    assert_eq!(damage_in(delete_c(&bolt)), damage);
}

#[test]
fn a_cursor_does_not_return_a_bucket_as_a_key() {
    let snapshot = open_read_only(&disk_with(&[bucket(7, "c", &tree(10))]), db()).unwrap();
    let mut rows = snapshot.cursor(Bucket::Key).unwrap();
    assert_eq!(rows.seek(b"c").unwrap().unwrap().0, b"e");
    assert_eq!(rows.prev().unwrap().unwrap().0, b"b");
}

#[test]
fn a_leaf_that_has_lost_its_bucket_leads_to_no_page() {
    for node in [leaf(3, ["key"]), leaf(3, [])] {
        let (bolt, _) = changed_while_open(&[node]);
        assert!(!can_move(&bolt, 3).unwrap() && !can_move(&bolt, 7).unwrap());
        assert!(bolt.snapshot().cursor_of(b"key").unwrap().is_none());
        assert_eq!(bolt.snapshot().bucket_names().unwrap(), [b"lease"]);
    }
}

#[test]
fn a_missing_bucket_is_empty_until_a_commit_creates_it() {
    let bolt = open(&disk_with(&[]));
    let snapshot = bolt.snapshot();
    let mut rows = snapshot.cursor(Bucket::Alarm).unwrap();
    let found = [rows.seek(b"a"), rows.next(), rows.last(), rows.prev()];
    assert_eq!(found.map(Result::unwrap), [None; 4]);
    let mut batch = Batch::new();
    batch.put(Bucket::Alarm, &b"a"[..], Bytes::from_static(b"1"));
    bolt.commit(&mut batch).unwrap();
    let mut model = content(&snapshot);
    model.insert((Bucket::Alarm, b"a".to_vec()), b"1".to_vec());
    assert_same(&bolt.snapshot(), &model);
}

#[test]
fn a_file_with_nested_buckets_is_not_sealed() {
    let nested = [bucket(4, "other", &tree(10)), bucket(10, "inner", &tree(11)), leaf(11, ["a"])];
    let bolt = open(&disk_with(&nested));
    let error = (0..10).try_for_each(|_| bolt.add_checksums(100)).unwrap_err();
    assert_eq!(error.to_string(), "1 nodes are in nested buckets");
    assert!(!bolt.is_sealed() && !bolt.is_damaged());
    assert_eq!(bolt.snapshot().check().unwrap().keys, 7);
}

#[test]
fn a_copy_keeps_the_free_list_and_nested_buckets() {
    let mut list = with_overflow(free_list(9), 1);
    list[10..12].copy_from_slice(&600_u16.to_le_bytes());
    list.resize(16 + 600 * 8, 7);
    let mut nodes = vec![list, bucket(4, "other", &tree(20)), bucket(20, "inner", &tree(21))];
    nodes.push(leaf(21, ["a"]));
    let clean = disk_with(&nodes).open(db(), Open::Read).unwrap().map(64 * PAGE).unwrap();
    nodes.extend([leaf(11, ["deleted"]), leaf(63, ["deleted"])]);
    let snapshot = open(&disk_with(&nodes)).snapshot();
    for piece in [1000, 1 << 20] {
        assert!(live_pages::copy_of(&snapshot, piece).unwrap() == clean.bytes());
    }
}

#[test]
fn a_copy_fails_instead_of_leaving_out_a_page_that_the_tree_needs() {
    const NO_NODE: &str = "the tree points to it, but it is not a node in use";
    let mut long_list = free_list(9);
    long_list[10..12].copy_from_slice(&600_u16.to_le_bytes());
    let mut long_leaf = node(8, true, &[(0, "e", &[1; 5000])]);
    long_leaf.truncate(100);
    let cases: [(&[Node], u64, &str); 6] = [
        (&[branch(5, [("a", 6), ("c", 10), ("e", 8)]), leaf(10, ["c"])], 10, NO_NODE),
        (&[bucket(3, "key", &tree(10)), leaf(10, ["a"])], 10, NO_NODE),
        (&[with_overflow(leaf(6, ["a"]), 1)], 6, "its header has the wrong number of pages"),
        (&[long_leaf], 8, "a key or a value outside of the page"),
        (&[long_list], 9, "the free list is longer than its pages"),
        (&[leaf(9, [])], 9, "not the free list that the meta page names"),
    ];
    for (nodes, page, why) in cases {
        let (bolt, _) = changed_while_open(nodes);
        let found = damage_in(live_pages::copy_of(&bolt.snapshot(), 1000));
        assert_eq!(found, Some((page, why.into())));
    }
}
