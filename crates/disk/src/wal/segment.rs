//! Names, lists and creates WAL segment files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{PAGE, WalError};
use crate::fs::{Disk, File, Open};

/// The temporary name of a new segment until its header records are synced. etcd uses this name
/// too.
pub(super) const NEXT: &str = "0.tmp";
/// The names under which etch or etcd may have left an unfinished segment.
pub(super) const UNFINISHED: [&str; 2] = [NEXT, "1.tmp"];

/// Returns the file name of a segment: `<sequence>-<index of the first entry>.wal`, both as 16 hex digits.
pub fn name(seq: u64, index: u64) -> String {
    format!("{seq:016x}-{index:016x}.wal")
}

/// Parses the sequence number and first index from a segment's file name. Returns `None` for other
/// names.
pub fn parse_name(name: &str) -> Option<(u64, u64)> {
    let (seq, index) = name.strip_suffix(".wal")?.split_once('-')?;
    let hex = |s: &str| {
        let digits = s.len() == 16 && s.bytes().all(|b| b.is_ascii_hexdigit());
        digits.then(|| u64::from_str_radix(s, 16).ok()).flatten()
    };
    Some((hex(seq)?, hex(index)?))
}

/// A segment's path, and the numbers parsed from its file name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentName {
    /// Sequence number.
    pub seq: u64,
    /// The raft index that was next when the segment was created.
    pub index: u64,
    /// The path of the segment file.
    pub path: PathBuf,
}

/// The segments in a directory, oldest first.
pub fn segments(disk: &dyn Disk, dir: &Path) -> Result<Vec<SegmentName>, WalError> {
    let names = disk.list(dir).map_err(|error| WalError::Io { path: dir.into(), error })?;
    let parse = |n: String| {
        parse_name(&n).map(|(seq, index)| SegmentName { seq, index, path: dir.join(n) })
    };
    let mut found: Vec<_> = names.into_iter().filter_map(parse).collect();
    found.sort_by_key(|s| s.seq);
    Ok(found)
}

/// Creates and locks a file, and preallocates `size` bytes. An existing file at `path` is replaced.
pub(super) fn create(disk: &dyn Disk, path: &Path, size: u64) -> Result<Arc<dyn File>, WalError> {
    let make = || -> io::Result<Option<Arc<dyn File>>> {
        if disk.exists(path)? {
            disk.remove(path)?;
        }
        let file = disk.open(path, Open::Create)?;
        if !file.try_lock_segment()? {
            return Ok(None);
        }
        file.allocate(0, size)?;
        Ok(Some(file))
    };
    match make() {
        Ok(Some(file)) => Ok(file),
        Ok(None) => Err(WalError::Locked(path.into())),
        Err(error) => {
            // Remove the partly allocated segment file, because the disk may be nearly full.
            let _ = disk.remove(path);
            Err(WalError::Io { path: path.into(), error })
        }
    }
}

/// Overwrites `from..to` with zeros, one page at a time, without syncing.
pub(super) fn zero(file: &dyn File, from: u64, to: u64) -> io::Result<()> {
    let mut at = from;
    while at < to {
        let n = (PAGE - at as usize % PAGE).min((to - at) as usize);
        file.write_at(&[0; PAGE][..n], at)?;
        at += n as u64;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names() {
        assert_eq!(name(1, 0x2f), "0000000000000001-000000000000002f.wal");
        assert_eq!(parse_name(&name(u64::MAX, 7)), Some((u64::MAX, 7)));
        for other in ["0.tmp", "a-b.wal", "0000000000000001-000000000000002f.wal.broken"] {
            assert_eq!(parse_name(other), None);
        }
        assert_eq!(parse_name("1-2.wal"), None);
        assert_eq!(parse_name("+000000000000001-0000000000000001.wal"), None);
    }
}
