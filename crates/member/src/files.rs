//! The limits that the system sets on files: descriptors and free space.

use std::path::Path;

use etch_disk::fs::real::free_space;
use rustix::fs::{StatVfs, statvfs};
use tokio::sync::Semaphore;

/// Bytes that a copy of the database leaves free. The log and the database grow by tens of MiB at a time, and the member
/// fails if they cannot.
const RESERVED_BYTES: u64 = 128 << 20;
/// ext4 reports up to this many bytes as free, but keeps them for its own metadata.
const METADATA_BYTES: u64 = 16 << 20;

/// The number of files that the process may have open.
pub fn descriptor_limit() -> usize {
    usize::try_from(etch_os::system::file_limit()).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)
}

/// The number of connections on which a member forwards requests to the leader.
pub fn forwarding_connections(descriptor_limit: usize) -> usize {
    (descriptor_limit / 128).clamp(8, 256)
}

/// Whether a copy of this size fits into the directory.
pub fn has_room(dir: &Path, bytes: u64) -> bool {
    free_space(dir).is_ok_and(|free| free >= bytes.saturating_add(RESERVED_BYTES))
}

/// Whether a download may go on, during which the database file has grown by `growth` bytes. The download gets a
/// fifth of the free space even on a nearly full disk, because that is when operators want a backup.
///
/// Returns true if the free space is unknown.
pub fn has_room_to_grow(dir: &Path, growth: u64) -> bool {
    let free = statvfs(dir).ok().and_then(|space| writable_bytes(&space, is_root()));
    free.is_none_or(|free| free >= growth.saturating_mul(4).min(RESERVED_BYTES))
}

/// The bytes that a process can still write, or `None` if the file system reports no size, as ramfs does.
fn writable_bytes(space: &StatVfs, is_root: bool) -> Option<u64> {
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize);
    let for_root = if is_root { bytes(space.f_bfree).saturating_sub(METADATA_BYTES) } else { 0 };
    (bytes(space.f_blocks) > 0).then(|| bytes(space.f_bavail).max(for_root))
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

    #[test]
    fn a_copy_does_not_fill_the_disk() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let free = free_space(dir).expect("a directory");
        assert!(has_room(dir, 0), "{free}");
        // Other programs may remove files meanwhile.
        assert!(!has_room(dir, free.saturating_mul(2)), "{free}");
    }

    #[test]
    fn only_root_can_write_to_the_reserved_blocks() {
        let writable = |f_blocks, f_bfree, f_bavail| {
            let real = statvfs("/").expect("a directory");
            let space = StatVfs { f_frsize: 1 << 20, f_blocks, f_bfree, f_bavail, ..real };
            [false, true].map(|is_root| writable_bytes(&space, is_root).map(|bytes| bytes >> 20))
        };
        assert_eq!(writable(16_000, 816, 0), [Some(0), Some(800)]);
        assert_eq!(writable(16_000, 16, 0), [Some(0), Some(0)]);
        assert_eq!(writable(100, 30, 30), [Some(30), Some(30)]);
        assert_eq!(writable(0, 0, 0), [None, None]);
    }

    #[test]
    fn unknown_free_space_ends_no_download() {
        let temp = tempfile::tempdir().expect("a directory");
        assert!(has_room_to_grow(&temp.path().join("missing"), 1 << 30));
    }
}
