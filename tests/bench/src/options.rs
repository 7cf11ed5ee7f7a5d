//! Command-line parsing.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};

use crate::jobs::{JOBS, Job};
use crate::loads::Scale;
use crate::rows::{self, Row};
use crate::{large, page};

/// The output of `--help`.
pub const HELP: &str = "\
cargo xtask bench [OPTIONS]

Starts etcd and etch one after the other under the same loads, and prints their figures with
ratios: rates, latencies, processor time an operation, memory, bytes written, flushes.

  --row NAME      only this row, or all that begin alike ('cluster-*'); may be given again
  --page DIR      the rows of docs/reference/benchmarks.md: also prints that page's tables, and writes
                  its chart to DIR/benchmarks.svg, and the README's to DIR/benchmarks-small.svg.
                  The README's rows get at least five rounds, the other rows of etcd's
                  `benchmark` get one, and no row gets further rounds
  --large STORE   instead of rows: a large store, such as 30 (GiB in one member) or 3x10 (three
                  members); may be given again. Prints their table for docs/reference/benchmarks.md.
                  Each member gets a memory limit of half its size, which needs root, and needs its
                  size and 5 GiB more on the disk
  --reads-only    with --large: ends after the cold gets, which run --rounds times
  --jobs STORE    instead of rows: routine jobs, such as a backup, beside 500 puts of 1 kB a second.
                  STORE is as for --large. Prints their table for docs/reference/benchmarks.md.
                  Without any selection, all rows run, and then `--jobs 1`
  --job NAME      with --jobs: only this job; may be given again
  --limited-disk  with --jobs on one member: repeats the jobs with 3,000 IOPS and 125 MiB/s. Needs root
  --flag FLAG     with --large or --jobs: a flag for the members, such as --election-timeout=500; may
                  be given again
  --limit T       with --large or --jobs: the seconds after which a start or a new member is given up
                  (120). --large also ends a compaction then, and a snapshot after a quarter of that
  --without-etcd  with --large or --jobs: measures only etch
  --replicas N    instead of rows: read replicas, with N watchers that resume and N/10 lists at once;
                  the voters' cost of 1, 3 and 10 replicas; a replica's cost of a watcher. Needs `ss`
  --rounds N      how often each row is run on both (3). If its rounds disagree about an aim, it
                  goes on until one side leads by N, for 3 N rounds at the most
  --seconds T     how long a load lasts (5)
  --quick         one round, short loads and small stores: shows that all rows run, not how fast
  --list          the names of the rows and the jobs
  --dir PATH      where the servers' directories are made, on a real disk (target/bench)
  --pgo PATH      build etch with this profile of `cargo xtask train`, as a release does
  --etch PATH     the programs, where they are not to be built
  --etcd PATH
  --etcdctl PATH
  --benchmark PATH

The servers inherit the environment, so ETCD_THREADS=8 gives etch `--threads 8`. To compare two builds
of etch in turns, give one of them as --etcd.
";

/// The command-line options.
pub struct Options {
    /// The benchmarks to run.
    pub rows: Vec<&'static Row>,
    /// The directory to which the chart of `docs/reference/benchmarks.md` is written.
    pub page: Option<PathBuf>,
    /// The large stores to run.
    pub large: Vec<large::Store>,
    /// Whether the large stores are measured only up to the cold gets.
    pub is_reads_only: bool,
    /// The store on which the routine jobs run, if they are measured.
    pub jobs_store: Option<large::Store>,
    /// The routine jobs to run, in the order of [`JOBS`].
    pub jobs: Vec<&'static Job>,
    /// Whether the routine jobs are repeated on a limited disk.
    pub has_limited_disk: bool,
    /// Further flags for the members of a large store or of the routine jobs.
    pub flags: Vec<String>,
    /// The time limit of a phase of a large store.
    pub limit: Duration,
    /// Whether the large stores and the routine jobs are measured only with etch.
    pub is_without_etcd: bool,
    /// The number of watchers, if read replicas are measured.
    pub replicas: Option<usize>,
    /// The number of rounds per benchmark.
    pub rounds: usize,
    /// The durations and data sizes of the benchmarks.
    pub scale: Scale,
    /// The parent of the servers' directories.
    pub dir: PathBuf,
    /// The path of the etcd binary.
    pub etcd: PathBuf,
    /// The path of etcd's `etcdctl`.
    pub etcdctl: PathBuf,
}

impl Options {
    /// Reads the arguments.
    pub fn parse(mut args: impl Iterator<Item = String>) -> anyhow::Result<Options> {
        let mut options = Options {
            rows: Vec::new(),
            page: None,
            large: Vec::new(),
            is_reads_only: false,
            jobs_store: None,
            jobs: Vec::new(),
            has_limited_disk: false,
            flags: Vec::new(),
            limit: Duration::from_secs(120),
            is_without_etcd: false,
            replicas: None,
            rounds: 3,
            scale: Scale {
                time: Duration::from_secs(5),
                keys: 100_000,
                logins: 200,
                many_keys: 1_000_000,
                backlog: 1_000_000,
                after_backlog: Duration::from_secs(40),
                cut_off: Duration::from_secs(60),
                gib: 1 << 30,
                official: [100_000, 5_000],
                large_puts: 60_000,
                etch: PathBuf::new(),
                benchmark: PathBuf::new(),
            },
            dir: PathBuf::from("target/bench"),
            etcd: PathBuf::new(),
            etcdctl: PathBuf::new(),
        };
        let mut job_names = Vec::new();
        while let Some(arg) = args.next() {
            if arg == "--quick" {
                options.quick();
                continue;
            }
            if arg == "--without-etcd" {
                options.is_without_etcd = true;
                continue;
            }
            if arg == "--reads-only" {
                options.is_reads_only = true;
                continue;
            }
            if arg == "--limited-disk" {
                options.has_limited_disk = true;
                continue;
            }
            let value = args.next().ok_or_else(|| {
                anyhow!("{arg}: its value is missing, or there is no such option")
            })?;
            let number =
                || value.parse::<u64>().map_err(|_| anyhow!("{arg}: `{value}` is no number"));
            match arg.as_str() {
                "--rounds" => options.rounds = number()?.max(1) as usize,
                "--seconds" => options.scale.time = Duration::from_secs(number()?.max(1)),
                "--row" => options.rows.extend(rows_called(&value)?),
                "--page" => {
                    options.rows.extend(page::rows());
                    options.page = Some(value.into());
                }
                "--large" => options.large.push(value.parse()?),
                "--jobs" => options.jobs_store = Some(value.parse()?),
                "--job" => job_names.push(value),
                "--flag" => options.flags.push(value),
                "--limit" => options.limit = Duration::from_secs(number()?.max(1)),
                "--replicas" => options.replicas = Some(number()?.max(1) as usize),
                "--dir" => options.dir = value.into(),
                "--etcd" => options.etcd = value.into(),
                "--etcdctl" => options.etcdctl = value.into(),
                "--etch" => options.scale.etch = value.into(),
                "--benchmark" => options.scale.benchmark = value.into(),
                _ => bail!("no option is called `{arg}`"),
            }
        }
        options.select(&job_names)?;
        options.check_programs()?;
        Ok(options)
    }

    /// Selects everything if the arguments have selected nothing, and looks up the jobs.
    fn select(&mut self, job_names: &[String]) -> anyhow::Result<()> {
        if self.jobs_store.is_none() && !job_names.is_empty() {
            bail!("--job needs --jobs");
        }
        if self.large.is_empty() && self.is_reads_only {
            bail!("--reads-only needs --large");
        }
        let has_store = !self.large.is_empty() || self.jobs_store.is_some();
        if !has_store && !self.flags.is_empty() {
            bail!("--flag needs --large or --jobs");
        }
        if self.rows.is_empty() && !has_store && self.replicas.is_none() {
            self.rows = rows::all().collect();
            self.jobs_store = Some("1".parse()?);
        }
        if self.has_limited_disk && self.jobs_store.is_none_or(|store| store.members > 1) {
            bail!("--limited-disk needs --jobs with one member");
        }
        if let Some(name) = job_names.iter().find(|name| JOBS.iter().all(|job| job.name != *name)) {
            bail!("no job is called `{name}`");
        }
        let is_selected =
            |job: &&Job| job_names.is_empty() || job_names.iter().any(|name| name == job.name);
        if self.jobs_store.is_some() {
            self.jobs = JOBS.iter().filter(is_selected).collect();
        }
        Ok(())
    }

    fn check_programs(&self) -> anyhow::Result<()> {
        let mut needed = vec![("--etcd", &self.etcd), ("--etch", &self.scale.etch)];
        if self.rows.iter().any(|row| row.name.ends_with("-official")) {
            needed.push(("--benchmark", &self.scale.benchmark));
        }
        if !self.jobs.is_empty() && !self.is_without_etcd {
            needed.push(("--etcdctl", &self.etcdctl));
        }
        for (name, program) in needed {
            if !program.is_file() {
                bail!("{name}: there is no program at `{}`", program.display());
            }
        }
        Ok(())
    }

    fn quick(&mut self) {
        self.rounds = 1;
        self.scale.time = Duration::from_millis(500);
        self.scale.keys = 10_000;
        self.scale.logins = 16;
        self.scale.many_keys = 50_000;
        self.scale.backlog = 5_000;
        self.scale.after_backlog = Duration::ZERO;
        self.scale.cut_off = Duration::from_millis(500);
        self.scale.gib = 16 << 20;
        self.scale.official = [5_000, 1_000];
        self.scale.large_puts = 2_000;
    }
}

/// Returns the benchmarks whose names match `pattern`. A `*` at the end of the pattern matches any text.
fn rows_called(pattern: &str) -> anyhow::Result<Vec<&'static Row>> {
    let fits = |row: &&Row| match pattern.strip_suffix('*') {
        Some(prefix) => row.name.starts_with(prefix),
        None => row.name == pattern,
    };
    let rows: Vec<_> = rows::all().filter(fits).collect();
    if rows.is_empty() { Err(anyhow!("no row is called `{pattern}`")) } else { Ok(rows) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &str) -> anyhow::Result<Options> {
        let own = std::env::current_exe().expect("has a path").display().to_string();
        let programs = format!("--etcd {own} --etcdctl {own} --etch {own} --benchmark {own}");
        Options::parse(format!("{args} {programs}").split_whitespace().map(String::from))
    }

    #[test]
    fn only_its_own_rows_need_the_benchmark_of_etcd() {
        let own = std::env::current_exe().expect("has a path").display().to_string();
        let parse = |row| {
            Options::parse(
                ["--etcd", &own, "--etch", &own, "--row", row].map(String::from).into_iter(),
            )
        };
        assert!(parse("put").is_ok());
        assert!(parse("cluster-*").is_err_and(|why| why.to_string().starts_with("--benchmark")));
    }

    #[test]
    fn jobs_run_in_their_own_order_and_without_a_selection() {
        let names = |args| parse(args).unwrap().jobs.iter().map(|job| job.name).collect::<Vec<_>>();
        assert_eq!(names("--jobs 3x1 --job defrag --job save"), ["save", "defrag"]);
        assert_eq!(names("").len(), JOBS.len());
        assert!(names("--row put").is_empty());
        assert!(parse("--jobs 1").unwrap().rows.is_empty());
        assert!(parse("--large 1 --reads-only").is_ok() && parse("--reads-only").is_err());
        for wrong in
            ["--job save", "--jobs 1 --job nothing", "--jobs 3x1 --limited-disk", "--flag --a"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn options_are_read_and_mistakes_named() {
        let options = parse("--row put --row get --rounds 2 --seconds 7").expect("is right");
        let names: Vec<_> = options.rows.iter().map(|r| r.name).collect();
        assert_eq!((names, options.rounds), (vec!["put", "get"], 2));
        assert_eq!(parse("").expect("is right").rows.len(), rows::all().count());
        let clusters = parse("--row cluster-*").expect("is right").rows;
        assert_eq!(clusters.len(), crate::cluster::ROWS.len());
        for wrong in [
            "--row none",
            "--rounds x",
            "--nothing 1",
            "--large 0",
            "--large 2x",
            "--etcd /no/such/program",
        ] {
            assert!(Options::parse(wrong.split_whitespace().map(String::from)).is_err(), "{wrong}");
        }
    }
}
