//! The B+tree of keys: leaves with records, and inner nodes with the space used below each child.
//!
//! All leaves have the same depth, only the root can be empty, and leaves are chained in key order. A
//! separator is the shortest text that is above everything to its left and not above the smallest key to its
//! right.

mod count;

use super::arena::{Arena, NONE};
use super::keys::{KEY_STEP, Keys, grow, shared};
use super::record::{Overflow, Record};
use super::usage::{Sums, Usage};
use count::Subtotals;

/// The most keys of a leaf, and the most children of an inner node.
const ENTRIES_MAX: usize = 64;
/// A node with fewer entries is merged with a sibling.
const MERGE_THRESHOLD: usize = 16;
/// A node with more key bytes than this counts as full, which bounds the bytes that an insertion
/// moves.
const TEXT_BYTES_MAX: usize = 16 << 10;
/// A node with at most this many entries is never split, however long its keys are.
const SPLIT_THRESHOLD: usize = 8;
/// A bound on the tree's height. It cannot be reached, because a split node has at least four
/// children.
const LEVELS: usize = 24;

/// Keys and their records.
#[derive(Debug)]
pub(super) struct Leaf {
    pub keys: Keys,
    /// The record of each key, so `records.len() == keys.len()`.
    pub records: Vec<Record>,
    /// The leaf with the next keys, or `NONE`.
    pub next: u32,
    /// No key of the leaf has changed after this main revision.
    pub changed: i64,
}

#[derive(Debug, Default)]
struct Inner {
    /// The separators between the children, so `keys.len() + 1 == children.len()`.
    keys: Keys,
    children: Vec<u32>,
    /// The space used below each child.
    sums: Sums,
    subtotals: Subtotals,
}

/// The in-memory B+tree that maps keys to their records.
#[derive(Debug)]
pub(super) struct Tree {
    leaves: Arena<Leaf>,
    inners: Arena<Inner>,
    root: u32,
    /// Levels of inner nodes above the leaves.
    height: usize,
    len: u64,
    /// The space used by all keys.
    total: Usage,
}

/// The inner nodes from the root down to a leaf, and which child was taken in each.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path {
    steps: [(u32, u32); LEVELS],
    len: usize,
}

impl Default for Leaf {
    fn default() -> Self {
        Self { keys: Keys::default(), records: Vec::new(), next: NONE, changed: 0 }
    }
}

impl Default for Tree {
    fn default() -> Self {
        let mut leaves = Arena::default();
        let root = leaves.add(Leaf::default());
        Self { leaves, inners: Arena::default(), root, height: 0, len: 0, total: Usage::default() }
    }
}

fn is_full(entries: usize, keys: &Keys) -> bool {
    entries > ENTRIES_MAX || (entries > SPLIT_THRESHOLD && keys.text_len() > TEXT_BYTES_MAX)
}

fn is_small(entries: usize, keys: &Keys) -> bool {
    entries < 2 || (entries < MERGE_THRESHOLD && keys.text_len() < TEXT_BYTES_MAX / 4)
}

impl Leaf {
    fn usage(&self, overflow: &Overflow) -> Usage {
        self.records.iter().map(|record| record.usage(overflow)).sum()
    }

    /// Removes the keys from position `at` on, and returns them as a new leaf. The caller links this leaf to the new
    /// one.
    fn split_off(&mut self, at: usize) -> Self {
        let keys = self.keys.split_off(at);
        let records = self.records.split_off(at);
        self.records.shrink_to(at + KEY_STEP);
        Self { keys, records, next: self.next, changed: self.changed }
    }
}

impl Inner {
    /// Removes the children from position `at` on. Returns the separator key before them, and a new node that holds
    /// them.
    fn split_off(&mut self, at: usize) -> (Vec<u8>, Self) {
        let keys = self.keys.split_off(at);
        let separator = self.keys.key(at - 1);
        self.keys.remove(at - 1);
        self.subtotals = Subtotals::default();
        let children = self.children.split_off(at);
        (separator, Self { keys, children, sums: self.sums.split_off(at), ..Self::default() })
    }
}

/// The shortest byte string that is greater than all keys of `left`, and not greater than any key
/// of `right`.
fn separator(left: &Keys, right: &Keys) -> Vec<u8> {
    let mut first = right.key(0);
    let last = left.key(left.len() - 1);
    debug_assert!(last < first, "the keys of two nodes overlap");
    first.truncate(shared(&last, &first) + 1);
    first
}

impl Tree {
    /// Number of keys.
    pub fn len(&self) -> u64 {
        self.len
    }

    /// Number of keys that are alive.
    pub fn live(&self) -> u64 {
        self.total.keys
    }

    /// The space used by all keys.
    pub fn total(&self) -> Usage {
        self.total
    }

    pub fn leaf(&self, id: u32) -> &Leaf {
        &self.leaves[id]
    }

    pub fn leaf_mut(&mut self, id: u32) -> &mut Leaf {
        &mut self.leaves[id]
    }

    /// The leaf where the key is or would be.
    pub fn find(&self, key: &[u8]) -> u32 {
        let mut node = self.root;
        for _ in 0..self.height {
            let inner = &self.inners[node];
            node = inner.children[child_of(inner, key)];
        }
        node
    }

    /// The leaf of a key, and the path to it.
    pub fn find_path(&self, key: &[u8]) -> (Path, u32) {
        let mut path = Path { steps: [(0, 0); LEVELS], len: self.height };
        let mut node = self.root;
        for step in &mut path.steps[..self.height] {
            let inner = &self.inners[node];
            let child = child_of(inner, key);
            *step = (node, child as u32);
            node = inner.children[child];
        }
        (path, node)
    }

    /// Returns the path to a key's leaf, the leaf, and the exclusive upper bound of the leaf's
    /// keys.
    pub fn find_with_bound(&self, key: &[u8]) -> (Path, u32, Option<Vec<u8>>) {
        let (path, id) = self.find_path(key);
        let end = path.steps[..path.len].iter().rev().find_map(|(node, child)| {
            let keys = &self.inners[*node].keys;
            ((*child as usize) < keys.len()).then(|| keys.key(*child as usize))
        });
        (path, id, end)
    }

    /// The number of live keys less than this one.
    pub fn live_below(&self, key: &[u8]) -> u64 {
        let mut node = self.root;
        let mut live = 0;
        for _ in 0..self.height {
            let inner = &self.inners[node];
            let child = child_of(inner, key);
            live += inner.sums.keys_before(child);
            node = inner.children[child];
        }
        let leaf = &self.leaves[node];
        let (Ok(end) | Err(end)) = leaf.keys.search(key);
        live + leaf.records[..end].iter().filter(|record| record.is_alive()).count() as u64
    }

    /// The space used by the keys less than this one.
    pub fn usage_below(&self, key: &[u8], overflow: &Overflow) -> Usage {
        let mut node = self.root;
        let mut usage = Usage::default();
        for _ in 0..self.height {
            let inner = &self.inners[node];
            let child = child_of(inner, key);
            usage += inner.sums.before(child);
            node = inner.children[child];
        }
        let leaf = &self.leaves[node];
        let (Ok(end) | Err(end)) = leaf.keys.search(key);
        usage + leaf.records[..end].iter().map(|record| record.usage(overflow)).sum()
    }

    /// Updates the sums along a path after a key's usage has changed. Only the difference matters.
    pub fn update_usage(&mut self, path: &Path, before: Usage, after: Usage) {
        for (node, child) in &path.steps[..path.len] {
            self.inners[*node].sums.change(*child as usize, before, after);
        }
        self.total.change(before, after);
    }

    /// Inserts a key where a search ended. True if the leaf was split, which invalidates the path.
    pub fn insert(
        &mut self,
        path: &Path,
        id: u32,
        i: usize,
        key: &[u8],
        record: Record,
        overflow: &Overflow,
    ) -> bool {
        self.len += 1;
        self.update_usage(path, Usage::default(), record.latest(overflow));
        let leaf = &mut self.leaves[id];
        debug_assert_eq!(leaf.keys.len(), leaf.records.len());
        leaf.keys.insert(i, key);
        grow(&mut leaf.records, 1, KEY_STEP);
        leaf.records.insert(i, record);
        let entries = leaf.records.len();
        if !is_full(entries, &leaf.keys) {
            return false;
        }
        // For ascending inserts, split at the end, so that the old leaf stays full.
        let ascending = leaf.next == NONE && i + 1 == entries;
        let mut right = leaf.split_off(if ascending { i } else { entries / 2 });
        if ascending {
            leaf.records.shrink_to_fit();
            right.records.reserve_exact(ENTRIES_MAX);
            right.keys.reserve(ENTRIES_MAX);
        }
        let between = separator(&leaf.keys, &right.keys);
        let taken = right.usage(overflow);
        let right = self.leaves.add(right);
        self.leaves[id].next = right;
        self.add_child(path, path.len, between, right, taken);
        true
    }

    /// Inserts a node that was split off the path's child at `level`.
    fn add_child(&mut self, path: &Path, level: usize, key: Vec<u8>, new: u32, taken: Usage) {
        let Some(level) = level.checked_sub(1) else { return self.add_root(key, new, taken) };
        let (node, child) = path.steps[level];
        let child = child as usize;
        let inner = &mut self.inners[node];
        inner.keys.insert(child, &key);
        inner.children.insert(child + 1, new);
        inner.sums.change(child, taken, Usage::default());
        inner.sums.insert(child + 1, taken);
        let entries = inner.children.len();
        if is_full(entries, &inner.keys) {
            let at = if child + 2 == entries { entries - 4 } else { entries / 2 };
            let (between, right) = inner.split_off(at);
            let taken = right.sums.total();
            let right = self.inners.add(right);
            self.add_child(path, level, between, right, taken);
        }
    }

    fn add_root(&mut self, key: Vec<u8>, right: u32, taken: Usage) {
        let mut keys = Keys::default();
        let mut sums = Sums::default();
        keys.insert(0, &key);
        sums.insert(0, self.total - taken);
        sums.insert(1, taken);
        let children = vec![self.root, right];
        self.root = self.inners.add(Inner { keys, children, sums, ..Inner::default() });
        self.height += 1;
        assert!(self.height < LEVELS, "a tree of {LEVELS} levels is larger than memory");
    }

    /// Keeps the keys of a leaf whose flag is set; the usage of the others must be zero. It invalidates the path.
    pub fn retain(&mut self, path: &Path, id: u32, flags: &[bool], overflow: &Overflow) {
        let leaf = &mut self.leaves[id];
        let before = leaf.records.len();
        debug_assert!(
            leaf.records.iter().zip(flags).all(|(record, stays)| *stays || !record.is_alive()),
            "invariant I11: a compaction removes a live key"
        );
        leaf.keys.retain(flags);
        let mut flags = flags.iter();
        leaf.records.retain(|_| *flags.next().expect("a flag for each record"));
        leaf.records.shrink_to(leaf.records.len() + KEY_STEP);
        self.len -= (before - leaf.records.len()) as u64;
        if path.len > 0 && is_small(leaf.records.len(), &leaf.keys) {
            self.join_leaf(path, overflow);
        }
    }

    /// Joins the small leaf at the path's end with a neighbour, and small nodes above it with theirs.
    fn join_leaf(&mut self, path: &Path, overflow: &Overflow) {
        let (node, i, left, right) = self.neighbours(path, path.len - 1);
        debug_assert_eq!(self.leaves[left].next, right, "the chain would lose a leaf");
        let taken = self.leaves.remove(right);
        let leaf = &mut self.leaves[left];
        leaf.keys.append(&taken.keys);
        leaf.records.extend_from_slice(&taken.records);
        leaf.next = taken.next;
        leaf.changed = leaf.changed.max(taken.changed);
        let entries = leaf.records.len();
        if !is_full(entries, &leaf.keys) {
            return self.remove_child(path, path.len - 1, i);
        }
        let right = leaf.split_off(entries / 2);
        let between = separator(&leaf.keys, &right.keys);
        let taken = right.usage(overflow);
        let id = self.leaves.add(right);
        self.leaves[left].next = id;
        self.replace_right(node, i, between, id, taken);
    }

    /// Pairs the path's child at `level` with a sibling. Returns their parent, the left node's
    /// position in the parent, the left node and the right node.
    fn neighbours(&self, path: &Path, level: usize) -> (u32, usize, u32, u32) {
        let (node, child) = path.steps[level];
        let children = &self.inners[node].children;
        let i = (child as usize).min(children.len() - 2);
        (node, i, children[i], children[i + 1])
    }

    /// Updates the parent after two children were rebalanced.
    fn replace_right(&mut self, node: u32, i: usize, between: Vec<u8>, right: u32, taken: Usage) {
        let inner = &mut self.inners[node];
        let before = inner.sums.remove(i + 1);
        inner.sums.change(i, taken, before);
        inner.sums.insert(i + 1, taken);
        inner.children[i + 1] = right;
        inner.keys.remove(i);
        inner.keys.insert(i, &between);
    }

    /// Removes child `i + 1`, which was merged into child `i`.
    fn remove_child(&mut self, path: &Path, level: usize, i: usize) {
        let (node, _) = path.steps[level];
        let inner = &mut self.inners[node];
        inner.children.remove(i + 1);
        let taken = inner.sums.remove(i + 1);
        inner.sums.change(i, Usage::default(), taken);
        inner.keys.remove(i);
        let entries = inner.children.len();
        if level > 0 {
            if is_small(entries, &inner.keys) {
                self.join_inner(path, level);
            }
        } else if entries == 1 {
            self.root = inner.children[0];
            self.height -= 1;
            self.inners.remove(node);
        }
    }

    /// Joins the small inner node at `level` of the path with a neighbour.
    fn join_inner(&mut self, path: &Path, level: usize) {
        let (node, i, left, right) = self.neighbours(path, level - 1);
        let taken = self.inners.remove(right);
        let between = self.inners[node].keys.key(i);
        let inner = &mut self.inners[left];
        inner.keys.insert(inner.keys.len(), &between);
        inner.keys.append(&taken.keys);
        inner.children.extend_from_slice(&taken.children);
        inner.sums.append(taken.sums);
        inner.subtotals = Subtotals::default();
        let entries = inner.children.len();
        if !is_full(entries, &inner.keys) {
            return self.remove_child(path, level - 1, i);
        }
        let (between, right) = inner.split_off(entries / 2);
        let taken = right.sums.total();
        let id = self.inners.add(right);
        self.replace_right(node, i, between, id, taken);
    }
}

fn child_of(inner: &Inner, key: &[u8]) -> usize {
    debug_assert_eq!(inner.keys.len() + 1, inner.children.len());
    match inner.keys.search(key) {
        Ok(i) => i + 1,
        Err(i) => i,
    }
}

#[cfg(test)]
impl Tree {
    /// Asserts the invariants in this file's header.
    pub fn check(&self, overflow: &Overflow) {
        let mut leaves = Vec::new();
        let found = self.check_node(self.root, 0, (&[], None), &mut leaves, overflow);
        assert_eq!(found, (self.len, self.total));
        leaves.push(NONE);
        for pair in leaves.windows(2) {
            assert_eq!(self.leaves[pair[0]].next, pair[1]);
        }
    }

    fn check_node(
        &self,
        node: u32,
        depth: usize,
        (from, end): (&[u8], Option<&[u8]>),
        leaves: &mut Vec<u32>,
        overflow: &Overflow,
    ) -> (u64, Usage) {
        let keys =
            if depth == self.height { &self.leaves[node].keys } else { &self.inners[node].keys };
        let all: Vec<_> = (0..keys.len()).map(|i| keys.key(i)).collect();
        assert!(all.is_sorted_by(|a, b| a < b), "keys in order");
        assert!(all.iter().all(|k| &k[..] >= from && end.is_none_or(|end| &k[..] < end)));
        if depth == self.height {
            let leaf = &self.leaves[node];
            assert_eq!(leaf.records.len(), keys.len());
            assert!(!is_full(keys.len(), keys));
            assert!(depth == 0 || !all.is_empty(), "only the root may be empty");
            assert!(leaf.records.iter().all(|record| record.changed() <= leaf.changed));
            leaves.push(node);
            return (keys.len() as u64, leaf.usage(overflow));
        }
        let inner = &self.inners[node];
        assert!(inner.children.len() > 1 && inner.children.len() == all.len() + 1);
        let mut sum = (0, Usage::default());
        for (i, child) in inner.children.iter().enumerate() {
            let from = if i == 0 { from } else { &all[i - 1] };
            let end = all.get(i).map(|k| &k[..]).or(end);
            let (len, usage) = self.check_node(*child, depth + 1, (from, end), leaves, overflow);
            assert_eq!(usage, inner.sums.get(i));
            sum = (sum.0 + len, sum.1 + usage);
        }
        sum
    }
}
