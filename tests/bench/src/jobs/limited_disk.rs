//! A disk with the limits of an ordinary cloud volume, made with a control group. Needs root.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{self, Child};

use anyhow::anyhow;
use rustix::fs::{major, minor};

const IOPS: u64 = 3000;
const BYTES_PER_SECOND: u64 = 125 << 20;

/// A control group that limits the reads and writes of its processes. Drop it after they have ended.
pub struct LimitedDisk {
    group: PathBuf,
}

impl LimitedDisk {
    /// Creates the group, with limits for the device of `dir`.
    pub fn new(dir: &Path) -> anyhow::Result<Self> {
        Self::create(dir).map_err(|e| {
            anyhow!("--limited-disk needs root, and a block device below {}: {e}", dir.display())
        })
    }

    fn create(dir: &Path) -> io::Result<Self> {
        let device = whole_device(dir)?;
        let version_1 = Path::new("/sys/fs/cgroup/blkio");
        let is_version_1 = version_1.is_dir();
        let root = if is_version_1 { version_1 } else { Path::new("/sys/fs/cgroup") };
        let group = root.join(format!("etch-bench-{}", process::id()));
        fs::create_dir(&group)?;
        let disk = Self { group };
        let set = |name: &str, limit| fs::write(disk.group.join(name), format!("{device} {limit}"));
        if is_version_1 {
            for way in ["read", "write"] {
                set(&format!("blkio.throttle.{way}_iops_device"), IOPS.to_string())?;
                set(&format!("blkio.throttle.{way}_bps_device"), BYTES_PER_SECOND.to_string())?;
            }
        } else {
            let bytes = BYTES_PER_SECOND;
            set("io.max", format!("riops={IOPS} wiops={IOPS} rbps={bytes} wbps={bytes}"))?;
        }
        Ok(disk)
    }

    /// Moves a process into the group.
    pub fn add(&self, child: &Child) -> anyhow::Result<()> {
        let path = self.group.join("cgroup.procs");
        fs::write(&path, child.id().to_string()).map_err(|e| anyhow!("{}: {e}", path.display()))
    }
}

impl Drop for LimitedDisk {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.group);
    }
}

/// Returns `MAJOR:MINOR` of the disk that holds `dir`. A partition cannot have limits of its own.
fn whole_device(dir: &Path) -> io::Result<String> {
    let device = fs::metadata(dir)?.dev();
    let block = fs::canonicalize(format!("/sys/dev/block/{}:{}", major(device), minor(device)))?;
    let name = if block.join("partition").try_exists()? { "../dev" } else { "dev" };
    Ok(fs::read_to_string(block.join(name))?.trim().to_owned())
}
