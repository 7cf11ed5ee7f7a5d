//! Raises the revision after a restore or a recovery, and records that in the database.
//!
//! Both operations continue from data that may be older than what clients have seen. A client that
//! resumes a watch at a revision which the store has not reached would miss events without an
//! error. So the store jumps to a revision above all earlier ones, and compacts its history.

use std::io;

use etch_disk::backend::{Batch, Bucket, Snapshot};
use etch_mutant::mutant;
use serde::{Deserialize, Serialize};

use crate::meta::damaged;
use crate::mvcc::Revision;
use crate::offline;

/// The amount by which a restore or recovery raises the revision if the clock cannot be used. Older releases always
/// raise the revision by this amount.
pub const FIXED_RAISE: i64 = 1_000_000_000;
/// The time at which the clock revision is 0: 2025-01-01T00:00:00Z.
const CLOCK_EPOCH_MS: u64 = 1_735_689_600_000;
/// The clock revision, which is the revision that a restore derives from the current time, advances by 100,000 each
/// second. It has at most 14 digits until 2056, which even Lua prints exactly.
const CLOCK_REVISIONS_PER_MS: u64 = 100;
/// A clock revision above this limit is ignored. The clock is then wrong by more than 1,000 years,
/// and JavaScript cannot count beyond 2^53.
const CLOCK_REVISION_MAX: u64 = 1 << 52;
/// The key of the [`LastRaise`] in the bucket `meta`. etcd ignores the row.
const KEY: &[u8] = b"etchLastRaise";

/// Chooses the revision at which a restored or recovered cluster continues.
///
/// The data alone cannot tell how far other restores have raised the revision, so the result comes
/// from the clock. The clock revision advances faster than a cluster writes, and so it is above the
/// revisions of all earlier restores and their writes. If the clock is behind the `highest` known
/// revision, the clock is not used.
fn next_revision(highest: i64, unix_ms: u64) -> i64 {
    let fixed = highest.saturating_add(FIXED_RAISE);
    mutant!(RaiseIgnoresEarlierRestores, return fixed);
    let clock = unix_ms.saturating_sub(CLOCK_EPOCH_MS).saturating_mul(CLOCK_REVISIONS_PER_MS);
    if (highest.unsigned_abs()..=CLOCK_REVISION_MAX).contains(&clock) {
        clock.cast_signed().max(highest + 1)
    } else {
        fixed
    }
}

/// Why the revision is raised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The cluster is recovered from a lost quorum, and keeps its ID.
    Recovery,
    /// The data is restored for a new cluster. The value is `None` if the result is only a snapshot
    /// file, whose cluster is not known yet.
    Restore(Option<Restore>),
}

/// The restore with which `cluster init` has created a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Restore {
    /// The ID of the new cluster. Other clusters can inherit the record through a snapshot.
    pub cluster: u64,
    /// What the operator asked to restore, so that a repeated command can be recognized.
    pub source: String,
    /// After the restore of a snapshot file: the URL of the archive that the new cluster writes to.
    pub archive_url: Option<String>,
    /// Whether the new cluster replaces the old one, and so may write to its archive: the restore was
    /// at the old addresses, or the operator has confirmed the move.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_successor: bool,
}

/// The last restore or recovery that the data has been through. The default value means none.
///
/// Only offline tools write this record. Members that join receive it with the database.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastRaise {
    /// The revision to which the store was raised.
    pub revision: i64,
    /// The number of recoveries since the cluster was created. Ordinary writes never change it.
    /// Each billion of a raise by another program counts as one recovery.
    pub recoveries: u64,
    restore: Option<Restore>,
}

/// The stored form of a [`LastRaise`].
#[derive(Default, Serialize, Deserialize)]
struct Row {
    #[serde(flatten)]
    last: LastRaise,
    /// The revision after a later `snapshot restore --bump-revision`. That command leaves `last` as
    /// it is: other tools may restore the other members, and all must count the same recoveries.
    #[serde(skip_serializing_if = "Option::is_none")]
    bumped: Option<i64>,
}

impl Row {
    fn read(snapshot: &Snapshot) -> io::Result<Self> {
        let row = snapshot.get(Bucket::Meta, KEY)?.map(serde_json::from_slice::<Self>);
        let row = row.transpose().map_err(|why| damaged(format!("`etchLastRaise`: {why}")))?;
        Ok(row.unwrap_or_default())
    }

    fn write(&self, batch: &mut Batch) {
        batch.put(Bucket::Meta, KEY, serde_json::to_vec(self).expect("plain data").into());
    }
}

/// Records that `snapshot restore --bump-revision` raises the store to `revision`.
pub fn record_bump(snapshot: &Snapshot, revision: i64, batch: &mut Batch) -> io::Result<()> {
    Row { bumped: Some(revision), ..Row::read(snapshot)? }.write(batch);
    Ok(())
}

impl LastRaise {
    /// Reads the record from a database whose store is at `revision`.
    pub fn read(snapshot: &Snapshot, revision: i64) -> io::Result<Self> {
        let Row { mut last, bumped } = Row::read(snapshot)?;
        if let Some(raised) = find_unrecorded(snapshot, last.revision, revision) {
            let billions = raised.abs_diff(last.revision) / FIXED_RAISE.unsigned_abs();
            last.recoveries = last.recoveries.saturating_add(billions);
            last.revision = raised;
        }
        last.revision = last.revision.max(bumped.unwrap_or(0));
        Ok(last)
    }

    /// Adds the record to a batch.
    pub fn write(&self, batch: &mut Batch) {
        Row { last: self.clone(), bumped: None }.write(batch);
    }

    /// Returns the restore that has created `cluster`, if there was one.
    pub fn restore_of(&self, cluster: u64) -> Option<&Restore> {
        self.restore.as_ref().filter(|restore| restore.cluster == cluster)
    }
}

/// Finds the last raise of a billion or more after the revision `recorded`. Older releases and
/// `snapshot restore --bump-revision` do not count their raises in the [`LastRaise`].
///
/// Every raise leaves an empty row in the bucket `key`, and compactions keep the last such row. The
/// gap before that row contains a multiple of a billion, so one seek for each multiple finds the row.
/// Damaged rows are skipped: they must not keep a member from starting.
fn find_unrecorded(snapshot: &Snapshot, recorded: i64, revision: i64) -> Option<i64> {
    let next_billion = |after: i64| (after / FIXED_RAISE + 1).checked_mul(FIXED_RAISE);
    let mut found = None;
    let mut position = recorded;
    while let Some(billion) = next_billion(position).filter(|billion| *billion <= revision) {
        let from = Revision::new(billion, 0).encode();
        let row = snapshot.cursor(Bucket::Key).and_then(|mut rows| rows.seek(&from));
        position = match row {
            Ok(None) => break,
            Ok(Some((key, value))) => {
                let main = Revision::decode(key).map_or(billion, |(at, _)| at.main);
                if value.is_empty() {
                    found = Some(main);
                }
                main.max(billion)
            }
            Err(_) => billion,
        };
    }
    found
}

/// Returns the amount with which [`offline::bump_revision`] reaches the revision that
/// [`raise_revision`] chooses.
pub fn bump_amount(snapshot: &Snapshot, highest_elsewhere: i64, unix_ms: u64) -> io::Result<u64> {
    let current = offline::revision(snapshot)?;
    let target = next_revision(current.max(highest_elsewhere), unix_ms);
    if target == i64::MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the revision would pass 2^63"));
    }
    // A bump counts from the newest row, which is below `current` if a compaction has removed rows.
    Ok(target.abs_diff(offline::latest_revision(snapshot)?))
}

/// Raises the revision, marks all earlier revisions as compacted, and writes the [`LastRaise`].
/// Returns the new revision.
///
/// `highest_elsewhere` is the highest revision that is known from outside of this database, such as
/// from an archive, or 0.
pub fn raise_revision(
    snapshot: &Snapshot,
    cause: Cause,
    highest_elsewhere: i64,
    unix_ms: u64,
    batch: &mut Batch,
) -> io::Result<i64> {
    let amount = bump_amount(snapshot, highest_elsewhere, unix_ms)?;
    let (_, revision) = offline::bump_revision(snapshot, amount, batch)?;
    let record = match cause {
        Cause::Recovery => {
            let last = LastRaise::read(snapshot, offline::revision(snapshot)?)?;
            LastRaise { revision, recoveries: last.recoveries.saturating_add(1), ..last }
        }
        Cause::Restore(restore) => LastRaise { revision, recoveries: 0, restore },
    };
    record.write(batch);
    Ok(revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const CLOCK: i64 = 6_431_040_000_000;

    #[test]
    fn the_revision_follows_the_clock_whatever_the_age_of_the_data() {
        for highest in [1, 5 * FIXED_RAISE, CLOCK - 1] {
            assert_eq!(next_revision(highest, NOW_MS), CLOCK);
            assert_eq!(next_revision(highest, NOW_MS + 1000), CLOCK + 100_000);
        }
        // `cluster init --from-archive` raises twice, possibly within one millisecond.
        assert_eq!(next_revision(CLOCK, NOW_MS), CLOCK + 1);
    }

    #[test]
    fn a_clock_that_is_behind_the_data_or_absurd_is_not_used() {
        for (highest, unix_ms) in [(7, 0), (CLOCK + 1, NOW_MS), (7, 100 * NOW_MS), (7, u64::MAX)] {
            assert_eq!(next_revision(highest, unix_ms), highest + FIXED_RAISE);
        }
    }
}
