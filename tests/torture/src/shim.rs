//! Builds and controls the shim (`shim.c`), a library that injects disk and clock faults into the
//! server. Faults are configured through a shared control file, the "page".
//!
//! The shim uses `LD_PRELOAD`, which unlike FUSE needs no privileges and no kernel module. It
//! intercepts libc calls, so it can crash the server before, during or after the n-th call, and can
//! shift clocks. It does not see `fallocate` or memory maps; the server's maps are read-only.

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::anyhow;

const SOURCE: &str = include_str!("shim.c");

/// Bit flags that select the files that a fault affects.
pub mod files {
    /// Segments of the log.
    pub const WAL: u64 = 1;
    /// The B+tree.
    pub const DB: u64 = 2;
    /// Raft snapshots.
    pub const SNAP: u64 = 4;
    /// Flushes of directories.
    pub const DIRECTORY: u64 = 8;
    /// Every file in the data directory.
    pub const ANY: u64 = 31;
}

/// Bit flags that select the calls that a fault affects.
pub mod calls {
    /// `pwrite` and `write`.
    pub const WRITE: u64 = 1;
    /// `fsync` and `fdatasync`.
    pub const FLUSH: u64 = 2;
    /// `ftruncate`.
    pub const CUT: u64 = 4;
    /// `rename`.
    pub const RENAME: u64 = 8;
    /// `unlink`.
    pub const UNLINK: u64 = 16;
    /// `open` of a new file.
    pub const CREATE: u64 = 32;
    /// Every intercepted call.
    pub const ANY: u64 = 63;
}

/// What happens to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The least and the greatest added delay, in microseconds.
    Delay(u64, u64),
    /// The call fails with this `errno`.
    Fail(u64),
    /// A write stores fewer bytes than requested.
    Short,
    /// The process is killed. [`Loss`] decides what happens to unsynced writes.
    Crash(CrashPoint),
}

/// When the process crashes, relative to the affected call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashPoint {
    /// Before the call has done anything.
    Before,
    /// After the call has completed.
    After,
    /// Partway through the call, if it is a write.
    Within,
}

/// What happens to unsynced writes when the shim kills the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// All unsynced writes survive, as after an ordinary kill.
    None = 0,
    /// All unsynced writes are lost.
    All = 1,
    /// Each unsynced sector is lost or kept at random, independently of the other sectors.
    Sectors = 2,
    /// In each file, only a prefix of the unsynced writes survives.
    Suffix = 3,
}

/// One fault of the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskFault {
    /// Which files, as bits of [`files`].
    pub files: u64,
    /// Which calls, as bits of [`calls`].
    pub calls: u64,
    /// What happens to an affected call.
    pub action: Action,
    /// The number of matching calls that succeed before the fault starts.
    pub after: u64,
    /// The number of calls that the fault affects.
    pub times: u64,
    /// Which unsynced writes are lost if the fault ends the process.
    pub loss: Loss,
    /// The seed for choosing the lost writes.
    pub seed: u64,
}

/// Offsets in the control file, in 64-bit words. They must match `shim.c`.
mod word {
    pub const GENERATION: u64 = 0;
    pub const FILES: u64 = 1;
    pub const REALTIME: u64 = 10;
    pub const MONOTONIC: u64 = 11;
    pub const SEEN: u64 = 32;
    pub const COUNTERS: usize = 6;
    pub const ALL: u64 = 64;
}

/// The shim's fault injection counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    /// Calls that matched a fault's filter.
    pub seen: u64,
    /// Calls into which a fault was injected.
    pub hits: u64,
    /// Unsynced sectors that a crash rolled back.
    pub undone: u64,
    /// Sectors that were not flushed and survived.
    pub kept: u64,
    /// Unsynced directory changes that a crash rolled back.
    pub names: u64,
    /// Writes that the shim tracked until they were synced.
    pub tracked: u64,
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counters { seen, hits, undone, kept, names, tracked } = self;
        write!(
            f,
            "{hits} of {seen} calls hit, {tracked} writes remembered, {undone} sectors and {names} names taken back, {kept} sectors kept"
        )
    }
}

impl std::iter::Sum for Counters {
    fn sum<I: Iterator<Item = Counters>>(all: I) -> Counters {
        all.fold(Counters::default(), |a, b| Counters {
            seen: a.seen + b.seen,
            hits: a.hits + b.hits,
            undone: a.undone + b.undone,
            kept: a.kept + b.kept,
            names: a.names + b.names,
            tracked: a.tracked + b.tracked,
        })
    }
}

/// The fault injection library and the control file of one server.
pub struct Shim {
    library: PathBuf,
    page: File,
    page_path: PathBuf,
    trash: Option<PathBuf>,
    generation: AtomicU64,
}

/// Builds the shim once for all runs.
pub fn build(dir: &Path) -> anyhow::Result<PathBuf> {
    let source = dir.join("shim.c");
    let library = dir.join("shim.so");
    fs::write(&source, SOURCE).map_err(|e| anyhow!("{}: {e}", source.display()))?;
    let built = Command::new("cc")
        .args(["-O2", "-Wall", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .args(["-ldl", "-lpthread"])
        .output()
        .map_err(|e| anyhow!("a C compiler is needed for the shim, and cc did not start: {e}"))?;
    if built.status.success() {
        return Ok(library);
    }
    Err(anyhow!("cc failed:\n{}", String::from_utf8_lossy(&built.stderr)))
}

impl Shim {
    /// Creates the control file in `dir`. With `tracking`, the shim tracks unsynced changes so that
    /// a crash can undo them, and keeps the files for that in `base/trash`.
    pub fn new(library: &Path, dir: &Path, base: &Path, tracking: bool) -> io::Result<Self> {
        let page_path = dir.join("page");
        let page = OpenOptions::new()
            .create(true)
            .write(true)
            .read(true)
            .truncate(true)
            .open(&page_path)?;
        page.set_len(word::ALL * 8)?;
        let trash = tracking.then(|| base.join("trash"));
        if let Some(trash) = &trash {
            fs::create_dir_all(trash)?;
        }
        Ok(Self { library: library.into(), page, page_path, trash, generation: AtomicU64::new(0) })
    }

    /// Has the command's process load the shim.
    pub fn prepare(&self, command: &mut tokio::process::Command, data_dir: &Path) {
        command.env("LD_PRELOAD", &self.library);
        command.env("TORTURE_PAGE", &self.page_path);
        command.env("TORTURE_ROOT", data_dir);
        if let Some(trash) = &self.trash {
            command.env("TORTURE_TRASH", trash);
        }
    }

    /// Whether a running process has loaded the shim. A process that has just exited has no mappings.
    pub fn is_loaded(&self, pid: u32) -> bool {
        let mappings = fs::read(format!("/proc/{pid}/maps")).unwrap_or_default();
        let library = self.library.file_name().unwrap_or_default().as_encoded_bytes();
        mappings.is_empty() || mappings.windows(library.len()).any(|at| at == library)
    }

    /// Activates a disk fault, replacing the previous fault.
    pub fn arm(&self, fault: &DiskFault) -> io::Result<()> {
        let (action, min, max) = match fault.action {
            Action::Delay(min, max) => (1, min, max),
            Action::Fail(errno) => (2, errno, 0),
            Action::Short => (3, 0, 0),
            Action::Crash(moment) => (4, moment as u64, 0),
        };
        self.put(word::GENERATION, &[0])?;
        self.put(
            word::FILES,
            &[
                fault.files,
                fault.calls,
                action,
                fault.after,
                fault.times,
                min,
                max,
                fault.loss as u64,
                fault.seed,
            ],
        )?;
        let generation = self.generation.fetch_add(1, Ordering::Relaxed) + 1;
        self.put(word::GENERATION, &[generation])
    }

    /// Deactivates the disk fault.
    pub fn disarm(&self) -> io::Result<()> {
        self.put(word::GENERATION, &[0])
    }

    /// Removes the files kept to undo directory changes. Call this after the process has exited.
    pub fn sweep(&self) -> io::Result<()> {
        let Some(trash) = &self.trash else { return Ok(()) };
        for entry in fs::read_dir(trash)? {
            fs::remove_file(entry?.path())?;
        }
        Ok(())
    }

    /// Sets the offsets of the process's wall clock and monotonic clock, in nanoseconds.
    pub fn clocks(&self, realtime: i64, monotonic: i64) -> io::Result<()> {
        self.put(word::REALTIME, &[realtime as u64])?;
        self.put(word::MONOTONIC, &[monotonic as u64])
    }

    /// Returns the counters, summed over all starts of the server.
    pub fn counters(&self) -> io::Result<Counters> {
        let mut bytes = [0; word::COUNTERS * 8];
        self.page.read_exact_at(&mut bytes, word::SEEN * 8)?;
        let mut words = [0; word::COUNTERS];
        for (word, bytes) in words.iter_mut().zip(bytes.as_chunks::<8>().0) {
            *word = u64::from_ne_bytes(*bytes);
        }
        let [seen, hits, undone, kept, names, tracked] = words;
        Ok(Counters { seen, hits, undone, kept, names, tracked })
    }

    fn put(&self, at: u64, words: &[u64]) -> io::Result<()> {
        let bytes: Vec<u8> = words.iter().flat_map(|w| w.to_ne_bytes()).collect();
        self.page.write_all_at(&bytes, at * 8)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Output, Stdio};

    use super::*;

    /// A temporary directory with a shim, for one test.
    struct Fixture {
        dir: tempfile::TempDir,
        shim: Shim,
    }

    impl Fixture {
        fn new() -> Self {
            let temp = tempfile::tempdir().expect("a directory");
            let dir = temp.path();
            fs::create_dir_all(dir.join("data")).expect("is made");
            let library = build(dir).expect("is built");
            let shim = Shim::new(&library, dir, dir, true).expect("has a page");
            fs::write(dir.join("data/file"), [b'x'; 1000]).expect("is written");
            Self { dir: temp, shim }
        }

        /// Runs a command with the shim loaded, and with the test file as its last argument.
        fn run(&self, line: &str) -> Output {
            let mut words = line.split(' ');
            let mut command = tokio::process::Command::new(words.next().unwrap_or_default());
            command.args(words).current_dir(self.dir.path().join("data"));
            command.arg(self.dir.path().join("data/file"));
            self.shim.prepare(&mut command, &self.dir.path().join("data"));
            command.as_std_mut().output().expect("runs")
        }

        fn arm(&self, calls: u64, action: Action, loss: Loss) {
            let fault =
                DiskFault { files: files::ANY, calls, action, after: 0, times: 1, loss, seed: 1 };
            self.shim.arm(&fault).expect("is armed");
        }

        fn file(&self) -> Vec<u8> {
            fs::read(self.dir.path().join("data/file")).expect("is there")
        }
    }

    #[test]
    fn a_call_fails_once_and_only_the_one_that_is_meant() {
        let bench = Fixture::new();
        bench.arm(calls::CUT, Action::Fail(5), Loss::None);
        assert!(bench.run("sync -d").status.success(), "flushes are not meant");
        let failed = bench.run("truncate -s 10");
        assert_eq!((failed.status.code(), bench.file().len()), (Some(1), 1000));
        assert!(String::from_utf8_lossy(&failed.stderr).contains("Input/output error"));
        bench.shim.disarm().expect("is disarmed");
        assert!(bench.run("truncate -s 10").status.success());
        assert_eq!((bench.file().len(), bench.shim.counters().expect("counts").hits), (10, 1));
    }

    #[test]
    fn a_program_without_the_shim_is_noticed() {
        let bench = Fixture::new();
        assert!(!bench.shim.is_loaded(std::process::id()), "nobody gave it to the tests");
        let mut command = tokio::process::Command::new("cat");
        bench.shim.prepare(&mut command, bench.dir.path());
        let command = command.as_std_mut().stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("runs");
        let mut input = child.stdin.take().expect("is a pipe");
        input.write_all(b"x").expect("is read");
        let mut answer = [0];
        child.stdout.take().expect("is a pipe").read_exact(&mut answer).expect("is written");
        assert!(bench.shim.is_loaded(child.id()));
        drop(input);
        child.wait().expect("ends");
    }

    #[test]
    fn a_power_cut_takes_back_what_was_not_flushed() {
        let bench = Fixture::new();
        for (moment, loss, left) in [
            (CrashPoint::Before, Loss::All, 1000),
            (CrashPoint::After, Loss::All, 1000),
            (CrashPoint::After, Loss::None, 10),
        ] {
            bench.arm(calls::CUT, Action::Crash(moment), loss);
            assert_eq!(bench.run("truncate -s 10").status.signal(), Some(9), "{moment:?} {loss:?}");
            assert_eq!(bench.file(), vec![b'x'; left], "{moment:?} {loss:?}");
        }
        assert!(bench.shim.counters().expect("counts").undone > 0);
    }

    #[test]
    fn clocks_leap() {
        let bench = Fixture::new();
        bench.shim.clocks(-1_000_000_000 * 86_400 * 365, 0).expect("is set");
        let year = |output: Output| {
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            text.trim().parse::<i64>().expect("is a year")
        };
        let mut command = tokio::process::Command::new("date");
        command.arg("+%Y");
        bench.shim.prepare(&mut command, bench.dir.path());
        let there = year(command.as_std_mut().output().expect("runs"));
        let here = year(Command::new("date").arg("+%Y").output().expect("runs"));
        assert!(there < here, "{there} and {here}");
    }
}
