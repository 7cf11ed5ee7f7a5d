//! Measures the disk's own latency for a small write and sync, to separate it from the server's
//! latency.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::anyhow;

/// The approximate size of the WAL record of a 256-byte put.
const WRITE: usize = 400;
const FLUSHES: usize = 400;
/// The time limit of a measurement. A slow disk completes fewer syncs.
const AT_MOST: Duration = Duration::from_millis(500);
const BLOCK: usize = 1 << 20;

/// Times of flushes, in microseconds.
pub struct Flushes(Vec<f64>);

impl Flushes {
    /// Measures the disk's sync latency. Makes small sequential writes to a prefilled file in `dir`, and
    /// syncs after each write.
    pub fn measure(dir: &Path) -> anyhow::Result<Flushes> {
        let path = dir.join("flushes");
        let times = measure(&path).map_err(|e| anyhow!("{}: {e}", path.display()));
        let _ = fs::remove_file(&path);
        times.map(Flushes)
    }

    /// Returns the median of the measured sync times.
    pub fn median(mut self) -> Duration {
        self.0.sort_by(f64::total_cmp);
        Duration::from_secs_f64(self.0[self.0.len() / 2] / 1e6)
    }

    /// Merges two sets of measurements.
    pub fn with(self, others: Flushes) -> Flushes {
        Flushes([self.0, others.0].concat())
    }
}

fn measure(path: &Path) -> io::Result<Vec<f64>> {
    let file = File::create(path)?;
    file.write_all_at(&[0; BLOCK], 0)?;
    file.sync_all()?;
    let mut times = Vec::with_capacity(FLUSHES);
    let start = Instant::now();
    for at in 0..FLUSHES {
        if at > 0 && start.elapsed() > AT_MOST {
            break;
        }
        let began = Instant::now();
        file.write_all_at(&[1; WRITE], (at * WRITE) as u64)?;
        file.sync_data()?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok(times)
}
