//! What is printed: a line a run, and a table by fault.

use std::collections::BTreeMap;
use std::fmt;

use crate::options::Options;
use crate::plan::{Kind, Plan};
use crate::run::Report;

/// Prints a run's summary line, and details if the run failed.
pub fn print(plan: &Plan, report: &Report, options: &Options) {
    let verdict = match (report.violations.len(), report.void, report.checked.undecided) {
        (0, false, false) => "ok".to_owned(),
        (0, false, true) => "ok, without the search".to_owned(),
        (0, true, _) => "void: too little load before the fault".to_owned(),
        (n, ..) => format!("{n} VIOLATIONS"),
    };
    let snapshots = match plan.members {
        1 => String::new(),
        _ => format!(" {:>2} snapshots", report.snapshots),
    };
    println!(
        "seed {:<5} {:<16} {:<25} {:>5} answered {:>3} unknown {:>3} refused {:>6} events {:>5} entries {:>2} lives{snapshots} {:>5.1} s  {verdict}",
        plan.seed,
        plan.profile,
        plan.fault_names(),
        report.answered,
        report.unknown,
        report.refused,
        report.events,
        report.entries,
        report.lives,
        report.took.as_secs_f64(),
    );
    if options.keep || !report.violations.is_empty() {
        println!("  {}", report.notes.join("; "));
        println!("  {}", report.shim);
    }
    for violation in report.violations.iter().take(10) {
        println!("  {violation}");
    }
    if let Some(dir) = &report.dir {
        println!("  in {}", dir.display());
    }
    if !report.violations.is_empty() {
        println!(
            "  again: cargo xtask torture --runs 1 --seed {}{} --etch {}",
            plan.seed,
            options.again(),
            options.etch.display()
        );
    }
}

/// Sums over runs.
#[derive(Clone, Copy, Debug, Default)]
struct Row {
    runs: u64,
    struck: u64,
    void: u64,
    lives: u64,
    answered: u64,
    unknown: u64,
    done: u64,
    reads: u64,
    events: u64,
    hashes: u64,
    elections: u64,
    needless: u64,
    violations: u64,
}

impl Row {
    /// Converts a report to a row. A run with too little load counts only as `void`.
    fn of(report: &Report) -> Row {
        let wrong = report.violations.len() as u64;
        if report.void && wrong == 0 {
            return Row { void: 1, ..Row::default() };
        }
        Row {
            runs: 1,
            struck: report.struck.into(),
            void: 0,
            lives: report.lives.into(),
            answered: report.answered as u64,
            unknown: report.unknown as u64,
            done: report.checked.unknown_done as u64,
            reads: report.checked.reads as u64,
            events: report.checked.events as u64,
            hashes: report.checked.hashes as u64,
            elections: report.elections,
            needless: report.needless_elections,
            violations: wrong,
        }
    }

    fn add(&mut self, other: &Row) {
        self.runs += other.runs;
        self.struck += other.struck;
        self.void += other.void;
        self.lives += other.lives;
        self.answered += other.answered;
        self.unknown += other.unknown;
        self.done += other.done;
        self.reads += other.reads;
        self.events += other.events;
        self.hashes += other.hashes;
        self.elections += other.elections;
        self.needless += other.needless;
        self.violations += other.violations;
    }
}

/// The totals of all runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    kinds: BTreeMap<Kind, Row>,
    all: Row,
    /// The number of violations by seed, or `None` if all attempts had too little load.
    seeds: BTreeMap<u64, Option<u64>>,
}

impl Summary {
    /// Counts a run. A run with several faults counts in the row of each fault.
    pub fn count(&mut self, plan: &Plan, report: &Report) {
        let row = Row::of(report);
        for kind in &plan.faults {
            self.kinds.entry(*kind).or_default().add(&row);
        }
        self.all.add(&row);
        self.seeds.insert(plan.seed, (row.void == 0).then_some(row.violations));
    }

    /// Adds what another worker has counted.
    pub fn add(&mut self, other: Summary) {
        for (kind, row) in &other.kinds {
            self.kinds.entry(*kind).or_default().add(row);
        }
        self.all.add(&other.all);
        self.seeds.extend(other.seeds);
    }

    /// How many violations there were.
    pub fn violations(&self) -> u64 {
        self.all.violations
    }

    /// Returns the numbers of passed and failed seeds. A seed that never had enough load counts as
    /// failed.
    pub fn passed_and_failed(&self) -> (usize, usize) {
        let passed = self.seeds.values().filter(|wrong| **wrong == Some(0)).count();
        (passed, self.seeds.len() - passed)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "\nfault         runs struck  void lives answered unknown  done   reads   events hashes elections needless violations"
        )?;
        let kinds = self.kinds.iter().map(|(kind, row)| (kind.name(), row));
        for (name, row) in kinds.chain([("all", &self.all)]) {
            writeln!(
                f,
                "{name:<13} {:>4} {:>6} {:>5} {:>5} {:>8} {:>7} {:>5} {:>7} {:>8} {:>6} {:>9} {:>8} {:>10}",
                row.runs,
                row.struck,
                row.void,
                row.lives,
                row.answered,
                row.unknown,
                row.done,
                row.reads,
                row.events,
                row.hashes,
                row.elections,
                row.needless,
                row.violations,
            )?;
        }
        writeln!(f, "struck: a fault came to pass; done: of the unknown, those that the log has")?;
        writeln!(f, "needless: the elections before the first fault")
    }
}
