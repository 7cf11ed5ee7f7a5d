//! Carries out the faults of one member, step by step, while the clients continue. After a fault
//! the server can be down; the next step starts it.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use etch_sim::rng::Rng;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::plan::Kind;
use crate::process::{ExpectedExit, NotServing, Server};
use crate::shim::{Action, CrashPoint, DiskFault, Loss, Shim, calls, files};

/// Linux `errno` values.
const EIO: u64 = 5;
const ENOSPC: u64 = 28;

/// Injects the faults of one member.
pub struct Saboteur<'a> {
    /// The server.
    pub server: &'a mut Server,
    /// The random number generator for the faults.
    pub rng: Rng,
    /// Descriptions of the injected faults, for the report.
    pub notes: Vec<String>,
    /// Whether the data directory is on a small tmpfs that can really be filled.
    pub small_disk: bool,
    /// The sum of all jumps of the process's monotonic clock.
    pub leapt: Duration,
    /// Scales the duration of faults, in percent. Faults are shorter in a cluster.
    pub pace: u64,
}

impl Saboteur<'_> {
    /// Injects the faults one after another.
    pub async fn all(&mut self, kinds: &[Kind]) -> anyhow::Result<()> {
        for kind in kinds {
            self.make(*kind).await?;
        }
        Ok(())
    }

    /// Injects one fault.
    pub async fn make(&mut self, kind: Kind) -> anyhow::Result<()> {
        match kind {
            Kind::Kill => self.kill().await,
            Kind::Pause => self.pause().await,
            Kind::Terminate => self.terminate().await,
            Kind::FullDisk => self.full_disk().await,
            Kind::SlowDisk => self.slow_disk().await,
            Kind::FailingDisk => self.failing_disk().await,
            Kind::ShortWrites => self.short_writes().await,
            Kind::Clock => self.clock().await,
            Kind::CrashPoint => self.crash_points(false).await,
            Kind::LostWrites => self.crash_points(true).await,
            Kind::PowerCut | Kind::Partition | Kind::Snapshot | Kind::Replace | Kind::Transfer => {
                Err(anyhow!("{} is no fault of one member", kind.name()))
            }
        }
    }

    fn note(&mut self, what: String) {
        self.notes.push(what);
    }

    async fn ms(&mut self, from: u64, to: u64) {
        let ms = self.rng.between(from, to);
        self.last(ms).await;
    }

    /// Waits for `ms` milliseconds, on this run's time scale.
    async fn last(&self, ms: u64) {
        sleep(self.span(ms)).await;
    }

    fn span(&self, ms: u64) -> Duration {
        Duration::from_millis(ms * self.pace / 100)
    }

    fn shim(&self) -> anyhow::Result<&Shim> {
        self.server.shim().ok_or_else(|| anyhow!("this fault needs the shim"))
    }

    fn arm(&mut self, fault: &DiskFault) -> anyhow::Result<()> {
        self.server.is_troubled = true;
        Ok(self.shim()?.arm(fault)?)
    }

    fn disarm(&self) -> anyhow::Result<()> {
        Ok(self.shim()?.disarm()?)
    }

    fn fault(&mut self, action: Action) -> DiskFault {
        DiskFault {
            files: files::ANY,
            calls: calls::ANY,
            action,
            after: 0,
            times: u64::MAX,
            loss: Loss::None,
            seed: self.rng.number(),
        }
    }

    async fn kill(&mut self) -> anyhow::Result<()> {
        let times = self.rng.between(1, 4);
        for _ in 0..times {
            self.ms(20, 400).await;
            self.restart_if_down().await?;
            self.server.kill().await?;
            if self.rng.percent(30) {
                // Sometimes kill the server again during its startup.
                self.server.launch()?;
                self.ms(0, 150).await;
                self.server.kill().await?;
            }
            self.ms(0, 200).await;
            self.server.start().await?;
        }
        self.note(format!("{times} kills"));
        Ok(())
    }

    async fn restart_if_down(&mut self) -> anyhow::Result<()> {
        if self.server.is_running() { Ok(()) } else { self.server.start().await }
    }

    async fn pause(&mut self) -> anyhow::Result<()> {
        self.restart_if_down().await?;
        let long = self.rng.percent(15);
        let ms = if long { self.rng.between(3000, 5000) } else { self.rng.between(1000, 2000) };
        self.server.signal(Signal::STOP)?;
        self.last(ms).await;
        self.server.signal(Signal::CONT)?;
        self.note(format!("stopped for {:?}", self.span(ms)));
        self.ms(100, 400).await;
        Ok(())
    }

    async fn terminate(&mut self) -> anyhow::Result<()> {
        let times = self.rng.between(1, 2);
        for _ in 0..times {
            self.restart_if_down().await?;
            self.ms(50, 300).await;
            self.server.terminate().await?;
            self.ms(0, 100).await;
            self.server.start().await?;
        }
        self.note(format!("{times} orderly restarts"));
        Ok(())
    }

    /// Fills the disk with a ballast file if it is a small tmpfs, and otherwise injects `ENOSPC`.
    async fn full_disk(&mut self) -> anyhow::Result<()> {
        self.restart_if_down().await?;
        if self.small_disk {
            self.server.is_troubled = true;
            let spare = if self.rng.percent(50) { 0 } else { self.rng.between(1, 6000) << 10 };
            let filled = fill(&ballast(self.server), spare).map_err(|e| anyhow!("ballast: {e}"))?;
            self.note(format!("a file of {} MiB left {} KiB", filled >> 20, spare >> 10));
        } else {
            let fault = self.fault(Action::Fail(ENOSPC));
            self.arm(&DiskFault { calls: calls::WRITE | calls::CREATE, ..fault })?;
            self.note("ENOSPC from the shim".into());
        }
        self.outlive(2500, ExpectedExit::Failed).await?;
        if !self.server.is_running() && self.rng.percent(50) {
            self.start_with_trouble(ExpectedExit::Failed).await?;
        }
        Ok(())
    }

    /// Lets the server run with its fault for a while, and returns whether it exited. An exit must
    /// match `expected`.
    async fn outlive(&mut self, ms: u64, expected: ExpectedExit) -> anyhow::Result<bool> {
        let ended = self.server.await_end(self.span(ms), expected).await?;
        self.note(if ended { "it ended".into() } else { "it went on".into() });
        Ok(ended)
    }

    /// Starts the server while the fault is active. It must either serve, or exit as `expected`.
    async fn start_with_trouble(&mut self, expected: ExpectedExit) -> anyhow::Result<()> {
        self.server.launch()?;
        match self.server.wait_serving().await {
            Ok(()) => {
                self.note("served all the same".into());
                self.outlive(500, expected).await.map(drop)
            }
            Err(NotServing::Ended) => {
                self.note("did not start meanwhile".into());
                self.server.await_end(Duration::from_secs(1), expected).await.map(drop)
            }
            Err(NotServing::TooLong) => Err(anyhow!("it neither served nor ended with a bad disk")),
        }
    }

    async fn slow_disk(&mut self) -> anyhow::Result<()> {
        self.restart_if_down().await?;
        let high = self.rng.pick(&[10_000, 50_000, 200_000, 500_000]);
        let which = self.rng.pick(&[files::ANY, files::WAL, files::DB | files::SNAP]);
        let fault = self.fault(Action::Delay(high / 10, high));
        let calls = self.rng.pick(&[calls::FLUSH, calls::FLUSH | calls::WRITE]);
        self.arm(&DiskFault { files: which, calls, ..fault })?;
        self.last(2000).await;
        self.disarm()?;
        self.note(format!("delays up to {} ms on files {which}, calls {calls}", high / 1000));
        Ok(())
    }

    async fn failing_disk(&mut self) -> anyhow::Result<()> {
        self.restart_if_down().await?;
        let which = self.rng.pick(&[
            files::WAL,
            files::WAL,
            files::DB,
            files::SNAP | files::DIRECTORY,
            files::ANY,
        ]);
        let of = self.rng.pick(&[
            calls::WRITE,
            calls::FLUSH,
            calls::FLUSH,
            calls::WRITE | calls::FLUSH,
            calls::ANY,
        ]);
        let lasting = self.rng.percent(50);
        // Writes whose sync failed may be lost when the process ends.
        let loss = self.rng.pick(&[Loss::None, Loss::All, Loss::Sectors, Loss::Suffix]);
        let fault = self.fault(Action::Fail(EIO));
        let after = self.rng.between(0, 60);
        let times = if lasting { u64::MAX } else { 1 };
        self.arm(&DiskFault { files: which, calls: of, after, times, loss, ..fault })?;
        let kind = if lasting { "from the" } else { "at the" };
        self.note(format!(
            "EIO {kind} {after}. call, files {which}, calls {of}, then {loss:?} lost"
        ));
        let expected =
            if loss == Loss::None { ExpectedExit::Failed } else { ExpectedExit::FailedOrKilled };
        let ended = self.outlive(2000, expected).await?;
        if ended && lasting {
            self.start_with_trouble(expected).await?;
        }
        self.disarm()?;
        self.meet_the_last(expected).await
    }

    /// Waits until the server serves or exits. A call that failed just before the fault was cleared
    /// may still make it exit.
    async fn meet_the_last(&mut self, expected: ExpectedExit) -> anyhow::Result<()> {
        let server = &mut *self.server;
        if server.is_running() && matches!(server.wait_serving().await, Err(NotServing::Ended)) {
            server.await_end(Duration::from_secs(1), expected).await?;
            self.note("it ended after all".into());
        }
        Ok(())
    }

    async fn short_writes(&mut self) -> anyhow::Result<()> {
        self.restart_if_down().await?;
        let fault = self.fault(Action::Short);
        let times = self.rng.between(1, 400);
        self.arm(&DiskFault { calls: calls::WRITE, times, ..fault })?;
        self.last(1500).await;
        self.disarm()?;
        self.note(format!("up to {times} short writes"));
        Ok(())
    }

    async fn clock(&mut self) -> anyhow::Result<()> {
        self.restart_if_down().await?;
        let mut wall = 0;
        let mut steady = 0;
        // Half of the runs move only the wall clock, which must have no effect.
        let kinds = if self.rng.percent(50) { 1 } else { 3 };
        for _ in 0..self.rng.between(2, 5) {
            match self.rng.between(0, kinds) {
                0 => wall += self.rng.around(1, 86_400 * 365),
                1 => wall -= self.rng.around(1, 86_400),
                2 => steady += self.rng.around(1, 30),
                _ => {
                    let both = self.rng.around(1, 3600);
                    wall += both;
                    steady += both;
                }
            }
            self.leapt = Duration::from_secs(steady.unsigned_abs());
            let wall_ns = wall * 1_000_000_000;
            let steady_ns = steady * 1_000_000_000;
            self.shim()?.clocks(wall_ns, steady_ns)?;
            self.note(format!("clocks at {wall:+} s and {steady:+} s"));
            self.ms(200, 600).await;
        }
        Ok(())
    }

    /// Crashes the process at random disk calls. With `lose`, unsynced writes are lost as in a
    /// power cut.
    async fn crash_points(&mut self, lose: bool) -> anyhow::Result<()> {
        for _ in 0..self.rng.between(1, 3) {
            self.restart_if_down().await?;
            let fault = self.crash(lose);
            self.arm(&fault)?;
            let patience = self.span(1500);
            let mut ended = self.server.await_end(patience, ExpectedExit::Killed).await?;
            let by = if ended { "" } else { ", which did not come: at the next call of any kind" };
            if !ended {
                self.arm(&DiskFault { files: files::ANY, calls: calls::ANY, after: 0, ..fault })?;
                ended = self.server.await_end(patience, ExpectedExit::Killed).await?;
            }
            self.note(format!(
                "{:?} call {} (files {}, calls {}){by}; {:?} lost",
                fault.action, fault.after, fault.files, fault.calls, fault.loss,
            ));
            if ended && self.rng.percent(40) {
                self.crash_in_recovery(lose).await?;
            }
            self.disarm()?;
            if ended {
                self.sweep()?;
                self.server.start().await?;
                self.ms(100, 400).await;
            }
        }
        Ok(())
    }

    fn crash(&mut self, lose: bool) -> DiskFault {
        let moment = self.rng.pick(&[CrashPoint::Before, CrashPoint::After, CrashPoint::Within]);
        let (which, of, most) = self.rng.pick(&[
            (files::ANY, calls::ANY, 400),
            (files::WAL, calls::WRITE, 300),
            (files::WAL, calls::FLUSH, 300),
            (files::DB, calls::WRITE, 60),
            (files::DB, calls::FLUSH, 20),
            (files::DB | files::SNAP, calls::ANY, 60),
            (files::SNAP | files::DIRECTORY, calls::ANY, 8),
            (files::ANY, calls::RENAME | calls::CREATE | calls::UNLINK | calls::CUT, 4),
        ]);
        let losses = [Loss::All, Loss::Sectors, Loss::Sectors, Loss::Suffix];
        let loss = if lose { self.rng.pick(&losses) } else { Loss::None };
        let after = self.rng.between(0, most);
        let fault = self.fault(Action::Crash(moment));
        DiskFault { files: which, calls: of, after, times: 1, loss, ..fault }
    }

    /// Crashes the process again, a few disk calls into its startup.
    async fn crash_in_recovery(&mut self, lose: bool) -> anyhow::Result<()> {
        self.sweep()?;
        let after = self.rng.between(0, 12);
        let fault = self.crash(lose);
        self.arm(&DiskFault { files: files::ANY, calls: calls::ANY, after, ..fault })?;
        self.server.launch()?;
        let ended = self.server.await_end(self.span(1500), ExpectedExit::Killed).await?;
        if !ended {
            self.server.kill().await?;
        }
        self.note(format!("and {} call {after} of its start", if ended { "at" } else { "not at" }));
        Ok(())
    }

    /// Removes the files that the shim kept to undo directory changes. The next process does not
    /// need them.
    fn sweep(&self) -> anyhow::Result<()> {
        Ok(self.shim()?.sweep()?)
    }
}

/// Returns the path of the file that fills the server's disk.
pub fn ballast(server: &Server) -> PathBuf {
    server.setup().data_dir.with_file_name("ballast")
}

/// Grows a file until the disk is full, and then frees `spare` bytes. Returns the file's size.
fn fill(path: &std::path::Path, spare: u64) -> std::io::Result<u64> {
    let mut file = OpenOptions::new().create(true).append(true).open(path)?;
    let mut piece = 1 << 20;
    let zeros = vec![0; piece];
    while piece >= 512 {
        match file.write(&zeros[..piece]) {
            Ok(n) if n > 0 => {}
            _ => piece /= 2,
        }
    }
    let len = file.metadata()?.len().saturating_sub(spare);
    file.set_len(len)?;
    Ok(len)
}
