//! Counts for the busiest names, in bounded memory: a set-associative table. A new name evicts the
//! one in its set with the least recent load, and must then exceed that load to stay (the
//! *space-saving* algorithm). The count of a name is exact from its insertion on.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use super::load::Load;

/// The number of sets in the set-associative table of the busiest names (key prefixes, users or addresses). A name's
/// hash selects its set.
const SETS: usize = 128;
/// The number of names that each set of the table can hold.
const WAYS: usize = 8;
/// Longer names are truncated.
pub const MAX_NAME_BYTES: usize = 256;
/// The number of requests after which all weights are halved.
const HALF_LIFE: u32 = 1 << 16;

/// A name and its load.
struct Row {
    name: Vec<u8>,
    /// When the name was inserted.
    since: Instant,
    /// The accumulated load that `take` has not returned yet.
    load: Load,
    /// Recent load, including that of the names it has evicted. Decides on eviction.
    weight: u64,
}

/// A fixed-size table that counts the load of the busiest names (key prefixes, users or addresses).
pub struct Busiest {
    /// Empty until the first name is added. Free slots are `None`.
    rows: Vec<Option<Row>>,
    hashes: Vec<u64>,
    hasher: RandomState,
    until_decay: u32,
}

impl Default for Busiest {
    fn default() -> Self {
        let hasher = RandomState::new();
        Self { rows: Vec::new(), hashes: Vec::new(), hasher, until_decay: HALF_LIFE }
    }
}

impl Busiest {
    /// Adds load to a name.
    pub fn add(&mut self, name: &[u8], load: &Load) {
        let name = &name[..name.len().min(MAX_NAME_BYTES)];
        let hash = self.hasher.hash_one(name);
        if self.rows.is_empty() {
            self.rows.resize_with(SETS * WAYS, || None);
            self.hashes.resize(SETS * WAYS, 0);
        }
        let first = hash as usize % SETS * WAYS;
        let is_its = |at: &usize| {
            self.hashes[*at] == hash && self.rows[*at].as_ref().is_some_and(|row| row.name == name)
        };
        let at = (first..first + WAYS).find(is_its);
        let row = match at {
            Some(at) => self.rows[at].as_mut(),
            None => Some(self.replace(first, hash, name)),
        };
        if let Some(row) = row {
            row.weight += load.weight();
            row.load += *load;
        }
        self.until_decay -= 1;
        if self.until_decay == 0 {
            self.until_decay = HALF_LIFE;
            self.rows.iter_mut().flatten().for_each(|row| row.weight /= 2);
        }
    }

    /// Inserts a new name, evicting the one in its set with the least weight.
    #[inline(never)]
    fn replace(&mut self, first: usize, hash: u64, name: &[u8]) -> &mut Row {
        let weight = |at: usize| self.rows[at].as_ref().map_or(0, |row| row.weight + 1);
        let least = (first..first + WAYS).min_by_key(|at| weight(*at)).unwrap_or(first);
        let weight = self.rows[least].as_ref().map_or(0, |row| row.weight);
        self.hashes[least] = hash;
        let name = name.to_vec();
        let since = Instant::now();
        self.rows[least].insert(Row { name, since, load: Load::default(), weight })
    }

    /// Takes the load since the last call: name, time of insertion and load, in no order.
    pub fn take(&mut self) -> impl Iterator<Item = (&[u8], Instant, Load)> {
        let rows = self.rows.iter_mut().flatten().filter(|row| row.load != Load::default());
        rows.map(|row| (&row.name[..], row.since, std::mem::take(&mut row.load)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_names_stay_and_their_counts_are_exact() {
        let mut busiest = Busiest::default();
        let one = Load { reads: 1, ..Load::default() };
        for round in 0..200_000_u64 {
            busiest.add(format!("once {round}").as_bytes(), &one);
            busiest.add(format!("busy {}", round % 20).as_bytes(), &one);
        }
        let all: Vec<(Vec<u8>, u64)> =
            busiest.take().map(|(name, _, load)| (name.to_vec(), load.reads)).collect();
        let busy = all.iter().filter(|(name, _)| name.starts_with(b"busy"));
        let found: Vec<u64> = busy.map(|(_, reads)| *reads).collect();
        assert_eq!(found.len(), 20);
        // A name that was evicted early is counted from its reinsertion.
        assert!(found.iter().all(|reads| (9_000..=10_000).contains(reads)), "{found:?}");
        assert!(all.len() <= SETS * WAYS);
        assert_eq!(busiest.take().count(), 0, "all is taken");
    }

    #[test]
    fn names_that_are_no_longer_busy_are_evicted() {
        let mut busiest = Busiest::default();
        let one = Load { reads: 1, ..Load::default() };
        for round in 0..1_000_000_u64 {
            busiest.add(format!("old {}", round % 2000).as_bytes(), &one);
        }
        for round in 0..600_000_u64 {
            busiest.add(format!("new {}", round % 100).as_bytes(), &one);
        }
        let new = busiest.take().filter(|(name, _, _)| name.starts_with(b"new")).count();
        assert_eq!(new, 100);
    }

    #[test]
    fn long_names_are_cut() {
        let mut busiest = Busiest::default();
        busiest.add(&[b'x'; 10_000], &Load { reads: 1, ..Load::default() });
        assert_eq!(
            busiest.take().map(|(name, _, _)| name.len()).collect::<Vec<_>>(),
            [MAX_NAME_BYTES]
        );
    }
}
