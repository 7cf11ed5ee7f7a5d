//! Command-line parsing.

use std::path::PathBuf;

use anyhow::{anyhow, bail};

use crate::plan::{Kind, PlanConstraints};

/// The output of `--help`.
pub const HELP: &str = "\
cargo xtask torture [OPTIONS]

  --members N    so many members, each a process of its own: 1, 3 or 5 (1)
  --mixed N      so many of them are real etcds; they get no faults of disks and clocks
  --etcd PATH    the program of those (ETCD_BIN)
  --auto-join    the members create their cluster and repair it by themselves; `replace` wipes a disk
  --archive      the members back up to a directory, which is restored and checked at the end
  --proxy        users are on, and all clients go through a gRPC proxy
  --replicas N   all clients are on N read replicas, which are killed, paused and cut off too
  --runs N       how many runs (100)
  --seed S       the first run's seed; the others follow (1)
  --seconds T    begin no run after so many seconds
  --fault KIND   this fault in every run: kill, pause, terminate, full-disk, slow-disk, failing-disk,
                 short-writes, clock, crash-point, lost-writes; of several members also power-cut,
                 partition, snapshot, replace, transfer
  --warm-up T    seconds of load before the first fault, at most 30; an election in that time is needless
  --flag FLAG    a flag for all members, such as --election-timeout=500; may be given again
  --jobs N       runs at a time (2; 4 of several members)
  --etch PATH    the server's program
  --canary       no member flushes anything and the power fails: succeeds if that is found out
  --keep         leave the directories, also where nothing is wrong
";

/// The command-line options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// The number of test runs to execute.
    pub runs: u64,
    /// The seed of the first run.
    pub seed: u64,
    /// No run starts after this many seconds.
    pub seconds: Option<u64>,
    /// The cluster setup and fault selection for all runs.
    pub wish: PlanConstraints,
    /// The number of test runs that execute in parallel.
    pub jobs: u64,
    /// The path of the etch binary.
    pub etch: PathBuf,
    /// The path of the etcd binary.
    pub etcd: PathBuf,
    /// Whether to keep the directories of runs that pass.
    pub keep: bool,
    /// Whether to run the server without fsync, to verify that the checks detect lost writes.
    pub canary: bool,
    /// The seconds of load before the first fault, instead of the default.
    pub warm_up: Option<u64>,
    /// Flags for all members, which override the flags of a plan.
    pub flags: Vec<String>,
}

impl Options {
    /// Reads the arguments.
    pub fn parse(mut args: impl Iterator<Item = String>) -> anyhow::Result<Options> {
        let mut options = Options {
            runs: 100,
            seed: 1,
            seconds: None,
            wish: PlanConstraints::ALONE,
            jobs: 0,
            etch: PathBuf::new(),
            etcd: std::env::var_os("ETCD_BIN").unwrap_or_default().into(),
            keep: false,
            canary: false,
            warm_up: None,
            flags: Vec::new(),
        };
        while let Some(arg) = args.next() {
            match arg.as_str() {
                "--keep" => options.keep = true,
                "--canary" => options.canary = true,
                "--auto-join" => options.wish.auto_join = true,
                "--archive" => options.wish.archive = true,
                "--proxy" => options.wish.proxy = true,
                _ => {
                    let missing =
                        || anyhow!("{arg}: its value is missing, or there is no such option");
                    options.set(&arg, &args.next().ok_or_else(missing)?)?;
                }
            }
        }
        options.check()?;
        Ok(options)
    }

    fn set(&mut self, arg: &str, value: &str) -> anyhow::Result<()> {
        let number = || value.parse::<u64>().map_err(|_| anyhow!("{arg}: `{value}` is no number"));
        match arg {
            "--runs" => self.runs = number()?,
            "--seed" => self.seed = number()?,
            "--seconds" => self.seconds = Some(number()?),
            "--warm-up" => self.warm_up = Some(number()?),
            "--flag" => self.flags.push(value.to_owned()),
            "--jobs" => self.jobs = number()?.max(1),
            "--members" => self.wish.members = number()? as usize,
            "--mixed" => self.wish.etcds = number()? as usize,
            "--replicas" => self.wish.replicas = number()? as usize,
            "--etch" => self.etch = value.into(),
            "--etcd" => self.etcd = value.into(),
            "--fault" => {
                let kinds = Kind::ALONE.iter().chain(Kind::CLUSTER).map(|(kind, _)| *kind);
                let kind = kinds.into_iter().find(|kind| kind.name() == value);
                self.wish.fault =
                    Some(kind.ok_or_else(|| anyhow!("no fault is called `{value}`"))?);
            }
            _ => bail!("no option is called `{arg}`"),
        }
        Ok(())
    }

    /// Validates the combination of options, and fills in dependent defaults.
    fn check(&mut self) -> anyhow::Result<()> {
        if self.canary {
            let alone = self.wish.members == 1;
            self.wish.fault = Some(if alone { Kind::LostWrites } else { Kind::PowerCut });
        }
        let PlanConstraints { members, etcds, fault, auto_join, archive, proxy, replicas } =
            self.wish;
        if let Some(seconds @ (0 | 31..)) = self.warm_up {
            bail!("--warm-up: 1 to 30 seconds, not {seconds}");
        }
        if replicas > 10 {
            bail!("--replicas: at most 10, not {replicas}");
        }
        if replicas > 0 && (proxy || members == 1 || etcds == members) {
            bail!("--replicas needs --members 3 or 5, one of them etch, and no --proxy");
        }
        if proxy && (auto_join || archive) {
            bail!("--proxy goes with neither --auto-join nor --archive");
        }
        if auto_join && members == 1 {
            bail!("--auto-join needs --members 3 or 5");
        }
        if (auto_join || archive) && etcds > 0 {
            bail!("--mixed: etcd has neither --auto-join nor an archive");
        }
        if ![1, 3, 5].contains(&members) {
            bail!("--members: 1, 3 or 5, not {members}");
        }
        if etcds > members || (etcds > 0 && members == 1) {
            bail!("--mixed: there are not {etcds} etcds among {members} members");
        }
        if let Some(kind) = fault {
            if !Kind::all(members).iter().any(|(known, _)| *known == kind) {
                bail!("--fault: {} needs --members 3 or 5", kind.name());
            }
            if etcds == members && kind.needs_libc() {
                bail!("--fault: no real etcd can have {}", kind.name());
            }
        }
        for (option, program, needed) in
            [("--etch", &self.etch, true), ("--etcd or ETCD_BIN", &self.etcd, etcds > 0)]
        {
            if needed && !program.is_file() {
                bail!("{option}: there is no program at `{}`", program.display());
            }
        }
        if self.jobs == 0 {
            self.jobs = if members == 1 { 2 } else { 4 };
        }
        Ok(())
    }

    /// Returns the arguments that reproduce a run, except for the seed and the binaries.
    pub fn again(&self) -> String {
        let mut again = String::new();
        if self.wish.members > 1 {
            again += &format!(" --members {}", self.wish.members);
        }
        if self.wish.etcds > 0 {
            again += &format!(" --mixed {}", self.wish.etcds);
        }
        if self.wish.replicas > 0 {
            again += &format!(" --replicas {}", self.wish.replicas);
        }
        again.extend(self.wish.auto_join.then_some(" --auto-join"));
        again.extend(self.wish.archive.then_some(" --archive"));
        again.extend(self.wish.proxy.then_some(" --proxy"));
        again.extend(self.warm_up.map(|seconds| format!(" --warm-up {seconds}")));
        again.extend(self.flags.iter().map(|flag| format!(" --flag {flag}")));
        match self.wish.fault {
            _ if self.canary => again += " --canary",
            Some(kind) => again += &format!(" --fault {}", kind.name()),
            None => {}
        }
        again
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(args: &str) -> anyhow::Result<Options> {
        Options::parse(args.split_whitespace().map(String::from))
    }

    #[test]
    fn options_are_read_and_mistakes_named() {
        let own = std::env::current_exe().expect("has a path").display().to_string();
        let options = parse(&format!("--runs 3 --seed 9 --fault clock --keep --etch {own}"))
            .expect("is right");
        assert_eq!(
            (options.runs, options.seed, options.wish.fault, options.keep, options.jobs),
            (3, 9, Some(Kind::Clock), true, 2)
        );
        let mixed = format!("--members 3 --mixed 1 --fault partition --etcd {own} --etch {own}");
        let options = parse(&mixed).expect("is right");
        assert_eq!(options.again(), " --members 3 --mixed 1 --fault partition");
        let tuned = " --members 3 --warm-up 5 --flag --election-timeout=500";
        assert_eq!(parse(&format!("{tuned} --etch {own}")).expect("is right").again(), tuned);
        for wrong in [
            "--warm-up 31",
            "--runs x",
            "--fault none",
            "--nothing 1",
            "--runs",
            "--etch /no/such/program",
            "--members 2",
            "--mixed 1",
            "--replicas 1",
            "--members 3 --replicas 1 --proxy",
            "--auto-join",
            "--members 3 --mixed 1 --archive",
            "--members 3 --mixed 4",
            "--members 3 --mixed 1 --etcd /no/such/program",
            "--members 3 --mixed 3 --fault clock",
            "--fault replace",
        ] {
            assert!(parse(&format!("--etch {own} --etcd {own} {wrong}")).is_err(), "{wrong}");
        }
    }
}
