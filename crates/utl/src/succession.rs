//! Whether one snapshot continues another, so that `etchctl backup` may delete the older one.

use std::io;
use std::path::Path;

use etch_disk::backend::open_read_only;
use etch_state::copies::History;
use etch_state::members::Members;
use etch_state::offline;

use crate::files;

/// Returns why the snapshot `new` cannot replace the snapshot `old`, or `None` if it can.
///
/// # Errors
/// A file cannot be read. The kind `InvalidData` means that the file is no intact snapshot.
pub fn discontinuity(old: &Path, new: &Path) -> io::Result<Option<String>> {
    let disk = files::disk();
    let (old, new) = (open_read_only(disk.as_ref(), old)?, open_read_only(disk.as_ref(), new)?);
    // A snapshot has no cluster ID, but it has the IDs of all present and removed members.
    let ours = History::new(None, &Members::load(&old)?, 0);
    let theirs = History::new(None, &Members::load(&new)?, 0);
    if !ours.members.is_empty() && !ours.matches(&theirs) {
        return Ok(Some("is of another cluster".into()));
    }
    let (before, now) = (offline::revision(&old)?, offline::revision(&new)?);
    if before > now {
        return Ok(Some(format!("has revision {before}, and the new snapshot only {now}")));
    }
    // An emptied server keeps its ID, and can pass the old revision between two backups.
    let continues = offline::has_last_writes(&new, &old, before)?;
    Ok((!continues).then(|| "has writes that the new snapshot lacks".into()))
}
