//! The free space and the free inodes of a real file system.

use std::io;
use std::path::Path;

use rustix::fs::{StatVfs, statfs, statvfs};

/// ext4 reports up to this many bytes as free, but keeps them for its own metadata.
const METADATA_BYTES: u64 = 16 << 20;

/// The room in a file system. A quota of btrfs does not show here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The bytes that this process can still write.
    pub free: u64,
    /// The size in bytes.
    pub size: u64,
    /// The number of files that can still be created. `None` if the file system has no such limit.
    pub free_inodes: Option<u64>,
}

impl Space {
    /// Measures the file system of `path`. Returns `None` if it reports no size, as ramfs does.
    pub fn of(path: &Path) -> io::Result<Option<Self>> {
        // 0xEF53 is the type of ext4. Other file systems, such as btrfs, report free blocks that root cannot use either.
        let has_reserve = statfs(path)?.f_type == 0xEF53 && is_root();
        Ok(Self::from_stats(&statvfs(path)?, has_reserve))
    }

    fn from_stats(stats: &StatVfs, has_reserve: bool) -> Option<Self> {
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        let with_reserve =
            if has_reserve { bytes(stats.f_bfree).saturating_sub(METADATA_BYTES) } else { 0 };
        (stats.f_blocks > 0).then(|| Self {
            free: bytes(stats.f_bavail).max(with_reserve),
            size: bytes(stats.f_blocks),
            free_inodes: (stats.f_files > 0).then_some(stats.f_favail),
        })
    }
}

/// The bytes that this process can still write to the file system of `path`. A file system that reports no size has
/// no limit.
pub fn free_space(path: &Path) -> io::Result<u64> {
    Ok(Space::of(path)?.map_or(u64::MAX, |space| space.free))
}

/// Whether the process may use the blocks that are reserved for root. The root of a rootless container may not.
fn is_root() -> bool {
    let is_host_root = |map: String| map.split_whitespace().take(2).eq(["0", "0"]);
    rustix::process::geteuid().is_root()
        && std::fs::read_to_string("/proc/self/uid_map").ok().is_none_or(is_host_root)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(f_blocks: u64, f_bfree: u64, f_bavail: u64) -> StatVfs {
        let real = statvfs("/").expect("a directory");
        StatVfs { f_frsize: 1 << 20, f_blocks, f_bfree, f_bavail, ..real }
    }

    #[test]
    fn only_root_can_write_to_the_reserved_blocks() {
        let free = |stats| {
            [false, true].map(|is_root| Some(Space::from_stats(&stats, is_root)?.free >> 20))
        };
        assert_eq!(free(stats(16_000, 816, 0)), [Some(0), Some(800)]);
        assert_eq!(free(stats(16_000, 16, 0)), [Some(0), Some(0)]);
        assert_eq!(free(stats(100, 30, 30)), [Some(30), Some(30)]);
    }

    #[test]
    fn a_file_system_that_reports_no_total_has_no_limit() {
        let inodes = |f_files| {
            let stats = StatVfs { f_files, f_favail: 0, ..stats(100, 30, 30) };
            Space::from_stats(&stats, false).expect("a size").free_inodes
        };
        assert_eq!((inodes(200), inodes(0)), (Some(0), None));
        // Like ramfs, procfs reports no size.
        if cfg!(target_os = "linux") {
            assert_eq!(free_space(Path::new("/proc")).unwrap(), u64::MAX);
        }
    }
}
