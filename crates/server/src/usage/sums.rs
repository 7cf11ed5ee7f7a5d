//! The sums of all threads' counts, by name. A name keeps its sum here if a thread's counts evict
//! it, so that the sum of a known name never falls.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::mem::take;
use std::time::Instant;

use super::load::{Load, Names};

/// The most names that are kept.
pub const MAX_NAMES: usize = 1024;

struct Sum {
    /// When counting began for this name. If a thread evicts the name, that thread's count since
    /// the last collection is lost.
    since: Instant,
    load: Load,
    /// The name's recent load, which decides on eviction.
    recent: u64,
}

/// The load of each name (key prefix, user or address), summed over all threads.
pub struct Sums {
    names: BTreeMap<Vec<u8>, Sum>,
    /// When the threads' counts were last taken.
    taken: Instant,
}

impl Sums {
    /// Creates empty load totals. `began` is the time at which counting began.
    pub fn new(began: Instant) -> Self {
        Self { names: BTreeMap::new(), taken: began }
    }

    /// Adds one thread's counts since the last collection.
    pub fn add<'r>(&mut self, counted: impl Iterator<Item = (&'r [u8], Instant, Load)>) {
        for (name, since, load) in counted {
            let sum = match self.names.get_mut(name) {
                Some(sum) => sum,
                None => {
                    let since = since.max(self.taken);
                    let sum = Sum { since, load: Load::default(), recent: 0 };
                    self.names.entry(name.to_vec()).or_insert(sum)
                }
            };
            sum.load += load;
            sum.recent += load.weight();
        }
    }

    /// Ends a collection from all threads and returns the sums. If there are too many names, the busiest stay.
    pub fn finish(&mut self, now: Instant) -> Names {
        if self.names.len() > MAX_NAMES {
            let mut all: Vec<_> = take(&mut self.names).into_iter().collect();
            all.sort_by_key(|(_, sum)| Reverse(sum.recent));
            all.truncate(MAX_NAMES);
            self.names = all.into_iter().collect();
        }
        self.names.values_mut().for_each(|sum| sum.recent /= 2);
        self.taken = now;
        self.names.iter().map(|(name, sum)| (name.clone(), (sum.since, sum.load))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn sums_grow_and_the_busiest_names_stay() {
        let began = Instant::now();
        let at = |second| began + Duration::from_secs(second);
        let reads = |reads| Load { reads, ..Load::default() };
        let mut sums = Sums::new(began);
        sums.add([(&b"a"[..], at(1), reads(5000))].into_iter());
        sums.add([(&b"a"[..], at(3), reads(70)), (b"b", at(2), reads(1))].into_iter());
        let known = sums.finish(at(4));
        assert_eq!((known[&b"a"[..]], known[&b"b"[..]]), ((at(1), reads(5070)), (at(2), reads(1))));
        // A thread has evicted the name and inserted it again.
        sums.add([(&b"a"[..], at(5), reads(1))].into_iter());
        assert_eq!(sums.finish(at(6))[&b"a"[..]], (at(1), reads(5071)));
        let many: Vec<String> = (0..2 * MAX_NAMES).map(|name| format!("many {name}")).collect();
        sums.add(many.iter().map(|name| (name.as_bytes(), at(1), reads(2))));
        let known = sums.finish(at(8));
        assert_eq!((known.len(), known.get(&b"b"[..])), (MAX_NAMES, None));
        assert_eq!(known[&b"a"[..]], (at(1), reads(5071)));
        // The sum of an evicted name starts again from 0.
        sums.add([(&b"b"[..], at(2), reads(9000))].into_iter());
        assert_eq!(sums.finish(at(9))[&b"b"[..]], (at(8), reads(9000)));
    }
}
