//! Whether one snapshot continues another, so that `etchctl backup` may delete the older one.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use etch_disk::backend::{Snapshot, open_read_only};
use etch_state::copies::History;
use etch_state::members::Members;
use etch_state::offline;
use etch_state::raise::LastRaise;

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
    // A raise compacts the history, and so hides which writes were lost.
    if LastRaise::read(&new, now)?.revision > before {
        return Ok(Some("is from before a restore or recovery".into()));
    }
    // An emptied server keeps its ID, and can pass the old revision between two backups.
    let continues =
        offline::has_last_writes(&new, &old, before)? && has_earlier_keys(&old, &new, before)?;
    Ok((!continues).then(|| "has writes that the new snapshot lacks".into()))
}

/// Whether `old`, which is at `revision`, has the keys that `new` claims to have created by then. No compaction removes
/// this evidence. At most 1,000 keys are compared.
fn has_earlier_keys(old: &Snapshot, new: &Snapshot, revision: i64) -> io::Result<bool> {
    const COMPARED: usize = 1000;
    let mut missing = BTreeSet::new();
    offline::live_keys(new, &mut |kv| {
        if kv.created <= revision && missing.len() < COMPARED {
            missing.insert((kv.created, kv.key.to_vec()));
        }
        Ok(())
    })?;
    offline::live_keys(old, &mut |kv| {
        missing.remove(&(kv.created, kv.key.to_vec()));
        Ok(())
    })?;
    Ok(missing.is_empty())
}
