//! A memory limit for one member, as in a container, made with a control group. Needs root.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{self, Command};

use anyhow::anyhow;

/// A control group that limits the memory of its processes, including their page cache. Drop it after
/// the processes have ended.
pub struct MemoryLimit {
    group: PathBuf,
    bytes: u64,
}

impl MemoryLimit {
    /// Creates the group for the member with this number.
    pub fn new(member: usize, bytes: u64) -> anyhow::Result<Self> {
        let version_1 = Path::new("/sys/fs/cgroup/memory");
        let (root, limit_file, swap_file) = if version_1.is_dir() {
            (version_1, "memory.limit_in_bytes", "memory.swappiness")
        } else {
            (Path::new("/sys/fs/cgroup"), "memory.max", "memory.swap.max")
        };
        let failed =
            |e| anyhow!("a memory limit needs root, and a group in {}: {e}", root.display());
        let group = root.join(format!("etch-bench-{}-m{member}", process::id()));
        fs::create_dir(&group).map_err(failed)?;
        let limit = Self { group, bytes };
        fs::write(limit.group.join(limit_file), bytes.to_string()).map_err(failed)?;
        // A kernel without swap accounting lacks this file.
        let _ = fs::write(limit.group.join(swap_file), "0");
        Ok(limit)
    }

    /// Returns a command that runs `program` in the group from its start.
    pub fn command(&self, program: &Path, is_etch: bool) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0" && exec "$@""#]);
        command.arg(self.group.join("cgroup.procs")).arg(program);
        if !is_etch {
            // Go's garbage collector does not know the group's limit, and would exceed it.
            command.env("GOMEMLIMIT", (self.bytes / 4 * 3).to_string());
        }
        command
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.group);
    }
}
