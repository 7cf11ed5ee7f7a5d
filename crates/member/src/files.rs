//! The limits that the system sets on files: descriptors and free space.

use std::path::Path;

use etch_disk::fs::space::free_space;
use tokio::sync::Semaphore;

/// Bytes that a copy of the database leaves free. The log and the database grow by tens of MiB at a time, and the member
/// fails if they cannot.
const RESERVED_BYTES: u64 = 128 << 20;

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
    free_space(dir).ok().is_none_or(|free| free >= growth.saturating_mul(4).min(RESERVED_BYTES))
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
    fn unknown_free_space_ends_no_download() {
        let temp = tempfile::tempdir().expect("a directory");
        assert!(has_room_to_grow(&temp.path().join("missing"), 1 << 30));
    }
}
