//! Counts at old revisions by a walk: their results while the tree changes, and the cost of paging.

use super::*;

/// Counts a range by a walk in steps. Returns the count and the cost.
pub(super) fn count(index: &Index, range: &KeyRange, at: i64, budget: usize) -> (u64, usize) {
    let (mut keys, mut cost, mut from) = (0, 0, None::<Vec<u8>>);
    loop {
        let step = index.count_step(range, from.as_deref(), at, budget);
        assert!(step.cost < budget + 4200, "a step is bounded");
        (keys, cost, from) = (keys + step.keys, cost + step.cost, step.next);
        if from.is_none() {
            return (keys, cost);
        }
    }
}

fn key(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn create(index: &mut Index, main: i64, numbers: impl Iterator<Item = u64>) {
    for (number, sub) in numbers.zip(0..) {
        index.put(&key(number), Revision::new(main, sub), 0, |_| (1, 0));
    }
}

#[test]
fn the_cost_of_a_page_does_not_grow_with_the_list() {
    for keys in [30_000, 300_000] {
        let mut index = Index::new();
        create(&mut index, 2, (0..keys).map(|n| 2 * n));
        create(&mut index, 3, [2 * keys].into_iter());
        create(&mut index, 4, (0..keys / 3).map(|n| 6 * n + 1));
        let mut costs = Vec::new();
        for first in (0..keys).step_by(500) {
            let rest = KeyRange::HalfOpen(key(2 * first), key(u64::MAX));
            // Two clients list at different revisions.
            for (at, expected) in [(2, keys - first), (3, keys - first + 1)] {
                let (counted, cost) = count(&index, &rest, at, 1000);
                assert_eq!(counted, expected);
                costs.push(cost);
            }
        }
        let mean = costs.iter().sum::<usize>() / costs.len();
        assert!(mean < 8000, "a page of a list of {keys} keys costs {mean}");
    }
}

#[test]
fn old_counts_stay_exact_while_nodes_are_split_and_joined() {
    const END: u64 = 1 << 20;
    let mut rng = Rng(11);
    let mut index = Index::new();
    let old: BTreeSet<u64> = (0..3000).map(|_| rng.roll(END) & !1).collect();
    let deleted = || (1..END).step_by(16);
    create(&mut index, 2, old.iter().copied().chain(deleted()));
    for (number, sub) in deleted().zip(0..) {
        index.delete(&key(number), Revision::new(3, sub)).unwrap();
    }
    let mut compaction = Compaction::new(4);
    let mut is_compacted = false;
    for main in 5..200 {
        // The compaction joins nodes at first, and then many new keys split nodes.
        let created = if is_compacted { 400 } else { 1 };
        create(&mut index, main, (0..created).map(|_| rng.roll(END) | 3));
        index.delete(&key(*old.iter().nth(main as usize * 9).unwrap()), Revision::new(main, 400));
        is_compacted = is_compacted || index.compact_step(&mut compaction, 1000, &mut Vec::new());
        for (start, end) in [(0, END), (rng.roll(END), rng.roll(END))] {
            let range = KeyRange::HalfOpen(key(start), key(end));
            let expected = old.range(start..end.max(start)).count() as u64;
            assert_eq!(count(&index, &range, 4, rng.roll(9000) as usize).0, expected, "{main}");
        }
    }
    assert!(is_compacted);
}
