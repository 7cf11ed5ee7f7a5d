//! Counts the bytes that the index and requests allocate.

#[path = "../../../tests/fuzz/src/memory.rs"]
mod memory;

use etch_state::mvcc::Revision;
use etch_state::mvcc::index::{Compaction, Index};

#[global_allocator]
static MEMORY: memory::Counting = memory::Counting;

/// Runs `work`, and returns the peak of the bytes that it has allocated.
fn peak_of(work: impl FnOnce()) -> usize {
    let before = memory::begin();
    work();
    memory::peak() - before
}

fn a_lease_takes_at_most_32_bytes_for_each_uncompacted_version() {
    const KEYS: usize = 20_000;
    let peak = |lease| {
        peak_of(|| {
            let mut index = Index::new();
            for main in 2..12 {
                for key in 0..KEYS as i64 {
                    index.put(&key.to_be_bytes(), Revision::new(main, key), lease, |_| (1, 0));
                }
                assert!(index.compact_step(
                    &mut Compaction::new(main),
                    usize::MAX,
                    &mut Vec::new()
                ));
            }
        })
    };
    // Each key has two versions before each compaction.
    let added = (peak(7) - peak(0)) / (2 * KEYS);
    assert!((1..=32).contains(&added), "{added} bytes");
}

/// The checks run in one test, because the allocator counts the bytes of all threads.
#[test]
fn allocations_are_bounded() {
    a_lease_takes_at_most_32_bytes_for_each_uncompacted_version();
}
