//! Simulates a slow disk with a launcher (`slow_disk.c`) that delays a program's syncs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{anyhow, bail};

const SOURCE: &str = include_str!("slow_disk.c");

/// A slow disk.
pub struct SlowDisk {
    launcher: PathBuf,
    delay: Duration,
}

impl SlowDisk {
    /// Builds the launcher in `dir`. It adds `delay` to each sync.
    pub fn new(dir: &Path, delay: Duration) -> anyhow::Result<SlowDisk> {
        let source = dir.join("slow_disk.c");
        let launcher = dir.join("slow-disk");
        fs::write(&source, SOURCE).map_err(|e| anyhow!("{}: {e}", source.display()))?;
        let built =
            Command::new("cc").args(["-O2", "-o"]).args([&launcher, &source]).output().map_err(
                |e| anyhow!("a slow disk needs a C compiler, and cc did not start: {e}"),
            )?;
        if !built.status.success() {
            bail!("cc failed:\n{}", String::from_utf8_lossy(&built.stderr));
        }
        Ok(SlowDisk { launcher, delay })
    }

    /// Returns a command that runs `program` with delayed syncs.
    pub fn run(&self, program: &Path) -> Command {
        let mut command = Command::new(&self.launcher);
        command.arg(self.delay.as_micros().to_string()).arg(program);
        command
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn each_flush_waits_and_the_program_ends_as_it_would() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let delay = Duration::from_millis(50);
        let slow = SlowDisk::new(dir, delay).expect("there is a C compiler");
        let began = Instant::now();
        let script = "dd if=/dev/zero of=file bs=1 count=1 conv=fsync && exit 7";
        let ended = slow.run(Path::new("/bin/sh")).args(["-c", script]).current_dir(dir).output();
        let ended = ended.expect("it starts");
        assert_eq!(ended.status.code(), Some(7), "{}", String::from_utf8_lossy(&ended.stderr));
        assert!(began.elapsed() >= delay, "the flush was not delayed");
    }
}
