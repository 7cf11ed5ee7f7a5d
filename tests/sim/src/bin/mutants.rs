//! Switches on one mutant after the other, and checks that the simulator finds it: the first part of `cargo xtask
//! mutants`. It also lists the mutants that need other worlds than the default ones. Not here: the list of all mutants
//! (`etch_mutant`), and running those worlds (`xtask`).

#![forbid(unsafe_code)]

use std::env;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use anyhow::{anyhow, bail};
use etch_mutant::Mutant;
use etch_sim::params::Options;
use etch_sim::run::{Report, run};

const HELP: &str = "\
cargo xtask mutants [OPTIONS]

Puts old bugs back, one after another, and shows how many seeds of the simulated world see each. Fails if one is
not seen, or if the canary is not seen by every seed.

  --only NAME  this bug alone
  --seed S     this seed alone, with all that is wrong
  --seeds N    how many seeds at the most for a bug (300)
  --least N    how many at the least (6)
  --ms MS      virtual time of load and faults in each world (15000)
  --tests      print each bug that needs other worlds, and the test that runs them
";

/// Mutants that only worlds with `--auto-join`, an archive or read replicas can find. Each has a part of the name of
/// the test in `tests/worlds.rs` that runs these worlds, and must fail with the mutant.
const IN_OTHER_WORLDS: &[(Mutant, &str)] = &[
    (Mutant::FoundsBesideSilent, "auto_join_keeps"),
    (Mutant::OldIdTakenOver, "auto_join_keeps"),
    (Mutant::SilentVoterRemoved, "auto_join_keeps"),
    (Mutant::ForeignDirectoryUsed, "auto_join_keeps"),
    (Mutant::SoleVoterStartsUnchecked, "auto_join_keeps"),
    (Mutant::MovedMemberNotDialed, "auto_join_keeps"),
    (Mutant::ShortListActsAtOnce, "auto_join_keeps"),
    (Mutant::OldSelfKept, "auto_join_keeps"),
    (Mutant::SetAsideEarly, "auto_join_keeps"),
    (Mutant::DamageNotRepaired, "auto_join_keeps"),
    (Mutant::TimelineByClusterId, "the_archive_keeps"),
    (Mutant::BaseBeforeItsEntries, "the_archive_keeps"),
    (Mutant::VerifiedBasePruned, "the_archive_keeps"),
    (Mutant::ClockJumpIgnored, "after_mishaps"),
    (Mutant::PrunedByWallClock, "after_mishaps"),
    (Mutant::ForkDecidedByClock, "after_mishaps"),
    (Mutant::DescriptionDecides, "after_mishaps"),
    (Mutant::OldHoleUnnoticed, "after_mishaps"),
    (Mutant::SlowUploaderKept, "after_mishaps"),
    (Mutant::BaseVerifiedByItself, "wrong_bases"),
    (Mutant::BaseConfirmedByItsMember, "wrong_bases"),
    (Mutant::SuspectBaseRestored, "wrong_bases"),
    (Mutant::LogOfGoodBasePruned, "wrong_bases"),
    (Mutant::RaiseIgnoresEarlierRestores, "watches_survive_repeated"),
    (Mutant::ReplicaReadsUnconfirmed, "replicas_serve_through"),
];

struct Arguments {
    only: Option<Mutant>,
    seed: Option<u64>,
    most: u64,
    least: u64,
    ms: u64,
    tests: bool,
}

/// The result for one mutant.
struct Row {
    mutant: Mutant,
    seeds: u64,
    caught: u64,
    /// The first seed that detected the mutant, and that seed's first violation.
    first: Option<(u64, String)>,
    /// Seeds that also fail with the mutant switched off, and so do not count as detections.
    unsound: Vec<u64>,
}

fn main() -> ExitCode {
    let arguments = match parse(env::args().skip(1)) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            print!("{HELP}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("mutants: {why}\n\n{HELP}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.tests {
        for (mutant, test) in IN_OTHER_WORLDS {
            println!("{} {test}", mutant.name());
        }
        return ExitCode::SUCCESS;
    }
    match (arguments.only, arguments.seed) {
        (Some(mutant), Some(seed)) => one(mutant, seed, arguments.ms),
        _ => all(&arguments),
    }
}

fn parse(mut words: impl Iterator<Item = String>) -> anyhow::Result<Option<Arguments>> {
    let mut out =
        Arguments { only: None, seed: None, most: 300, least: 6, ms: 15_000, tests: false };
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| anyhow!("{word} wants a value"));
        match word.as_str() {
            "--only" => out.only = Some(named(&value()?)?),
            "--seed" => out.seed = Some(number(&value()?)?),
            "--seeds" => out.most = number(&value()?)?,
            "--least" => out.least = number(&value()?)?,
            "--ms" => out.ms = number(&value()?)?,
            "--tests" => out.tests = true,
            "--help" | "-h" => return Ok(None),
            other => bail!("unknown option `{other}`"),
        }
    }
    Ok(Some(out))
}

fn number(text: &str) -> anyhow::Result<u64> {
    text.parse().map_err(|_| anyhow!("`{text}` is not a number"))
}

fn named(text: &str) -> anyhow::Result<Mutant> {
    let named = Mutant::ALL.iter().find(|mutant| mutant.name() == text);
    named.copied().ok_or_else(|| anyhow!("no bug is called `{text}`"))
}

/// Runs one seed, with or without the mutant.
fn world(bug: Mutant, put_back: bool, seed: u64, ms: u64) -> Report {
    etch_mutant::set(put_back.then_some(bug));
    let report = run(&Options { load_ms: ms, ..Options::new(seed) });
    etch_mutant::set(None);
    report
}

fn one(mutant: Mutant, seed: u64, ms: u64) -> ExitCode {
    let report = world(mutant, true, seed, ms);
    println!("{}: {}", mutant.name(), mutant.what());
    for violation in &report.violations {
        println!("  {violation}");
    }
    if report.violations.is_empty() {
        println!("  seed {seed} does not see it");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs the simulator's mutants on all cores. The switch is thread-local.
fn all(arguments: &Arguments) -> ExitCode {
    let began = Instant::now();
    let left = |mutant: &&Mutant| {
        !mutant.is_race() && !IN_OTHER_WORLDS.iter().any(|(other, _)| other == *mutant)
    };
    let todo: Vec<Mutant> = match arguments.only {
        Some(mutant) => vec![mutant],
        None => Mutant::ALL.iter().filter(left).copied().collect(),
    };
    let next = AtomicUsize::new(0);
    let rows = Mutex::new(Vec::new());
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(mutant) = todo.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let row = row(*mutant, arguments);
                    print(&row, arguments.ms);
                    rows.lock().expect("no thread panics with it").push(row);
                }
            });
        }
    });
    let rows = rows.into_inner().expect("no thread panics with it");
    let missed: Vec<&str> =
        rows.iter().filter(|row| row.caught == 0).map(|row| row.mutant.name()).collect();
    let blind = rows.iter().any(|row| row.mutant == Mutant::Canary && row.caught < row.seeds);
    println!(
        "\n{} bugs put back, {} seen, in {:.0} s",
        rows.len(),
        rows.len() - missed.len(),
        began.elapsed().as_secs_f64()
    );
    if blind {
        println!("a seed did not see the canary: the judges are blind");
    }
    if !missed.is_empty() {
        println!("not seen: {}", missed.join(", "));
    }
    if missed.is_empty() && !blind && !rows.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs seeds until the mutant is detected and at least `--least` seeds have run. The first
/// detection counts only if its seed passes without the mutant.
fn row(mutant: Mutant, arguments: &Arguments) -> Row {
    let mut row = Row { mutant, seeds: 0, caught: 0, first: None, unsound: Vec::new() };
    for seed in 1..=arguments.most {
        if row.seeds >= arguments.least && row.caught > 0 {
            break;
        }
        row.seeds += 1;
        let report = world(mutant, true, seed, arguments.ms);
        let Some(said) = report.violations.first() else { continue };
        if row.first.is_none() {
            if !world(mutant, false, seed, arguments.ms).violations.is_empty() {
                row.unsound.push(seed);
                continue;
            }
            row.first = Some((seed, said.clone()));
        }
        row.caught += 1;
    }
    row
}

fn print(row: &Row, ms: u64) {
    let name = row.mutant.name();
    let mut lines = format!("{name}: {}\n", row.mutant.what());
    match &row.first {
        Some((seed, said)) => {
            let said: String = said.chars().take(110).collect();
            lines.push_str(&format!(
                "  seen in {} of {} seeds, first in {seed}: {said}\n  cargo xtask mutants --only {name} --seed {seed} --ms {ms}\n",
                row.caught, row.seeds
            ));
        }
        None => lines.push_str(&format!("  NOT SEEN in {} seeds\n", row.seeds)),
    }
    if !row.unsound.is_empty() {
        lines.push_str(&format!("  seeds that fail without it as well: {:?}\n", row.unsound));
    }
    // Several threads print: one write for each bug.
    print!("{lines}");
}
