//! The settings shared by all runs, and the directories of each run, including a small tmpfs for
//! the full-disk fault.

use std::ffi::CString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tokio::process::Command;

use crate::plan::{Kind, Plan};

/// The tmpfs options for the full-disk fault: room for three WAL segments, the database, and little
/// more.
const SMALL_DISK: &str = "size=224m,mode=0700";

/// The paths and settings shared by all runs.
pub struct Environment {
    /// The path of the etch binary.
    pub program: PathBuf,
    /// The path of the etcd binary, for mixed clusters.
    pub etcd: PathBuf,
    /// The path of the shim, the `LD_PRELOAD` library that injects disk and clock faults.
    pub library: PathBuf,
    /// Where runs make their directories.
    pub scratch: PathBuf,
    /// A scratch directory in `/dev/shm`, if available.
    pub memory: Option<PathBuf>,
    /// Whether to keep the directories of runs that pass.
    pub keep: bool,
    /// Server flags that are passed in addition to the plan's flags.
    pub more_flags: Vec<String>,
    /// How long the load runs before the first fault, instead of the default.
    pub warm_up: Option<Duration>,
}

impl Environment {
    /// Runs one of the tools in the server's program, and returns its output.
    pub async fn tool(&self, args: &[&str]) -> anyhow::Result<String> {
        let ran = Command::new(&self.program).args(args).kill_on_drop(true).output().await;
        let ran = ran.map_err(|e| anyhow!("{}: {e}", self.program.display()))?;
        let [out, errors] = [&ran.stdout, &ran.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if !ran.status.success() {
            bail!("etch {}: {}\n{out}{errors}", args.join(" "), ran.status);
        }
        Ok(out.into())
    }
}

/// The directories of one member.
pub struct MemberDirs {
    /// The directory for the server's logs and the shim's control file.
    pub dir: PathBuf,
    /// The parent of the member's data directory.
    pub base: PathBuf,
}

/// The directories of a run. Dropping this value unmounts the run's tmpfs.
pub struct RunDirs {
    /// The directory for logs and reports.
    pub dir: PathBuf,
    /// The root of all data directories, which may be on another file system.
    base: PathBuf,
    /// The mount point of the tmpfs for the full-disk fault.
    mounted: Option<PathBuf>,
    alone: bool,
}

impl RunDirs {
    /// Creates empty directories for a run.
    pub fn make(bench: &Environment, plan: &Plan) -> anyhow::Result<Self> {
        let name = format!("run-{}", plan.seed);
        let dir = bench.scratch.join(&name);
        let base = match &bench.memory {
            Some(memory) if plan.in_memory && !plan.has(Kind::FullDisk) => memory.join(&name),
            _ => dir.join("disk"),
        };
        for dir in [&dir, &base] {
            if dir.exists() {
                fs::remove_dir_all(dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
            }
            fs::create_dir_all(dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
        }
        let mut place = RunDirs { dir, base, mounted: None, alone: plan.members == 1 };
        if plan.has(Kind::FullDisk) {
            let disk = place.home(&format!("m{}", plan.victim))?.base;
            let options = CString::new(SMALL_DISK)?;
            // If mounting is not permitted, the shim injects `ENOSPC` instead.
            let small = mount("tmpfs", &disk, "tmpfs", MountFlags::empty(), options.as_c_str());
            place.mounted = small.is_ok().then_some(disk);
        }
        Ok(place)
    }

    /// Creates and returns the directories of a member. A single member uses the run's own
    /// directories.
    pub fn home(&self, name: &str) -> anyhow::Result<MemberDirs> {
        let of = |dir: &Path| if self.alone { dir.to_owned() } else { dir.join(name) };
        let home = MemberDirs { dir: of(&self.dir), base: of(&self.base) };
        for dir in [&home.dir, &home.base] {
            fs::create_dir_all(dir).map_err(|e| anyhow!("{}: {e}", dir.display()))?;
        }
        Ok(home)
    }

    /// Whether the full-disk fault uses a small tmpfs rather than injected errors.
    pub fn is_small(&self) -> bool {
        self.mounted.is_some()
    }

    /// Unmounts the tmpfs, and removes the run's directories.
    pub fn remove(&mut self) {
        self.unmount();
        // Errors are ignored, because these are temporary directories.
        let _ = fs::remove_dir_all(&self.base);
        let _ = fs::remove_dir_all(&self.dir);
    }

    fn unmount(&mut self) {
        if let Some(disk) = self.mounted.take() {
            let _ = unmount(&disk, UnmountFlags::DETACH);
        }
    }

    /// Moves the members' data next to the run's report, for inspection.
    pub fn gather(&mut self) {
        if let Err(e) = copy(&self.base, &self.dir) {
            eprintln!("{}: {e}", self.dir.display());
        }
        self.unmount();
        let _ = fs::remove_dir_all(&self.base);
    }
}

impl Drop for RunDirs {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// Copies the directory `from` to `to` recursively, except for the `ballast` file, which only serves to fill
/// the disk.
fn copy(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &target)?;
        } else if entry.file_name() != "ballast" {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
