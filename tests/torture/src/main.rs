//! Torture tests: runs real `etch` processes under gRPC load while injecting process, disk, clock
//! and network faults. Checks what the clients saw against the members' WALs. Runs are bounded in
//! time, and use private networks or loopback.
//!
//! This file schedules the runs. The module `run` executes a single run.

#![forbid(unsafe_code)]

mod abandon;
mod archive;
mod ask;
mod bench;
mod client;
mod cluster;
mod cluster_faults;
mod dump;
mod faults;

mod kube;
mod lists;
mod locks;
mod log;
mod members;
mod network;
mod options;
mod partition;
mod plan;
mod process;
mod proxy;
mod relay;
mod replicas;
mod run;
mod sandbox;
mod settle;
mod shim;
mod summary;
mod traffic;
mod watcher;
mod world;

use std::fs;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bench::Environment;
use network::Network;
use options::Options;
use plan::Plan;
use summary::Summary;
use tokio::task::JoinSet;

/// The maximum number of attempts at a run that has too little load before its first fault.
const TRIES: u32 = 5;

fn main() -> ExitCode {
    if std::env::args().any(|arg| arg == "--help" || arg == "-h") {
        print!("{}", options::HELP);
        return ExitCode::SUCCESS;
    }
    let options = match Options::parse(std::env::args().skip(1)) {
        Ok(options) => options,
        Err(why) => {
            eprintln!("{why}\n\n{}", options::HELP);
            return ExitCode::from(2);
        }
    };
    if !sandbox::is_inside() {
        match sandbox::run() {
            Ok(code) => return code,
            Err(why) => println!("NOT CHECKED: real partitions, since all is on loopback: {why}"),
        }
    } else if let Err(why) = sandbox::begin() {
        eprintln!("torture: {why}");
        return ExitCode::FAILURE;
    }
    let done = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(anyhow::Error::from)
        .and_then(|runtime| runtime.block_on(all(options)));
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(why) => {
            eprintln!("torture: {why}");
            ExitCode::FAILURE
        }
    }
}

/// Executes all runs, and returns whether they passed.
async fn all(options: Options) -> anyhow::Result<bool> {
    let scratch = sandbox::scratch()?;
    // Not every system has `/dev/shm`.
    let memory = tempfile::TempDir::with_prefix_in("etch-torture-", "/dev/shm").ok();
    let no_fsync = options.canary.then(|| "--unsafe-no-fsync".to_owned());
    let bench = Arc::new(Environment {
        program: options.etch.clone(),
        etcd: options.etcd.clone(),
        library: shim::build(&scratch)?,
        scratch: scratch.clone(),
        memory: memory.as_ref().map(|dir| dir.path().to_owned()),
        keep: options.keep,
        more_flags: options.flags.iter().cloned().chain(no_fsync).collect(),
        warm_up: options.warm_up.map(Duration::from_secs),
    });
    println!("{} runs from seed {}, {} at a time", options.runs, options.seed, options.jobs);
    let options = Arc::new(options);
    let next = Arc::new(AtomicU64::new(0));
    let began = Instant::now();
    let mut workers = JoinSet::new();
    for _ in 0..options.jobs {
        workers.spawn(work(Arc::clone(&bench), Arc::clone(&options), Arc::clone(&next), began));
    }
    let mut summary = Summary::default();
    for one in workers.join_all().await {
        summary.add(one?);
    }
    print!("{summary}");
    println!("{:.0} s", began.elapsed().as_secs_f64());
    if (summary.violations() == 0 || options.canary) && !options.keep {
        // Errors are ignored, because this is a temporary directory.
        let _ = fs::remove_dir_all(&scratch);
    }
    if options.canary {
        let seen = summary.violations() > 0;
        println!("a server that does not flush was {}found out", if seen { "" } else { "NOT " });
        println!("{} passed, {} failed", u8::from(seen), u8::from(!seen));
        return Ok(seen);
    }
    let (passed, failed) = summary.passed_and_failed();
    println!("{passed} passed, {failed} failed");
    Ok(failed == 0 && passed > 0)
}

/// Executes runs one after another until the run count or the time limit is reached.
async fn work(
    bench: Arc<Environment>,
    options: Arc<Options>,
    next: Arc<AtomicU64>,
    began: Instant,
) -> anyhow::Result<Summary> {
    let members = options.wish.members;
    let replicas = options.wish.replicas;
    let mut summary = Summary::default();
    let mut network = Network::new(members, replicas).await?;
    loop {
        let nth = next.fetch_add(1, Ordering::Relaxed);
        let late = options.seconds.is_some_and(|s| began.elapsed() > Duration::from_secs(s));
        if nth >= options.runs || late {
            return Ok(summary);
        }
        let seed = options.seed + nth;
        for attempt in 1..=TRIES {
            let plan = Plan::draw(seed, options.wish);
            let report = run::run(&bench, &mut network, plan.clone(), attempt).await;
            summary::print(&plan, &report, &options);
            summary.count(&plan, &report);
            if !report.violations.is_empty() {
                // Use a new network, because the failed run may have left processes or partitions
                // behind.
                let old = std::mem::replace(&mut network, Network::new(members, replicas).await?);
                old.close().await?;
                break;
            }
            if !report.void || attempt == TRIES {
                break;
            }
            println!("RETRY: seed {seed} had too little load to begin its fault");
        }
    }
}
