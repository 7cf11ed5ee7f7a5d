//! Prepares the end of the last segment for appending: removes a torn tail, and makes the valid
//! records durable.

use std::path::{Path, PathBuf};

use super::window::{self, WINDOW};
use super::{OpenSegment, PAGE, Torn, WalError, in_file, segment};
use crate::fs::{Disk, Open, rewrite};

/// The position and state at the end of the valid records in the last WAL segment.
pub(super) struct End {
    pub offset: u64,
    pub crc: u32,
    pub torn: Option<Torn>,
    /// Length of the last segment's file.
    pub len: u64,
    /// The offset just past the last nonzero byte of the last segment.
    pub written: usize,
}

/// Makes the last segment durable from the offset `durable` on, and syncs the directory. An earlier
/// process may have left their last changes only in the page cache, because the process was killed
/// or its sync failed.
pub(super) fn sync_end(
    disk: &dyn Disk,
    dir: &Path,
    tail: &OpenSegment,
    durable: u64,
    end: &End,
) -> Result<(), WalError> {
    // The failed sync may have been that of an earlier cut, whose zeros end where its copy ends.
    let copy = disk.open(&copy_path(tail), Open::Read);
    let zeros_end = copy.and_then(|copy| copy.len()).unwrap_or(0).min(end.len);
    let from = durable - durable % PAGE as u64;
    rewrite(tail.file.as_ref(), from..end.offset.max(zeros_end))
        .and_then(|()| tail.file.sync())
        .map_err(in_file(tail.name.path.clone()))?;
    disk.sync_dir(dir).map_err(in_file(dir.into()))
}

/// Removes a torn tail by overwriting it with zeros, which are synced before any new record is
/// written. Like etcd, first saves a `.broken` copy of the segment, if there is room. A crash in
/// between leaves a tail that is torn at the same offset.
pub(super) fn cut(
    disk: &dyn Disk,
    dir: &Path,
    tail: &OpenSegment,
    end: &End,
) -> Result<(), WalError> {
    if end.torn.is_none() {
        return Ok(());
    }
    let copy = copy_path(tail);
    let keep = || {
        if disk.exists(&copy)? {
            disk.remove(&copy)?;
        }
        let file = disk.open(&copy, Open::Create)?;
        let mut buffer = vec![0; end.written.min(WINDOW)];
        for at in (0..end.written).step_by(WINDOW) {
            let part = &mut buffer[..WINDOW.min(end.written - at)];
            window::read(tail.file.as_ref(), part, at)?;
            file.write_at(part, at as u64)?;
        }
        file.sync()?;
        disk.sync_dir(dir)
    };
    match keep() {
        // The copy is only for diagnosis, so a full disk must not prevent startup.
        Err(e) if crate::fs::is_full(&e) => {
            let _ = disk.remove(&copy);
        }
        kept => kept.map_err(in_file(copy))?,
    }
    // The file may end inside a frame, so round up to the frame alignment of 8 bytes.
    let to = (end.written as u64).next_multiple_of(8);
    segment::zero(tail.file.as_ref(), end.offset, to)
        .and_then(|()| tail.file.sync())
        .map_err(in_file(tail.name.path.clone()))
}

/// Returns the path of the copy that [`cut`] saves.
fn copy_path(tail: &OpenSegment) -> PathBuf {
    let mut path = tail.name.path.clone().into_os_string();
    path.push(".broken");
    path.into()
}
