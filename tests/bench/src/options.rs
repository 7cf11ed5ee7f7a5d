//! Command-line parsing.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};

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
                  its chart to DIR/benchmarks.svg. No row gets further rounds, and the long rows
                  (`idle` and those of etcd's `benchmark`) get only one round
  --large STORE   instead of rows: a large store, such as 30 (GiB in one member) or 3x10 (three
                  members); may be given again. Prints their table for docs/reference/benchmarks.md.
                  Each member needs its size and 5 GiB more on the disk
  --limit T       with --large: the seconds after which a start, a replacement of a member or a
                  compaction is ended (120). A snapshot is read for a quarter of that time
  --without-etcd  with --large: measures only etch
  --replicas N    instead of rows: read replicas, with N watchers that resume and N/10 lists at once;
                  the voters' cost of 1, 3 and 10 replicas; a replica's cost of a watcher. Needs `ss`
  --rounds N      how often each row is run on both (3). If its rounds disagree about an aim, it
                  goes on until one side leads by N, for 3 N rounds at the most
  --seconds T     how long a load lasts (5)
  --quick         one round, short loads and small stores: shows that all rows run, not how fast
  --list          the rows' names
  --dir PATH      where the servers' directories are made, on a real disk (target/bench)
  --etch PATH     the programs, where they are not to be built
  --etcd PATH
  --benchmark PATH
";

/// The command-line options.
pub struct Options {
    /// The benchmarks to run.
    pub rows: Vec<&'static Row>,
    /// The directory to which the chart of `docs/reference/benchmarks.md` is written.
    pub page: Option<PathBuf>,
    /// The large stores to run.
    pub large: Vec<large::Store>,
    /// The time limit of a phase of a large store.
    pub limit: Duration,
    /// Whether the large stores are measured only with etch.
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
}

impl Options {
    /// Reads the arguments.
    pub fn parse(mut args: impl Iterator<Item = String>) -> anyhow::Result<Options> {
        let mut options = Options {
            rows: Vec::new(),
            page: None,
            large: Vec::new(),
            limit: Duration::from_secs(120),
            is_without_etcd: false,
            replicas: None,
            rounds: 3,
            scale: Scale {
                time: Duration::from_secs(5),
                keys: 100_000,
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
        };
        while let Some(arg) = args.next() {
            if arg == "--quick" {
                options.quick();
                continue;
            }
            if arg == "--without-etcd" {
                options.is_without_etcd = true;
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
                "--limit" => options.limit = Duration::from_secs(number()?.max(1)),
                "--replicas" => options.replicas = Some(number()?.max(1) as usize),
                "--dir" => options.dir = value.into(),
                "--etcd" => options.etcd = value.into(),
                "--etch" => options.scale.etch = value.into(),
                "--benchmark" => options.scale.benchmark = value.into(),
                _ => bail!("no option is called `{arg}`"),
            }
        }
        if options.rows.is_empty() && options.large.is_empty() && options.replicas.is_none() {
            options.rows = rows::all().collect();
        }
        let mut needed = vec![("--etcd", &options.etcd), ("--etch", &options.scale.etch)];
        if options.rows.iter().any(|row| row.name.ends_with("-official")) {
            needed.push(("--benchmark", &options.scale.benchmark));
        }
        for (name, program) in needed {
            if !program.is_file() {
                bail!("{name}: there is no program at `{}`", program.display());
            }
        }
        Ok(options)
    }

    fn quick(&mut self) {
        self.rounds = 1;
        self.scale.time = Duration::from_millis(500);
        self.scale.keys = 10_000;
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
        let programs = format!("--etcd {own} --etch {own} --benchmark {own}");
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
