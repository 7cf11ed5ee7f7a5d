//! Starts, probes and signals a server process, and checks that it exits as expected.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use etch_api::pb::etcdserverpb as pb;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use crate::ask;
use crate::client::Link;
use crate::network::Host;
use crate::shim::Shim;
use crate::world::World;

/// The timeout for starting a server. It is long because the machine and the disk may be busy.
const SERVE: Duration = Duration::from_secs(30);
/// The timeout for a graceful shutdown.
const STOP: Duration = Duration::from_secs(15);

/// How a process was expected to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedExit {
    /// Killed by SIGKILL from the test or from the shim.
    Killed,
    /// A graceful shutdown after SIGTERM.
    Orderly,
    /// Exits with code 1 and an error message after a disk failure.
    Failed,
    /// Either `Failed` or `Killed`, for a power cut after a disk failure.
    FailedOrKilled,
    /// Exits because its member was removed from the cluster.
    Removed,
    /// The process must not exit.
    Never,
}

/// Why a started server does not serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServing {
    /// The process has exited.
    Ended,
    /// The start timed out.
    TooLong,
}

/// The configuration of a server process.
pub struct Setup {
    /// The program.
    pub program: PathBuf,
    /// Additional flags, besides the name, data directory, URLs and initial cluster.
    pub flags: Vec<String>,
    /// The member's name.
    pub name: String,
    /// The host on which the server runs.
    pub host: Host,
    /// The members of the cluster, in the format of `--initial-cluster`.
    pub cluster: String,
    /// Whether the server joins an existing cluster.
    pub joins: bool,
    /// The directory for the server's log files.
    pub dir: PathBuf,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The `LD_PRELOAD` library that injects disk and clock faults, if used.
    pub shim: Option<Shim>,
}

/// A member's server process, across restarts.
pub struct Server {
    setup: Setup,
    world: Arc<World>,
    child: Option<Child>,
    starts: u32,
    /// Whether a disk fault was ever injected, which allows the process to exit with an error.
    pub is_troubled: bool,
    /// Descriptions of unexpected exits and of failures to exit.
    pub complaints: Vec<String>,
}

impl Server {
    /// Creates a server without starting it.
    pub fn new(setup: Setup, world: &Arc<World>) -> Self {
        let world = Arc::clone(world);
        let child = None;
        let complaints = Vec::new();
        Self { setup, world, child, starts: 0, is_troubled: false, complaints }
    }

    /// Returns the server's configuration.
    pub fn setup(&self) -> &Setup {
        &self.setup
    }

    /// Returns the server's fault injection library, if used.
    pub fn shim(&self) -> Option<&Shim> {
        self.setup.shim.as_ref()
    }

    /// Returns how often the process was started.
    pub fn starts(&self) -> u32 {
        self.starts
    }

    /// Starts the process, without waiting for anything.
    pub fn launch(&mut self) -> anyhow::Result<()> {
        if let Some(status) = self.ended() {
            let troubled = self.is_troubled;
            self.judge_end(
                status,
                if troubled { ExpectedExit::FailedOrKilled } else { ExpectedExit::Never },
            );
        }
        self.starts += 1;
        let log = File::create(self.log_path(self.starts))?;
        let copy = log.try_clone()?;
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(log).stderr(copy).kill_on_drop(true);
        if let Some(shim) = &self.setup.shim {
            shim.prepare(&mut command, &self.setup.data_dir);
        }
        self.world.started(self.setup.host.number);
        let child =
            command.spawn().map_err(|e| anyhow!("{}: {e}", self.setup.program.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// The command line, for the network namespace that the member is in.
    fn command(&self) -> Command {
        let Setup { program, flags, name, host, cluster, joins, data_dir, .. } = &self.setup;
        let mut command = match &host.namespace {
            None => Command::new(program),
            Some(space) => {
                let mut command = Command::new("nsenter");
                command.arg(format!("--net=/run/netns/{space}")).arg("--").arg(program);
                command
            }
        };
        command
            .arg("--data-dir")
            .arg(data_dir)
            .args(["--name", name, "--listen-client-urls", &host.client_url])
            .args(["--advertise-client-urls", &host.client_url])
            .args(["--listen-peer-urls", &host.peer_url])
            .args(["--initial-advertise-peer-urls", &host.advertised])
            .args(["--initial-cluster", cluster])
            .args(["--initial-cluster-state", if *joins { "existing" } else { "new" }])
            .args(flags)
            // Replicas have no credentials. etcd ignores the variable.
            .env("ETCD_REPLICA_FEED", "any-peer");
        command
    }

    /// Starts the server, and waits until it serves.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        self.launch()?;
        self.serves().await
    }

    /// Waits until the server serves. Otherwise the error includes the end of its log.
    pub async fn serves(&mut self) -> anyhow::Result<()> {
        let serving = self.wait_serving().await;
        let why = |why| {
            anyhow!("{}, start {}: {why:?}\n{}", self.setup.name, self.starts, self.log_tail())
        };
        serving.map_err(why)?;
        let pid = self.child.as_ref().and_then(Child::id);
        match (&self.setup.shim, pid) {
            (Some(shim), Some(pid)) if !shim.is_loaded(pid) => Err(anyhow!(
                "{} does not load the library that breaks disks and clocks: is it linked statically?",
                self.setup.program.display()
            )),
            _ => Ok(()),
        }
    }

    /// Waits until the server answers a linearizable read.
    pub async fn wait_serving(&mut self) -> Result<(), NotServing> {
        let until = Instant::now() + SERVE;
        loop {
            if self.ended().is_some() {
                return Err(NotServing::Ended);
            }
            if Instant::now() > until {
                return Err(NotServing::TooLong);
            }
            if self.answers().await {
                return Ok(());
            }
            sleep(Duration::from_millis(10)).await;
        }
    }

    async fn answers(&self) -> bool {
        let limit = Duration::from_secs(2);
        let endpoint = &self.setup.host.client_url;
        let Ok(mut link) = Link::connect(&self.world, endpoint, limit).await else { return false };
        let probe = pb::RangeRequest { count_only: true, ..ask::get("probe", 0) };
        let answer: Result<pb::RangeResponse, _> =
            link.unary("/etcdserverpb.KV/Range", probe, limit).await;
        let Ok(answer) = answer else { return false };
        if let Some(header) = &answer.header {
            self.world.set_member(self.setup.host.number, header.member_id);
        }
        true
    }

    /// True if there is a process, whether or not it serves.
    pub fn is_running(&mut self) -> bool {
        self.child.is_some() && self.ended().is_none()
    }

    /// Returns the exit status, if the process has exited.
    fn ended(&mut self) -> Option<ExitStatus> {
        self.child.as_mut().and_then(|c| c.try_wait().ok().flatten())
    }

    /// Sends a signal to the process, by its id.
    pub fn signal(&mut self, signal: Signal) -> anyhow::Result<()> {
        let id = self
            .child
            .as_ref()
            .and_then(Child::id)
            .ok_or_else(|| anyhow!("the server is not running"))?;
        let pid = i32::try_from(id)
            .ok()
            .and_then(Pid::from_raw)
            .ok_or_else(|| anyhow!("not a process id"))?;
        kill_process(pid, signal).map_err(|e| anyhow!("signal: {e}"))
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub async fn kill(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::KILL)?;
        self.await_end(STOP, ExpectedExit::Killed).await.map(drop)
    }

    /// Sends SIGTERM, and waits for a graceful exit.
    pub async fn terminate(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::TERM)?;
        self.ends(ExpectedExit::Orderly).await
    }

    /// Waits for the process to exit after a signal. On a timeout, records a complaint and kills
    /// the process.
    pub async fn ends(&mut self, expected: ExpectedExit) -> anyhow::Result<()> {
        if self.await_end(STOP, expected).await? {
            return Ok(());
        }
        self.complaints.push(format!("{} did not end within {STOP:?}", self.setup.name));
        self.kill().await
    }

    /// Waits up to `limit` for the process to exit, and checks the exit against `expected`. Returns
    /// false if the process still runs.
    pub async fn await_end(
        &mut self,
        limit: Duration,
        expected: ExpectedExit,
    ) -> anyhow::Result<bool> {
        let Some(child) = self.child.as_mut() else { return Ok(true) };
        let status = match timeout(limit, child.wait()).await {
            Err(_) => return Ok(false),
            Ok(status) => status.map_err(|e| anyhow!("wait: {e}"))?,
        };
        self.child = None;
        self.judge_end(status, expected);
        Ok(true)
    }

    fn judge_end(&mut self, status: ExitStatus, expected: ExpectedExit) {
        let killed = status.signal() == Some(9);
        let log = fs::read_to_string(self.log_path(self.starts)).unwrap_or_default();
        let said_why = log.contains("\"level\":\"error\"") || log.contains("\"level\":\"fatal\"");
        let failed = status.code() == Some(1) && said_why;
        let fits = match expected {
            ExpectedExit::Killed => killed,
            // etcd raises the signal again after a graceful shutdown.
            ExpectedExit::Orderly => {
                log.contains("closed etcd server")
                    && (status.code() == Some(0) || status.signal() == Some(15))
            }
            ExpectedExit::Failed => failed,
            ExpectedExit::FailedOrKilled => failed || killed,
            ExpectedExit::Never => false,
            ExpectedExit::Removed => killed || status.code().is_some() && log.contains("removed"),
        };
        if !fits {
            self.complaints.push(format!(
                "life {} of {} was expected to end as {expected:?}: {status}{}\n{}",
                self.starts,
                self.setup.name,
                if said_why { "" } else { ", without an error in its log" },
                self.log_tail()
            ));
        }
    }

    fn log_path(&self, start: u32) -> PathBuf {
        self.setup.dir.join(format!("server-{start}.log"))
    }

    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.log_path(self.starts)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        // Truncate the log lines, because the line that lists the server's configuration is very long.
        let short = |line: &&str| line.chars().take(400).collect::<String>();
        let last = &lines[lines.len().saturating_sub(6)..];
        last.iter().map(short).collect::<Vec<_>>().join("\n")
    }

    /// Returns the lines that report a panic, from the logs of all starts.
    pub fn panics(&self) -> Vec<String> {
        let mut found = Vec::new();
        for start in 1..=self.starts {
            let log = fs::read_to_string(self.log_path(start)).unwrap_or_default();
            let tells = |line: &&str| {
                line.contains("panicked")
                    || line.contains("\"level\":\"panic\"")
                    || line.contains("torture shim:")
            };
            let name = &self.setup.name;
            found.extend(
                log.lines().filter(tells).map(|line| format!("{name}, life {start}: {line}")),
            );
        }
        found
    }
}
