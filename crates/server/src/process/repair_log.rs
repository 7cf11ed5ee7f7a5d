//! The file `repairs` in the data directory, which records when the process has replaced damaged
//! data. The file keeps the health warning about a repair visible across restarts.
//!
//! Each line has one time in seconds since 1970. No decision depends on the file, so an unreadable
//! file or line is ignored.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The number of repairs that are kept. The backoff allows fewer than this in a day.
const REPAIRS_MAX: usize = 50;

fn path(data_dir: &str) -> PathBuf {
    Path::new(data_dir).join("repairs")
}

/// Returns the times of the recorded repairs, oldest first.
pub fn read(data_dir: &str) -> Vec<u64> {
    let text = fs::read_to_string(path(data_dir)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).take(REPAIRS_MAX).collect()
}

/// Adds a repair at `time` to `repairs`, and drops the oldest repairs beyond the limit.
pub fn add(repairs: &mut Vec<u64>, time: u64) {
    repairs.push(time);
    repairs.drain(..repairs.len().saturating_sub(REPAIRS_MAX));
}

/// Replaces the recorded repairs.
pub fn write(data_dir: &str, repairs: &[u64]) -> io::Result<()> {
    let mut file = File::create(path(data_dir))?;
    repairs.iter().try_for_each(|time| writeln!(file, "{time}"))?;
    file.sync_all()
}
