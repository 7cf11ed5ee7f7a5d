//! Saves the remaining time of leases while the only member of a cluster is stopped. They have a
//! file of their own, so that etcd can still read the rest of the data. The file is valid only for
//! the state for which it was written, and is deleted at the next start.

use std::path::{Path, PathBuf};
use std::{fs, io};

use etch_state::lease::Lessor;

/// Bytes of an entry: the lease's ID and its milliseconds, both little-endian.
const ENTRY_BYTES: usize = 16;

fn file(snap_dir: &Path) -> PathBuf {
    snap_dir.with_file_name("lease-times")
}

/// Writes the file for a member that stops at this applied index.
pub fn save(snap_dir: &Path, index: u64, lessor: &Lessor, now_ms: u64) -> io::Result<()> {
    let left = lessor.times_left(now_ms);
    if left.is_empty() {
        return Ok(());
    }
    let mut bytes = Vec::with_capacity(8 + left.len() * ENTRY_BYTES);
    bytes.extend_from_slice(&index.to_le_bytes());
    for (id, ms) in left {
        bytes.extend_from_slice(&id.to_le_bytes());
        bytes.extend_from_slice(&ms.to_le_bytes());
    }
    // No sync: if the file is lost in a crash, the leases get their full TTL, as after any crash.
    let path = file(snap_dir);
    let unfinished = path.with_extension("tmp");
    fs::write(&unfinished, bytes)?;
    fs::rename(unfinished, path)
}

/// Reads and removes the file. The leases resume with its times if nothing has been applied since.
pub fn resume(snap_dir: &Path, index: u64, lessor: &Lessor) {
    let path = file(snap_dir);
    let Ok(bytes) = fs::read(&path) else { return };
    let _ = fs::remove_file(path);
    let Some((of, entries)) = bytes.split_first_chunk() else { return };
    let (entries, []) = entries.as_chunks::<ENTRY_BYTES>() else { return };
    if u64::from_le_bytes(*of) != index {
        return;
    }
    let word = |at: &[u8]| u64::from_le_bytes(at.try_into().expect("eight bytes"));
    lessor.resume(entries.iter().map(|entry| {
        let (id, ms) = entry.split_at(8);
        (word(id).cast_signed(), word(ms))
    }));
}

#[cfg(test)]
mod tests {
    use etch_disk::backend::Batch;
    use etch_state::lease::LessorConfig;

    use super::*;

    fn leases() -> std::sync::Arc<Lessor> {
        let lessor = Lessor::new(LessorConfig::default());
        for id in [-7, 5] {
            lessor.grant(id, 60, &mut Batch::new()).expect("a lease");
        }
        lessor
    }

    #[test]
    fn leases_resume_after_a_stop_only_if_nothing_was_applied_since() {
        let dir = tempfile::tempdir().expect("a directory");
        let snap_dir = dir.path().join("snap");
        let before = leases();
        before.promote(0, 0);
        assert_eq!(before.renew(5, 20_000), Ok(60));
        for (index, left) in [(9, [9, 29]), (10, [59, 59])] {
            save(&snap_dir, 9, &before, 50_000).expect("there is room");
            let after = leases();
            resume(&snap_dir, index, &after);
            after.promote(0, 0);
            assert_eq!([-7, 5].map(|id| after.time_to_live(id, 0)), left.map(Some));
            assert!(!file(&snap_dir).exists());
        }
    }
}
