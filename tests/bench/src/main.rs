//! Runs etcd and etch under the same loads on the same machine, and prints their results and
//! ratios. Each benchmark is called a "row". See `docs/reference/benchmarks.md`.

mod archive;
mod beside;
mod call;
mod catch_up;
mod certs;
mod closed;
mod cluster;
mod device;
mod engine;
mod flush;
mod jobs;
mod kubernetes;
mod large;
mod large_values;
mod link;
mod loads;
mod lock;
mod measure;
mod member;
mod memory_limit;
mod official;
mod options;
mod ordinary;
mod page;
mod pause;
mod relay;
mod replicas;
mod requests;
mod resume;
mod rounds;
mod rows;
mod server;
mod slow_disk;
mod socket;
mod streams;
mod table;
mod threads;
mod usage;
mod users;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::anyhow;
use measure::Sample;
use options::Options;
use rounds::Round;
use rows::Row;
use server::{Server, Subject};

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if args.iter().any(|a| a == "--help" || a == "-h") {
        print!("{}", options::HELP);
        return ExitCode::SUCCESS;
    }
    if args.iter().any(|a| a == "--list") {
        rows::all().for_each(|row| println!("{:28} {}", row.name, row.about));
        jobs::JOBS.iter().for_each(|job| println!("--job {:22} {}", job.name, job.label));
        return ExitCode::SUCCESS;
    }
    match Options::parse(args.into_iter()).and_then(|options| run(&options)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            eprintln!("bench: {why}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> anyhow::Result<()> {
    let subjects = [
        Subject { name: "etcd", program: options.etcd.clone() },
        Subject { name: "etch", program: options.scale.etch.clone() },
    ];
    let began = Instant::now();
    let mut rounds: Vec<Vec<Round>> = options.rows.iter().map(|_| Vec::new()).collect();
    let mut failed = 0;
    for round in 0..options.rounds * rounds::MOST {
        for (row, all) in options.rows.iter().zip(&mut rounds) {
            let is_due = if options.page.is_some() {
                round < page::rounds(row, options.rounds)
            } else {
                round < options.rounds || rounds::disagree(row, all, options.rounds)
            };
            if !is_due {
                continue;
            }
            eprintln!("round {}: {}", round + 1, row.name);
            // A failed benchmark does not stop the remaining benchmarks.
            match both(row, &subjects, round, options) {
                Ok(figures) => all.push(figures),
                Err(why) => {
                    eprintln!("bench: {why}");
                    failed += 1;
                }
            }
        }
    }
    for (row, all) in options.rows.iter().zip(&rounds) {
        print!("{}", table::lines(row, all));
    }
    let all = options.rows.iter().zip(&rounds).map(|(row, rounds)| (*row, &rounds[..]));
    if !options.rows.is_empty() {
        print!("{}", table::summary(all.clone()));
    }
    if let Some(dir) = &options.page {
        let page = page::Page::new(&all.collect::<Vec<_>>());
        print!("{}", page.tables());
        let charts =
            [("benchmarks.svg", page.chart()), ("benchmarks-small.svg", page.small_chart())];
        for (name, chart) in charts {
            let path = dir.join(name);
            std::fs::write(&path, chart).map_err(|e| anyhow!("{}: {e}", path.display()))?;
        }
    }
    if !options.large.is_empty() {
        large::run(&subjects, options)?;
    }
    if let Some(store) = options.jobs_store {
        jobs::run(store, &subjects, options)?;
    }
    if let Some(watchers) = options.replicas {
        replicas::run(watchers, &subjects, options)?;
    }
    eprintln!("bench: finished after {:.0?}", began.elapsed());
    if failed == 0 { Ok(()) } else { Err(anyhow!("{failed} loads failed")) }
}

/// Runs one benchmark on both servers. Their order alternates between rounds.
fn both(
    row: &Row,
    subjects: &[Subject; 2],
    round: usize,
    options: &Options,
) -> anyhow::Result<Round> {
    let mut samples = [Sample::new(), Sample::new()];
    let is_archive_of_page = options.page.is_some() && page::is_archive(row);
    let mut scale = options.scale.clone();
    if is_archive_of_page {
        scale.time *= page::ARCHIVE_TIME_FACTOR;
    }
    for turn in 0..2 {
        let at = (round + turn) % 2;
        let subject = &subjects[at];
        if is_archive_of_page && subject.name == "etcd" {
            continue;
        }
        samples[at] = Server::start(subject, &options.dir)
            .and_then(|mut server| (row.run)(&mut server, &scale))
            .map_err(|why| anyhow!("{} on {}: {why}", row.name, subject.name))?;
    }
    let [etcd, etch] = samples;
    let of_etcd =
        |measure| etcd.iter().find(|(known, _)| *known == measure).map_or(f64::NAN, |(_, v)| *v);
    Ok(etch.into_iter().map(|(measure, value)| (measure, of_etcd(measure), value)).collect())
}
