//! The disk below the servers: the bytes that the device receives, and the pages that Linux caches.

use std::fs;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{major, minor};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// The unit of a block device's counters.
const SECTOR_BYTES: u64 = 512;
/// One call of `process_madvise` covers less than 2 GiB.
const ADVICE_BYTES: usize = 1 << 30;

/// Returns the bytes that all processes have written to the device of `dir`, with the file system's
/// journal. Returns `None` for a file system without a single device, such as tmpfs or btrfs.
pub fn written(dir: &Path) -> Option<u64> {
    let device = fs::metadata(dir).ok()?.dev();
    let stat =
        fs::read_to_string(format!("/sys/dev/block/{}:{}/stat", major(device), minor(device)));
    let sectors: u64 = stat.ok()?.split_whitespace().nth(6)?.parse().ok()?;
    Some(sectors * SECTOR_BYTES)
}

/// Evicts the pages of the database that a process has mapped, which `fadvise` leaves alone. Needs root.
#[allow(unsafe_code)]
pub fn evict_mapped_database(pid: Pid) -> io::Result<()> {
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let maps = fs::read_to_string(format!("/proc/{}/maps", pid.as_raw_nonzero()))?;
    for line in maps.lines().filter(|line| line.ends_with("/snap/db")) {
        let mut addresses = line.split(['-', ' ']).map(|hex| usize::from_str_radix(hex, 16));
        let (Some(Ok(start)), Some(Ok(end))) = (addresses.next(), addresses.next()) else {
            return Err(io::Error::other(format!("cannot parse the mapping {line}")));
        };
        for at in (start..end).step_by(ADVICE_BYTES) {
            let range = libc::iovec { iov_base: at as *mut _, iov_len: ADVICE_BYTES.min(end - at) };
            // SAFETY: The kernel only reads `range`, whose addresses belong to the other process. The
            // advice changes no contents.
            let result = unsafe {
                libc::syscall(
                    libc::SYS_process_madvise,
                    process.as_raw_fd(),
                    &range,
                    1_usize,
                    libc::MADV_PAGEOUT,
                    0,
                )
            };
            if result < 0 {
                return Err(io::Error::last_os_error());
            }
        }
    }
    Ok(())
}
