//! Routine jobs: what a backup, a compaction and other maintenance cost a steady load of puts. Both
//! servers get the same store as with `--large`, and the same rate of puts.

mod limited_disk;
mod report;
mod work;

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{anyhow, ensure};

use self::limited_disk::LimitedDisk;
use self::report::{Figures, Line};
use self::work::Context;
pub use self::work::{JOBS, Job};
use crate::closed::{self, Pace};
use crate::engine::Engine;
use crate::large::{self, Store};
use crate::loads::PUT;
use crate::options::Options;
use crate::server::{Server, Subject};
use crate::{call, requests};

/// The number of keys that the steady puts overwrite.
const STEADY_KEYS: u64 = 5000;

/// Measures the selected jobs on both servers, and prints one table. After a failure, the other
/// runs continue, and the table has the figures that were measured.
pub fn run(store: Store, subjects: &[Subject; 2], options: &Options) -> anyhow::Result<()> {
    large::check_free_space(store, &options.dir, options.scale.gib)?;
    let limited = options.has_limited_disk.then(|| LimitedDisk::new(&options.dir)).transpose()?;
    let disks: Vec<_> = [None].into_iter().chain(limited.as_ref().map(Some)).collect();
    let mut lines: Vec<Vec<Line>> = Vec::new();
    for disk in &disks {
        lines.push(options.jobs.iter().map(|job| Line::new(job.label, disk.is_some())).collect());
    }
    let mut failed = 0;
    for round in 0..options.rounds {
        for (disk, lines) in disks.iter().zip(&mut lines) {
            // The order of the servers alternates between rounds.
            for subject in [&subjects[round % 2], &subjects[(round + 1) % 2]] {
                if options.is_without_etcd && subject.name == "etcd" {
                    continue;
                }
                eprintln!("round {}: jobs on {}", round + 1, subject.name);
                let run = Run { store, subject, etch: &subjects[1], disk: *disk, options };
                if let Err(why) = run.all(lines) {
                    eprintln!("bench: jobs on {}: {why}", subject.name);
                    failed += 1;
                }
            }
        }
    }
    print!("{}", report::table(&store.name(), &lines.concat(), options.rounds));
    ensure!(failed == 0, "{failed} runs of the jobs failed");
    Ok(())
}

/// One round of the jobs, on one server and one disk.
struct Run<'a> {
    store: Store,
    subject: &'a Subject,
    /// The program that fills the store.
    etch: &'a Subject,
    disk: Option<&'a LimitedDisk>,
    options: &'a Options,
}

impl Run<'_> {
    /// Runs each selected job, and adds the figures to the job's line.
    fn all(&self, lines: &mut [Line]) -> anyhow::Result<()> {
        let mut server = self.start()?;
        let mut has_history = true;
        for (job, line) in self.options.jobs.iter().zip(lines) {
            if job.removes_history && !std::mem::replace(&mut has_history, false) {
                drop(server);
                server = self.start()?;
            }
            let figures =
                self.measure(job, &mut server).map_err(|why| anyhow!("{}: {why}", job.name))?;
            eprintln!("jobs: {}: {}: {figures:.1?}", self.subject.name, line.label);
            if server.is_etch() { &mut line.etch } else { &mut line.etcd }.push(figures);
        }
        Ok(())
    }

    /// Fills a store, and starts the measured program on its files.
    fn start(&self) -> anyhow::Result<Server> {
        let mut server = large::fill(self.store, self.etch, self.options)?;
        let took = server.restart_cold(self.subject, self.options.limit)?;
        ensure!(took.is_some(), "a member did not start within {:?} (--limit)", self.options.limit);
        if let Some(disk) = self.disk {
            let mut running = server.members().iter().filter_map(|member| member.running.as_ref());
            running.try_for_each(|(child, _)| disk.add(child))?;
        }
        // Let the members delete the log segments of the fill.
        thread::sleep(self.options.scale.time / 2);
        Ok(server)
    }

    /// Runs a job during the steady puts.
    fn measure(&self, job: &Job, server: &mut Server) -> anyhow::Result<Figures> {
        server.find_leader()?;
        let mut context =
            Context { server, subject: self.subject, disk: self.disk, options: self.options };
        (job.prepare)(&mut context)?;
        // Keep the writes and deletions of the previous job out of this measurement. A disk that
        // discards freed blocks is still busy for a moment after the sync.
        rustix::fs::syncfs(File::open(context.server.dir())?)?;
        thread::sleep(self.options.scale.time / 2);
        let term = context.server.status()?.raft_term;
        let addr = context.server.addr();
        let is_done = AtomicBool::new(false);
        let puts = || {
            let pace = Pace { rate: job.puts_per_second, burst: 1, time: call::LIMIT };
            let requests = requests::puts(STEADY_KEYS, job.put_bytes, 1);
            closed::offer_paced(&mut Engine::connect(addr, 10)?, PUT, requests, pace, &is_done)
        };
        let (took, puts) = thread::scope(|scope| {
            let puts = scope.spawn(puts);
            let began = Instant::now();
            let took = (job.run)(&mut context).map(|()| began.elapsed());
            // The puts continue for a moment, because a job's files are freed after its end.
            thread::sleep(self.options.scale.time / 5);
            is_done.store(true, Ordering::Relaxed);
            anyhow::Ok((took?, puts.join().map_err(|_| anyhow!("the puts have panicked"))??))
        })?;
        let elections = context.server.status()?.raft_term - term;
        (job.clean_up)(&mut context)?;
        Ok(Figures {
            seconds: took.as_secs_f64(),
            latencies_ms: report::PERCENTILES.map(|percentile| puts.percentile(percentile) / 1e3),
            failed_puts: puts.refused,
            elections,
        })
    }
}
