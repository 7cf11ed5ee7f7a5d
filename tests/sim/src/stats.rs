//! The statistics of simulations, and their table.

use std::collections::BTreeMap;
use std::fmt;

/// Counts of one world, or of many together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of simulations.
    pub worlds: u64,
    /// Worlds, by the number of members with which they began.
    pub sizes: BTreeMap<usize, u64>,
    /// Virtual time, in nanoseconds.
    pub virtual_ns: u64,
    /// The number of simulator events processed.
    pub events: u64,
    /// Faults, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// Requests, by kind and outcome: answered, refused, unknown.
    pub operations: BTreeMap<&'static str, [u64; 3]>,
    /// All other counters, by name.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Stats {
    /// Increments a counter.
    pub fn count(&mut self, what: &'static str) {
        self.add(what, 1);
    }

    /// Adds to a counter.
    pub fn add(&mut self, what: &'static str, more: u64) {
        *self.counts.entry(what).or_default() += more;
    }

    /// Adds all counters of `other` to these statistics.
    pub fn merge(&mut self, other: &Stats) {
        self.worlds += other.worlds;
        for (members, count) in &other.sizes {
            *self.sizes.entry(*members).or_default() += count;
        }
        self.virtual_ns += other.virtual_ns;
        self.events += other.events;
        for (kind, count) in &other.faults {
            *self.faults.entry(kind).or_default() += count;
        }
        for (kind, counts) in &other.operations {
            let ours = self.operations.entry(kind).or_default();
            ours.iter_mut().zip(counts).for_each(|(a, b)| *a += b);
        }
        for (what, count) in &other.counts {
            *self.counts.entry(what).or_default() += count;
        }
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "worlds                            {:>12}", self.worlds)?;
        for (members, count) in &self.sizes {
            let plural = if *members == 1 { "" } else { "s" };
            write_share(f, &format!("with {members} member{plural}"), *count, self.worlds)?;
        }
        writeln!(f, "virtual hours                     {:>12.1}", self.virtual_ns as f64 / 3.6e12)?;
        writeln!(f, "events                            {:>12}", self.events)?;
        writeln!(f, "\nfaults")?;
        let faults = self.faults.values().sum();
        for (kind, count) in &self.faults {
            write_share(f, kind, *count, faults)?;
        }
        writeln!(f, "\nrequests                              answered     refused     unknown")?;
        for (kind, [ok, refused, unknown]) in &self.operations {
            writeln!(f, "  {kind:<32}{ok:>12}{refused:>12}{unknown:>12}")?;
        }
        writeln!(f, "\nbeside these")?;
        for (what, count) in &self.counts {
            writeln!(f, "  {what:<32}{count:>12}")?;
        }
        Ok(())
    }
}

fn write_share(f: &mut fmt::Formatter<'_>, name: &str, count: u64, total: u64) -> fmt::Result {
    writeln!(f, "  {name:<32}{count:>12}{:>10.1} %", 100.0 * count as f64 / total as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_the_share_of_each_size_and_fault() {
        let mut all = Stats::default();
        for (members, fault) in [(1, ("killed", 1)), (3, ("paused", 5)), (3, ("killed", 2))] {
            let sizes = [(members, 1)].into();
            let faults = [fault].into();
            all.merge(&Stats { worlds: 1, sizes, faults, ..Stats::default() });
        }
        let table = all.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(table.contains("with 1 member 1 33.3 % with 3 members 2 66.7 %"), "{table}");
        assert!(table.contains("killed 3 37.5 % paused 5 62.5 %"), "{table}");
    }
}
