//! The index compared with the plain map in `model`, through random operations on few and many keys.

mod counts;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use etch_api::range::KeyRange;

use super::model;
use super::{Builder, Compaction, Index, NewVersion, Restored, Usage, Version, Walked};
use crate::mvcc::value::tombstone_len;
use crate::mvcc::{EventFilter, Revision};

impl Index {
    fn check(&self) {
        self.tree.check(&self.overflow);
    }
}

/// A deterministic random generator.
struct Rng(u64);

impl Rng {
    fn roll(&mut self, sides: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % sides
    }
}

/// The lease of the random put at this revision. Half of the puts have none.
fn lease_of(at: Revision) -> i64 {
    [0, at.main, 0, i64::MIN + at.sub][(at.main + at.sub) as usize % 4]
}

/// Revisions that a compaction dropped, and whether they were tombstones.
type Dropped = BTreeSet<(Revision, bool)>;

/// An index and its model, which get the same operations.
struct Pair {
    rng: Rng,
    keys: u64,
    index: Index,
    model: model::Index,
    /// Everything that the backend would hold.
    backend: Vec<(Vec<u8>, Restored)>,
    main: i64,
    compacted: i64,
    compaction: Option<(Compaction, Compaction, Dropped)>,
}

impl Pair {
    fn new(seed: u64, keys: u64) -> Self {
        Self {
            rng: Rng(seed),
            keys,
            index: Index::new(),
            model: model::Index::new(),
            backend: Vec::new(),
            main: 1,
            compacted: 0,
            compaction: None,
        }
    }

    fn key(&mut self) -> Vec<u8> {
        let n = self.rng.roll(self.keys);
        match n % 7 {
            0 => format!("/registry/pods/ns-{}/pod-{n}", n % 5).into_bytes(),
            1 => n.to_be_bytes().to_vec(),
            2 => vec![0; 1 + n as usize % 40],
            3 => [&b"/registry/"[..], &vec![b'x'; n as usize % 900], &n.to_le_bytes()].concat(),
            4 => format!("/registry/leases/{n:05}").into_bytes(),
            5 => format!("{n}").into_bytes(),
            _ => [&b"\xff\xff"[..], &n.to_be_bytes()[6..]].concat(),
        }
    }

    fn range(&mut self) -> KeyRange {
        let key = Bytes::from(self.key());
        let end = Bytes::from(self.key());
        match self.rng.roll(8) {
            0 => KeyRange::Single(key),
            1 => KeyRange::From(key),
            2 => KeyRange::prefix(Bytes::from_static(b"/registry/")),
            3 => KeyRange::HalfOpen(Bytes::new(), end),
            4 => KeyRange::All,
            _ => KeyRange::HalfOpen(key, end),
        }
    }

    /// One transaction of a few changes, of which some may hit the same key.
    fn transaction(&mut self, deletes: u64) {
        self.main += 1 + self.rng.roll(3) as i64 / 2;
        let changes = 1 + self.rng.roll(4);
        let mut key = self.key();
        let mut sub = 0;
        for _ in 0..changes {
            if self.rng.roll(3) > 0 {
                key = self.key();
            }
            let at = Revision::new(self.main, sub);
            if self.rng.roll(10) < deletes {
                let deleted = self.index.delete(&key, at);
                assert_eq!(deleted, self.model.delete(&key, at));
                if deleted.is_none() {
                    continue;
                }
                self.stored(&key, at, true, 0, 0, tombstone_len(&key));
            } else {
                let size = self.rng.roll(1000) as u32;
                let measure = |new: &NewVersion| size + new.version as u32;
                let lease = lease_of(at);
                let put = self.index.put(&key, at, lease, |new| (measure(new), 0));
                assert_eq!(put, self.model.put(&key, at, lease, measure));
                let size = size + put.version as u32;
                self.stored(&key, at, false, put.created, put.version, size);
            }
            sub += 1;
        }
    }

    fn stored(&mut self, key: &[u8], at: Revision, dead: bool, new: i64, version: i64, size: u32) {
        let lease = if dead { 0 } else { lease_of(at) };
        let restored =
            Restored { revision: at, tombstone: dead, created: new, version, size, hash: 0, lease };
        self.backend.push((key.to_vec(), restored));
    }

    /// Goes on with the compaction, or begins one.
    fn compact(&mut self) {
        if self.compaction.is_none() {
            let span = (self.main - self.compacted + 1) as u64;
            self.compacted += self.rng.roll(span) as i64;
            let new = Compaction::new(self.compacted);
            assert_eq!(new.revision(), self.compacted);
            self.compaction = Some((new.clone(), new, Dropped::new()));
        }
        let (mut mine, mut models, mut gone) = self.compaction.take().expect("it was just begun");
        let mut dropped = Vec::new();
        let step = 1 + self.rng.roll(100) as usize;
        let done = self.index.compact_step(&mut mine, step, &mut dropped);
        self.index.check();
        for revision in dropped {
            assert!(gone.insert(revision), "{revision:?} is dropped once");
        }
        if !done {
            self.compaction = Some((mine, models, gone));
            return;
        }
        let mut expected = Vec::new();
        while !self.model.compact_step(&mut models, 1000, &mut expected) {}
        assert_eq!(gone, expected.into_iter().collect());
        self.backend.retain(|(_, r)| !gone.contains(&(r.revision, r.tombstone)));
        assert_eq!((self.index.len(), self.index.live()), (self.model.len(), self.model.live()));
        assert_eq!(self.index.is_empty(), self.model.is_empty());
    }

    /// A readable main revision; often the latest.
    fn at(&mut self) -> i64 {
        match self.rng.roll(3) {
            0 => i64::MAX,
            _ => self.main - self.rng.roll((self.main - self.compacted + 1) as u64) as i64,
        }
    }

    fn look(&mut self) {
        let at = self.at();
        let key = self.key();
        assert_eq!(self.index.get(&key, at), self.model.get(&key, at), "{key:?} at {at}");
        let range = self.range();
        let expected =
            list(usize::MAX, |after, budget, out| self.model.walk(&range, after, at, budget, out));
        for budget in [1 + self.rng.roll(70) as usize, usize::MAX] {
            let walked =
                list(budget, |after, budget, out| self.index.walk(&range, after, at, budget, out));
            assert_eq!(walked, expected, "{range:?} at {at}");
        }
        assert_eq!(self.index.count(&range, at), expected.len() as u64, "{range:?} at {at}");
        assert_eq!(counts::count(&self.index, &range, at, 10).0, expected.len() as u64);
        if let Some(count) = self.index.count_quick(&range, at) {
            assert_eq!(count, expected.len() as u64, "{range:?} at {at}");
        }
        if self.compaction.is_none() {
            assert_eq!(self.index.usage(&range), self.scan(&range), "{range:?}");
        }
        let to = self.at();
        if at < to && self.compaction.is_none() {
            let changes = self.index.versions_of(&key, at..=to, usize::MAX);
            assert_eq!(changes, self.model.versions_of(&key, at..=to));
        }
    }

    /// What the backend holds of a range.
    fn scan(&self, range: &KeyRange) -> Usage {
        let mut usage = Usage::default();
        for (_, stored) in self.backend.iter().filter(|(key, _)| range.contains(key)) {
            usage.versions += 1;
            usage.bytes += u64::from(stored.size);
        }
        self.model.walk(range, None, i64::MAX, usize::MAX, |_, version| {
            usage.keys += 1;
            usage.live_bytes += u64::from(version.size);
            ControlFlow::Continue(())
        });
        usage
    }

    fn look_at_keep(&mut self) {
        let at = self.main - self.rng.roll((self.main - self.compacted + 1) as u64) as i64;
        let mut expected = Vec::new();
        self.model.keep(at, None, usize::MAX, |revision| expected.push(revision));
        let mut kept = Vec::new();
        let mut after = None;
        let budget = 1 + self.rng.roll(200) as usize;
        while let Walked::More(key) =
            self.index.keep(at, after.as_deref(), budget, |revision| kept.push(revision))
        {
            after = Some(key);
        }
        assert_eq!(kept, expected);
    }

    /// Simulates a restart by rebuilding the index and the model from the backend.
    fn restart(&mut self) {
        let mut builder = Builder::new();
        let mut model = model::Builder::new();
        for (key, change) in &self.backend {
            builder.push(key, *change);
            model.push(key, *change);
        }
        self.index = builder.finish();
        self.index.check();
        self.model = model.finish();
        self.compaction = None;
    }
}

type Visit<'a> = &'a mut dyn FnMut(&[u8], &Version) -> ControlFlow<()>;

fn list(
    budget: usize,
    mut walk: impl FnMut(Option<&[u8]>, usize, Visit<'_>) -> Walked,
) -> Vec<(Vec<u8>, Version)> {
    let mut out = Vec::new();
    let mut after: Option<Vec<u8>> = None;
    loop {
        let walked = walk(after.as_deref(), budget, &mut |key, version| {
            out.push((key.to_vec(), *version));
            ControlFlow::Continue(())
        });
        match walked {
            Walked::More(key) => after = Some(key),
            Walked::End => return out,
            Walked::Stopped => panic!("nobody stopped it"),
        }
    }
}

fn live_together(seed: u64, keys: u64, rounds: usize) {
    let mut pair = Pair::new(seed, keys);
    for round in 0..rounds {
        // Some phases have mostly puts, others mostly deletes.
        let deletes = if round / 400 % 3 == 2 { 8 } else { 2 };
        pair.transaction(deletes);
        match pair.rng.roll(60) {
            0..5 => pair.compact(),
            5..10 => pair.look(),
            10 => pair.look_at_keep(),
            11 if round % 10 == 0 => pair.restart(),
            _ => {}
        }
    }
    pair.index.check();
    // Everything is deleted and compacted: nothing stays.
    let all = list(usize::MAX, |after, budget, out| {
        pair.model.walk(&KeyRange::All, after, i64::MAX, budget, out)
    });
    pair.main += 1;
    for (sub, (key, version)) in all.iter().enumerate() {
        let at = Revision::new(pair.main, sub as i64);
        assert_eq!(pair.index.delete(key, at), Some(*version));
    }
    assert_eq!(pair.index.live(), 0);
    let mut last = Compaction::new(pair.main + 1);
    while !pair.index.compact_step(&mut last, 50, &mut Vec::new()) {
        pair.index.check();
    }
    pair.index.check();
    assert_eq!(pair.index.len(), 0);
}

#[test]
fn few_keys_with_long_lives() {
    for seed in 0..20 {
        live_together(seed, 12, 1500);
    }
}

#[test]
fn many_keys() {
    for seed in 0..4 {
        live_together(100 + seed, 4000, 6000);
    }
}

#[test]
fn a_deep_tree_grows_and_shrinks() {
    let key = |n: u64| format!("/registry/pods/{:08}", n.wrapping_mul(7_919) % 100_003);
    let mut index = Index::new();
    let mut main = 0;
    let mut rng = Rng(5);
    for n in 0..60_000 {
        main += 1;
        index.put(key(n).as_bytes(), Revision::new(main, 0), 0, |_| (1, 0));
    }
    index.check();
    let mut left: Vec<u64> = (0..60_000).collect();
    while !left.is_empty() {
        // Each round deletes a run of adjacent keys, and a tenth of the others.
        let from = rng.roll(100_003) as usize;
        let neighbour = |n: u64| {
            let place: usize = key(n)[15..].parse().expect("a number");
            (from..from + 20_000).contains(&place)
        };
        let few = left.len() < 100;
        let (dead, alive): (Vec<_>, Vec<_>) =
            left.iter().partition(|n| few || neighbour(**n) || rng.roll(10) == 0);
        for n in dead {
            main += 1;
            assert!(index.delete(key(n).as_bytes(), Revision::new(main, 0)).is_some());
        }
        let mut compaction = Compaction::new(main + 1);
        while !index.compact_step(&mut compaction, 5000, &mut Vec::new()) {
            index.check();
        }
        index.check();
        left = alive;
        assert_eq!((index.len(), index.live()), (left.len() as u64, left.len() as u64));
        for n in left.iter().take(50) {
            assert!(index.get(key(*n).as_bytes(), i64::MAX).is_some());
        }
    }
}

#[test]
fn a_restart_takes_up_interrupted_compactions() {
    let mut pair = Pair::new(7, 300);
    for _ in 0..3000 {
        pair.transaction(4);
    }
    pair.compact();
    let gone = pair.compaction.as_ref().map(|(_, _, gone)| gone.clone()).unwrap_or_default();
    pair.backend.retain(|(_, r)| !gone.contains(&(r.revision, r.tombstone)));
    pair.restart();
    for _ in 0..200 {
        pair.look();
    }
    let mut again = Compaction::new(pair.compacted);
    let mut expected = Vec::new();
    while !pair.model.compact_step(&mut again, 1000, &mut expected) {}
    let mut again = Compaction::new(pair.compacted);
    let mut dropped = Vec::new();
    while !pair.index.compact_step(&mut again, 10, &mut dropped) {}
    expected.sort();
    dropped.sort();
    assert_eq!(dropped, expected);
}

/// A compaction's hash depends on whether any key was alive. Searching for a live key afterwards
/// could visit all keys in one step.
#[test]
fn a_compaction_finds_out_whether_a_key_was_alive() {
    let mut index = Index::new();
    let key = |main: i64| format!("{main:03}").into_bytes();
    let finds = |index: &mut Index, at| {
        let mut compaction = Compaction::new(at);
        while !index.compact_step(&mut compaction, 10, &mut Vec::new()) {}
        compaction.finds_alive()
    };
    for main in 2..200 {
        index.put(&key(main), Revision::new(main, 0), 0, |_| (1, 0));
    }
    assert!(!finds(&mut index, 1), "all came later");
    for main in 2..200 {
        index.delete(&key(main), Revision::new(main + 200, 0));
    }
    assert!(finds(&mut index, 2), "one was there, and is not any more");
    assert!(finds(&mut index, 398));
    assert!(!finds(&mut index, 399), "the last was deleted there");
}

#[test]
fn the_last_change_of_a_transaction_counts() {
    let mut index = Index::new();
    index.put(b"k", Revision::new(2, 0), 0, |_| (10, 0));
    index.delete(b"k", Revision::new(5, 0));
    index.put(b"k", Revision::new(5, 1), 0, |_| (11, 0));
    index.put(b"k", Revision::new(5, 2), 0, |_| (12, 0));
    let modified = Revision::new(5, 2);
    let expected = Version { modified, created: 5, version: 2, size: 12, lease: 0 };
    assert_eq!(index.get(b"k", 5), Some(expected));
    assert_eq!(index.get(b"k", 4).map(|v| (v.created, v.size)), Some((2, 10)));
    assert_eq!(index.get(b"k", 1), None);
    assert_eq!(index.count(&KeyRange::All, 5), 1);
    assert_eq!(index.count(&KeyRange::All, 1), 0);
}

/// A watcher that is far behind reads its key's history in pieces. One piece must not cost as much
/// as the whole history.
#[test]
fn no_more_changes_of_a_key_are_listed_than_are_wanted() {
    let mut index = Index::new();
    for main in 2..100 {
        index.put(b"k", Revision::new(main, 0), 0, |_| (1, 0));
        index.delete(b"k", Revision::new(main, 1));
    }
    let listed = |from, max| -> Vec<_> {
        let changes = index.versions_of(b"k", from..=99, max);
        changes.iter().map(|change| (change.revision.main, change.revision.sub)).collect()
    };
    assert_eq!(listed(0, 1), [(2, 0), (2, 1)], "no transaction is cut");
    assert_eq!(listed(50, 4), [(50, 0), (50, 1), (51, 0), (51, 1)]);
    assert_eq!(listed(99, 4), [(99, 0), (99, 1)]);
}

#[test]
fn a_tombstone_stays_at_exactly_the_compacted_revision() {
    let mut index = Index::new();
    index.put(b"k", Revision::new(2, 0), 0, |_| (1, 0));
    index.delete(b"k", Revision::new(3, 0));
    let mut dropped = Vec::new();
    assert!(index.compact_step(&mut Compaction::new(3), 10, &mut dropped));
    assert_eq!(dropped, [(Revision::new(2, 0), false)]);
    let changes = index.versions_of(b"k", 0..=9, usize::MAX);
    assert_eq!((changes.len(), changes[0].tombstone), (1, true));
    let mut kept = Vec::new();
    index.keep(3, None, 10, |revision| kept.push(revision));
    assert_eq!(kept, [], "a hash does not count it");
    assert!(index.compact_step(&mut Compaction::new(4), 10, &mut dropped));
    assert_eq!(dropped[1..], [(Revision::new(3, 0), true)]);
    assert!(index.is_empty());
}

#[test]
fn generations_restored_from_their_middle_go_on_counting() {
    let restored = |main, tombstone, version| Restored {
        lease: 0,
        revision: Revision::new(main, 0),
        tombstone,
        created: 4,
        version,
        size: 7,
        hash: 0,
    };
    let mut builder = Builder::new();
    builder.push(b"dead", restored(8, true, 0));
    builder.push(b"k", restored(9, false, 5_000_000_000));
    builder.push(b"k", restored(12, false, 5_000_000_001));
    let mut index = builder.finish();
    let at = |index: &Index, main| index.get(b"k", main).map(|v| (v.created, v.version));
    assert_eq!(at(&index, 9), Some((4, 5_000_000_000)));
    assert_eq!(at(&index, 12), Some((4, 5_000_000_001)));
    assert_eq!((index.live(), index.len(), index.get(b"dead", 8)), (1, 2, None));
    let put = index.put(b"k", Revision::new(13, 0), 0, |_| (1, 0));
    assert_eq!((put.created, put.version), (4, 5_000_000_002));
    let put = index.put(b"dead", Revision::new(14, 0), 0, |_| (1, 0));
    assert_eq!((put.created, put.version, put.previous), (14, 1, None));
}

#[test]
fn sorts_long_equal_keys_without_deep_recursion() {
    let long = vec![b'x'; 100_000];
    let mut builder = Builder::new();
    for main in 1..100 {
        let revision = Revision::new(main, 0);
        let change = Restored {
            revision,
            tombstone: false,
            created: 1,
            version: main,
            size: 1,
            hash: 0,
            lease: 0,
        };
        builder.push(&long[main as usize % 2..], change);
    }
    let index = builder.finish();
    assert_eq!(index.get(&long, 98).map(|v| v.modified.main), Some(98));
    assert_eq!(index.get(&long[1..], 98).map(|v| v.modified.main), Some(97));
}

impl Index {
    fn versions_of(
        &self,
        key: &[u8],
        span: std::ops::RangeInclusive<i64>,
        max: usize,
    ) -> Vec<super::Change> {
        let range = KeyRange::Single(key.to_vec().into());
        let found = self.changes_in(&range, EventFilter::ALL, span, max, usize::MAX).unwrap();
        found.changes.into_iter().map(|listed| listed.change).collect()
    }
}
