//! Recognizes a *torn copy*: a database that was copied while its member ran, so that its pages come
//! from different commits. Each page has valid checksums, and no page names its commit. These checks
//! therefore find most torn copies, but only a snapshot's hash excludes one.

#[cfg(test)]
mod tests;

use std::io;

use etch_disk::backend::{Bucket, Checked, Damage, Snapshot};
use etch_state::mvcc::Revision;
use etch_state::mvcc::file_scan::{FileScan, KEYS_PER_PASS, Row};
use etch_state::offline;

use crate::{log, tables};

/// How to get a file that is not torn.
pub const ADVICE: &str = "take backups with `etchctl snapshot save FILE` or `etchctl backup DIR`, and never copy the \
    files of a running member";

/// Logs [`ADVICE`]. Call this before failing, so that the error stays the last line, as in etcd's tools.
pub fn advise() {
    log::warn("utl/torn.rs", &format!("the file may be a torn copy: {ADVICE}"), &[]);
}

/// Runs all checks on a file that no hash protects.
pub fn check_copy(snapshot: &Snapshot) -> io::Result<()> {
    let checked = snapshot.check()?;
    check_buckets(snapshot)?;
    check_pages(snapshot, &checked)?;
    tables::faults(snapshot).next().map_or(Ok(()), |fault| Err(invalid(fault)))
}

/// Fails if the bucket `key` or `meta` is missing. A server must accept such a file, because etcd
/// leaves one if its first start is interrupted.
pub fn check_buckets(snapshot: &Snapshot) -> io::Result<()> {
    for name in [Bucket::Key, Bucket::Meta].map(Bucket::name) {
        if snapshot.cursor_of(name)?.is_none() {
            return Err(invalid(format!("the bucket `{}` is missing", name.escape_ascii())));
        }
    }
    Ok(())
}

/// Looks for pages that a later commit has reused, in a tree whose structure is valid.
pub fn check_pages(snapshot: &Snapshot, checked: &Checked) -> io::Result<()> {
    let (page, why) = if let Some(page) = checked.mismatched_child {
        (page, "its first key is not the key that its branch expects")
    } else if let Some(page) = lost_history(snapshot)? {
        (page, "it has revisions that are not compacted, but are missing in the tree")
    } else {
        return Ok(());
    };
    Err(Damage { page, why: why.into(), row: None, is_unreadable: false }.into())
}

/// If the root page of the bucket `key` was reused for one of its leaves, the history begins too late, or
/// ends before the compacted revision. A valid history can do so too, after a migration from v2 or the
/// compaction of a delete. So this returns only a page that still has a put which the tree must have.
fn lost_history(snapshot: &Snapshot) -> io::Result<Option<u64>> {
    let Some((key, value)) = snapshot.cursor(Bucket::Key)?.next()? else { return Ok(None) };
    let first = Row::read(key, value)?.revision;
    let (scheduled, finished) = FileScan::new(snapshot.clone(), KEYS_PER_PASS)?.compactions();
    // The first write of a new store has revision 2.
    let compacted = scheduled.max(finished).unwrap_or(0).max(1);
    let after_compacted = Revision::new(compacted.saturating_add(1), 0);
    let missing = if offline::latest_revision(snapshot)? < compacted {
        Revision::new(compacted, 0)..after_compacted
    } else {
        after_compacted..first
    };
    if missing.is_empty() {
        return Ok(None);
    }
    let is_missing_put = |key: &[u8]| {
        Revision::decode(key).is_some_and(|(at, is_delete)| !is_delete && missing.contains(&at))
    };
    Ok(snapshot.find_in_any_leaf(is_missing_put))
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
