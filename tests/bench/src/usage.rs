//! What a process uses of the machine: processor time, memory and flushes.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::anyhow;

/// The unit of CPU times in `/proc/PID/stat` (`USER_HZ` is 100).
const TICK: Duration = Duration::from_millis(10);
/// The interval between memory samples.
const LOOK: Duration = Duration::from_millis(20);

/// The resources that a process has used so far.
#[derive(Clone, Copy, Default)]
pub struct Usage {
    /// User and system CPU time.
    pub cpu: Duration,
    /// Flushes of the log.
    pub log_flushes: u64,
    /// Commits of the file `db`.
    pub commits: u64,
}

impl Usage {
    /// Reads a server's counters from `/proc` and from its metrics at `addr`.
    pub fn read(pid: u32, addr: SocketAddr) -> anyhow::Result<Usage> {
        let names = [
            "etcd_disk_wal_fsync_duration_seconds_count",
            "etcd_disk_backend_commit_duration_seconds_count",
        ];
        let [log_flushes, commits] = metrics(addr, names)?.map(|count| count as u64);
        Ok(Usage { cpu: cpu(pid)?, log_flushes, commits })
    }

    /// Returns the combined usage of two processes.
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            cpu: self.cpu + other.cpu,
            log_flushes: self.log_flushes + other.log_flushes,
            commits: self.commits + other.commits,
        }
    }

    /// Returns the usage since `earlier`.
    pub fn since(self, earlier: Usage) -> Usage {
        Usage {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            log_flushes: self.log_flushes.saturating_sub(earlier.log_flushes),
            commits: self.commits.saturating_sub(earlier.commits),
        }
    }
}

/// The processor time of a process.
pub fn cpu(pid: u32) -> anyhow::Result<Duration> {
    let path = format!("/proc/{pid}/stat");
    let text = fs::read_to_string(&path).map_err(|e| anyhow!("{path}: {e}"))?;
    // The name in parentheses may hold anything; user and system time are the 14th and 15th of all fields.
    let after = text.rsplit(')').next().unwrap_or_default();
    let ticks: u64 =
        after.split_whitespace().skip(11).take(2).filter_map(|n| n.parse::<u64>().ok()).sum();
    Ok(TICK * u32::try_from(ticks).unwrap_or(u32::MAX))
}

/// Returns the CPU time of this process.
pub fn own_cpu() -> anyhow::Result<Duration> {
    cpu(std::process::id())
}

/// Returns the bytes that a process has read from disks since its start.
pub fn read_bytes(pid: u32) -> anyhow::Result<u64> {
    proc_line(pid, "io", "read_bytes:")
}

fn proc_line(pid: u32, file: &str, name: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/{file}");
    let text = fs::read_to_string(&path).map_err(|e| anyhow!("{path}: {e}"))?;
    let line = text.lines().find_map(|l| l.strip_prefix(name)).unwrap_or_default();
    Ok(line.split_whitespace().next().and_then(|n| n.parse().ok()).unwrap_or_default())
}

/// The values of these metrics, which have no labels.
pub fn metrics<const N: usize>(addr: SocketAddr, names: [&str; N]) -> anyhow::Result<[f64; N]> {
    let failed = |e: std::io::Error| anyhow!("{addr}/metrics: {e}");
    let mut socket = TcpStream::connect(addr).map_err(failed)?;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).map_err(failed)?;
    let mut page = String::new();
    socket.read_to_string(&mut page).map_err(failed)?;
    let mut values = [0.0; N];
    for (value, name) in values.iter_mut().zip(names) {
        let line = page.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' '));
        let number = line.and_then(|n| n.trim().parse().ok());
        *value = number.ok_or_else(|| anyhow!("{addr}/metrics has no {name}"))?;
    }
    Ok(values)
}

/// Resident memory in bytes.
#[derive(Clone, Copy, Default)]
pub struct Resident {
    /// Anonymous memory.
    pub anonymous: u64,
    /// File-backed memory, which the kernel can reclaim.
    pub file: u64,
}

/// Samples a process's resident memory periodically, and keeps the peaks.
pub struct Memory {
    peaks: Arc<[AtomicU64; 2]>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Memory {
    /// Starts sampling the memory of process `pid`.
    pub fn watch(pid: u32) -> Memory {
        let peaks: Arc<[AtomicU64; 2]> = Arc::default();
        let stop: Arc<AtomicBool> = Arc::default();
        let seen = Arc::clone(&peaks);
        let ended = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            while !ended.load(Ordering::Relaxed) {
                for (peak, name) in seen.iter().zip(["RssAnon:", "RssFile:"]) {
                    let kib = proc_line(pid, "status", name).unwrap_or_default();
                    peak.fetch_max(kib << 10, Ordering::Relaxed);
                }
                thread::sleep(LOOK);
            }
        });
        Memory { peaks, stop, thread: Some(thread) }
    }

    /// Returns the peak memory since the last call.
    pub fn take_peak(&self) -> Resident {
        // Wait for one more sample, so that the peak includes the current memory.
        thread::sleep(LOOK * 2);
        let [anonymous, file] = std::array::from_fn(|at| self.peaks[at].swap(0, Ordering::Relaxed));
        Resident { anonymous, file }
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
