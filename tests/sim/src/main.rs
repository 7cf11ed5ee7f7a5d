//! The command line of `cargo xtask sim`, which runs one seed or many seeds in parallel.

#![forbid(unsafe_code)]

use std::env;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{anyhow, bail};
use etch_sim::params::Options;
use etch_sim::run::{Report, fingerprint, run};
use etch_sim::shrink::shrink;
use etch_sim::stats::Stats;
use etch_sim::world::{Cost, replica_cost};

const HELP: &str = "\
cargo xtask sim [OPTIONS]

Runs the core in simulated worlds, each drawn from one seed: clients, faults, then a time without faults in which
all must come right. Prints what was done, and for a seed that fails, one command that runs it again, made small.

  --seeds N      how many seeds (100)
  --first S      the first of them (1)
  --seed S       this one alone, with its counts
  --minutes M    virtual minutes of load and faults in each world (1)
  --ms MS        the same in milliseconds
  --members N    members in each world; drawn if not given
  --replicas N   read replicas in each world, up to 20; drawn if not given
  --avoiding N   the first N members run with --avoid-leadership; drawn if not given
  --replica-cost print what up to 100 replicas cost the voters, and run no seed
  --faults LIST  of the faults that the seed plans these alone, by number; `none` for none
  --clients LIST of its clients these alone, by number
  --auto-join    worlds whose members found, join, repair and leave by themselves
  --archive      the same, and they back up continuously to a store that fails
  --keep-going   go on after a seed that fails
  --no-shrink    print a failing seed as it is
  --journal      print what happened to members (of one seed)
  --history      print what the clients saw (of one seed)
";

/// Uses mimalloc, because a simulation makes many small, short-lived allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

struct Arguments {
    first: u64,
    seeds: u64,
    alone: bool,
    keep_going: bool,
    shrink: bool,
    history: bool,
    replica_cost: bool,
    base: Options,
}

fn main() -> ExitCode {
    let arguments = match parse(env::args().skip(1)) {
        Ok(Some(arguments)) => arguments,
        Ok(None) => {
            print!("{HELP}");
            return ExitCode::SUCCESS;
        }
        Err(why) => {
            eprintln!("sim: {why}\n\n{HELP}");
            return ExitCode::FAILURE;
        }
    };
    if arguments.replica_cost {
        print_replica_cost();
        return ExitCode::SUCCESS;
    }
    if arguments.alone { one(&arguments) } else { many(&arguments) }
}

fn parse(mut words: impl Iterator<Item = String>) -> anyhow::Result<Option<Arguments>> {
    let mut out = Arguments {
        first: 1,
        seeds: 100,
        alone: false,
        keep_going: false,
        shrink: true,
        history: false,
        replica_cost: false,
        base: Options::new(0),
    };
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| anyhow!("{word} wants a value"));
        match word.as_str() {
            "--seeds" => out.seeds = number(&value()?)?,
            "--first" => out.first = number(&value()?)?,
            "--seed" => (out.first, out.alone) = (number(&value()?)?, true),
            "--minutes" => out.base.load_ms = number(&value()?)? * 60_000,
            "--ms" => out.base.load_ms = number(&value()?)?,
            "--members" => out.base.members = Some(number(&value()?)?.clamp(1, 7) as usize),
            "--replicas" => out.base.replicas = Some(number(&value()?)?.min(20) as usize),
            "--avoiding" => out.base.avoiding = Some(number(&value()?)? as usize),
            "--replica-cost" => out.replica_cost = true,
            "--faults" => out.base.faults = Some(list(&value()?)?),
            "--clients" => out.base.clients = Some(list(&value()?)?),
            "--auto-join" => out.base.is_auto_join = true,
            "--archive" => (out.base.is_auto_join, out.base.has_archive) = (true, true),
            "--keep-going" => out.keep_going = true,
            "--no-shrink" => out.shrink = false,
            "--journal" => out.base.journal = true,
            "--history" => out.history = true,
            "--help" | "-h" => return Ok(None),
            other => bail!("unknown option `{other}`"),
        }
    }
    Ok(Some(out))
}

fn number(text: &str) -> anyhow::Result<u64> {
    text.parse().map_err(|_| anyhow!("`{text}` is not a number"))
}

fn list(text: &str) -> anyhow::Result<Vec<usize>> {
    if text == "none" {
        return Ok(Vec::new());
    }
    text.split(',').map(|n| number(n).map(|n| n as usize)).collect()
}

fn print_replica_cost() {
    println!("three voters together, for each put of 256 bytes at 200 a second");
    println!("replicas  shape  messages sent  bytes sent  received  bytes received  entries kept");
    let flat = [0, 1, 3, 10, 100].map(|replicas| (replicas, "flat"));
    for (replicas, shape) in flat.into_iter().chain([(10, "tree"), (100, "tree")]) {
        let Cost { sent, received, retained } = replica_cost(replicas, shape == "tree");
        println!(
            "{replicas:>8}{shape:>7}{:>15.1}{:>12.0}{:>10.1}{:>16.0}{retained:>14}",
            sent.0, sent.1, received.0, received.1
        );
    }
}

/// Runs a single seed, and prints its full report.
fn one(arguments: &Arguments) -> ExitCode {
    let began = Instant::now();
    let report = run(&Options { seed: arguments.first, ..arguments.base.clone() });
    report.journal.iter().for_each(|line| println!("{line}"));
    if arguments.history {
        println!("{:#?}", report.history);
    }
    print!("{}", report.stats);
    println!(
        "\nfingerprint {:016x}, {} ms",
        fingerprint(&report.history),
        began.elapsed().as_millis()
    );
    if report.violations.is_empty() {
        println!("seed {}: nothing wrong", arguments.first);
        return ExitCode::SUCCESS;
    }
    tell(&report);
    ExitCode::FAILURE
}

fn tell(report: &Report) {
    println!("\nseed {}: {} violations", report.options.seed, report.violations.len());
    for violation in report.violations.iter().take(8) {
        println!("  {violation}");
    }
    println!("run it again: {}", report.options.command());
}

/// Runs the requested seeds in parallel, with one thread per core.
fn many(arguments: &Arguments) -> ExitCode {
    let began = Instant::now();
    let next = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let total = Mutex::new((Stats::default(), Vec::new()));
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= arguments.seeds {
                        return;
                    }
                    let seed = arguments.first + number;
                    let report = run(&Options { seed, ..arguments.base.clone() });
                    let mut total = total.lock().expect("no thread panics with it");
                    total.0.merge(&report.stats);
                    if !report.violations.is_empty() {
                        stop.store(!arguments.keep_going, Ordering::Relaxed);
                        tell(&report);
                        total.1.push(report);
                    }
                }
            });
        }
    });
    let (stats, failing) = total.into_inner().expect("no thread panics with it");
    let took = began.elapsed().as_secs_f64();
    print!("{stats}");
    println!(
        "\n{} histories checked in {took:.1} s: {:.0} virtual seconds a second, {} violations",
        stats.worlds,
        stats.virtual_ns as f64 / 1e9 / took,
        failing.len(),
    );
    let Some(first) = failing.iter().min_by_key(|r| r.options.seed) else {
        return ExitCode::SUCCESS;
    };
    if arguments.shrink {
        println!("\nmaking seed {} small", first.options.seed);
        tell(&shrink(first));
    }
    ExitCode::FAILURE
}
