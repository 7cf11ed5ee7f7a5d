//! Finds the data directory that was meant by a path that is one level off.

use std::path::{Path, PathBuf};

use etch_disk::fs::Disk;

/// The data directories directly above and below `dir`, sorted. Debian's etcd has its data in `/var/lib/etcd/default`,
/// others in `/var/lib/etcd`; and `member` is easily taken for the data directory.
pub fn data_nearby(disk: &dyn Disk, dir: &Path) -> Vec<PathBuf> {
    let below = disk.list(dir).unwrap_or_default().into_iter().map(|name| dir.join(name));
    let above = dir.parent().map(|up| if up.as_os_str().is_empty() { Path::new(".") } else { up });
    // Lossy: the result is only a hint, and a neighbour such as `lost+found` may be unreadable.
    let has_data = |dir: &PathBuf| disk.exists(&dir.join("member/snap/db")).unwrap_or(false);
    let mut found: Vec<PathBuf> = below.chain(above.map(Path::to_owned)).filter(has_data).collect();
    found.sort();
    found
}
