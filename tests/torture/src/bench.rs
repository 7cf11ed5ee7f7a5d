//! What all runs share, and the directories of one, with a small file system for a disk that is to be full. Not
//! here: what happens in a run (`run`).

use std::ffi::CString;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tokio::process::Command;

use crate::plan::{Kind, Plan};

/// A small disk: three segments of the log, the database, and little more.
const SMALL_DISK: &str = "size=224m,mode=0700";

/// What all runs share.
pub struct Bench {
    /// The server's program.
    pub program: PathBuf,
    /// A real etcd, for members that are not ours.
    pub etcd: PathBuf,
    /// The shim's library.
    pub library: PathBuf,
    /// Where runs make their directories.
    pub scratch: PathBuf,
    /// The same, in memory, if there is such a place.
    pub memory: Option<PathBuf>,
    /// Whether a directory stays even where nothing is wrong.
    pub keep: bool,
    /// Flags of the server beside those of the plan.
    pub more_flags: Vec<String>,
}

impl Bench {
    /// Runs one of the tools in the server's program, and returns its output.
    pub async fn tool(&self, args: &[&str]) -> Result<String, String> {
        let ran = Command::new(&self.program).args(args).kill_on_drop(true).output().await;
        let ran = ran.map_err(|e| format!("{}: {e}", self.program.display()))?;
        let [out, errors] = [&ran.stdout, &ran.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if !ran.status.success() {
            return Err(format!("etch {}: {}\n{out}{errors}", args.join(" "), ran.status));
        }
        Ok(out.into())
    }
}

/// The directories of one member.
pub struct Home {
    /// For its logs and the shim's page.
    pub dir: PathBuf,
    /// Above its data.
    pub base: PathBuf,
}

/// A run's directories; unmounts what was mounted when it goes.
pub struct RunDirs {
    /// For all that is to be read by people.
    pub dir: PathBuf,
    /// Above all data, which may be elsewhere.
    base: PathBuf,
    /// The small file system.
    mounted: Option<PathBuf>,
    alone: bool,
}

impl RunDirs {
    /// Makes them anew.
    pub fn make(bench: &Bench, plan: &Plan) -> Result<Self, String> {
        let name = format!("run-{}", plan.seed);
        let dir = bench.scratch.join(&name);
        let base = match &bench.memory {
            Some(memory) if plan.in_memory && !plan.has(Kind::FullDisk) => memory.join(&name),
            _ => dir.join("disk"),
        };
        for dir in [&dir, &base] {
            if dir.exists() {
                fs::remove_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
            }
            fs::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        }
        let mut place = RunDirs { dir, base, mounted: None, alone: plan.members == 1 };
        if plan.has(Kind::FullDisk) {
            let disk = place.home(&format!("m{}", plan.victim))?.base;
            let options = CString::new(SMALL_DISK).map_err(|e| e.to_string())?;
            // Without the right to mount, the shim says that the disk is full.
            let small = mount("tmpfs", &disk, "tmpfs", MountFlags::empty(), options.as_c_str());
            place.mounted = small.is_ok().then_some(disk);
        }
        Ok(place)
    }

    /// The directories of the member with this name. One that is alone has the run's.
    pub fn home(&self, name: &str) -> Result<Home, String> {
        let of = |dir: &Path| if self.alone { dir.to_owned() } else { dir.join(name) };
        let home = Home { dir: of(&self.dir), base: of(&self.base) };
        for dir in [&home.dir, &home.base] {
            fs::create_dir_all(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
        }
        Ok(home)
    }

    /// Whether the disk that is to be full is a small file system.
    pub fn is_small(&self) -> bool {
        self.mounted.is_some()
    }

    /// Removes everything.
    pub fn remove(&mut self) {
        self.unmount();
        // What cannot be removed is in a directory for temporary files.
        let _ = fs::remove_dir_all(&self.base);
        let _ = fs::remove_dir_all(&self.dir);
    }

    fn unmount(&mut self) {
        if let Some(disk) = self.mounted.take() {
            let _ = unmount(&disk, UnmountFlags::DETACH);
        }
    }

    /// Copies data that lies elsewhere to the run's directory.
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

/// Copies the directories of data. Files are sparse or zero for the most part, and small enough.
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
