//! Orders copies of the data by history, term and index, so that the tools can tell which copy is
//! the newest after a disaster.
//!
//! The revision cannot order copies: it does not count changes of users and leases, and a restore
//! raises it even for old data. Terms and indexes order only the copies of one *history*, which
//! begins when a cluster is created, restored or recovered. Only the operator knows which history is
//! wanted, so copies of different histories have no order.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::{fmt, io};

use etch_disk::backend::Snapshot;
use serde::{Deserialize, Serialize};

use crate::members::Members;
use crate::offline;
use crate::raise::LastRaise;

/// The facts that tell the history of a copy from other histories.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The cluster's ID. A snapshot file does not store it.
    pub cluster: Option<u64>,
    /// The bounds of [`LastRaise::revision`]. A database has the exact revision, but an archive
    /// tells only an upper bound.
    pub raised_to: RangeInclusive<i64>,
    /// IDs of present or removed members. They identify the cluster if its ID is unknown.
    pub members: BTreeSet<u64>,
}

impl History {
    /// Returns the history of a database with this table of members and this last raise.
    pub fn new(cluster: Option<u64>, members: &Members, raised_to: i64) -> Self {
        let members = members.iter().map(|member| member.id).chain(members.removed()).collect();
        Self { cluster, raised_to: raised_to..=raised_to, members }
    }

    /// Returns `true` unless the facts show two different histories.
    pub fn matches(&self, other: &Self) -> bool {
        let is_one_cluster = match (self.cluster, other.cluster) {
            (Some(ours), Some(theirs)) => ours == theirs,
            _ => !self.members.is_disjoint(&other.members),
        };
        is_one_cluster
            && self.raised_to.start() <= other.raised_to.end()
            && other.raised_to.start() <= self.raised_to.end()
    }
}

/// How far a copy of the data has come. Processes of different releases exchange this type as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPosition {
    /// The history that the copy belongs to.
    pub history: History,
    /// The term of the copy's last log entry, or 0 if the copy does not store it.
    pub term: u64,
    /// The index of the copy's last log entry. The entry may be uncommitted.
    pub index: u64,
    /// The index of the last applied entry.
    pub applied: u64,
    /// The revision after the last applied entry.
    pub revision: i64,
}

/// Why two copies cannot be ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unordered {
    /// The histories differ.
    Histories,
    /// A copy comes from a program that does not tell its history or its term.
    MissingFacts,
    /// The copies cannot come from one log. A restore or recovery may have left no record.
    Contradiction,
    /// One copy has removed all voters of the other copy, or all but one. That is the only trace of
    /// a recovery that does not raise the revision.
    RemovedVoters,
}

impl fmt::Display for Unordered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Histories => {
                "they are of different clusters, or a restore or recovery lies between them"
            }
            Self::MissingFacts => "one of them does not tell its history or its term",
            Self::Contradiction => {
                "their data cannot come from one log, so a restore or recovery may lie between them"
            }
            Self::RemovedVoters => {
                "one of them has removed the other voters, so a recovery may lie between them"
            }
        })
    }
}

impl CopyPosition {
    /// Reads the position of a database that has no log.
    pub fn read(database: &Snapshot, cluster: Option<u64>) -> io::Result<Self> {
        let applied = offline::consistent_index(database)?;
        let revision = offline::revision(database)?;
        let raised_to = LastRaise::read(database, revision)?.revision;
        let history = History::new(cluster, &Members::load(database)?, raised_to);
        Ok(Self { history, term: offline::term(database)?, index: applied, applied, revision })
    }

    /// Returns [`Ordering::Greater`] if this copy is newer than `other`. The newer copy has all
    /// acknowledged writes of the older copy.
    pub fn compare(&self, other: &Self) -> Result<Ordering, Unordered> {
        if !self.history.matches(&other.history) {
            return Err(Unordered::Histories);
        }
        let order = (self.term, self.index).cmp(&(other.term, other.index));
        let (newer, older) = if order.is_lt() { (other, self) } else { (self, other) };
        // A missing term does not matter if the other copy has applied at least as much.
        if older.term == 0 && (newer.term == 0 || newer.applied < older.index) {
            return Err(Unordered::MissingFacts);
        }
        // A restore begins at term 1 again, and may keep all IDs. But within one log, the newer
        // copy has every entry that the older copy has applied.
        if newer.index < older.applied || !self.has_plausible_revision(other) {
            return Err(Unordered::Contradiction);
        }
        Ok(order)
    }

    /// Whether the revisions fit one log, in which each entry adds 0 or 1 to the revision.
    fn has_plausible_revision(&self, other: &Self) -> bool {
        let (first, last) =
            if self.applied < other.applied { (self, other) } else { (other, self) };
        last.revision >= first.revision
            && last.revision.abs_diff(first.revision) <= last.applied - first.applied
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering::{Equal, Greater};

    use super::Unordered::{Contradiction, Histories, MissingFacts};
    use super::*;

    fn copy((term, index, applied, revision): (u64, u64, u64, i64)) -> CopyPosition {
        let history = History { cluster: Some(1), raised_to: 0..=0, members: [1, 2].into() };
        CopyPosition { history, term, index, applied, revision }
    }

    #[test]
    fn copies_of_one_history_are_ordered_by_term_and_index() {
        for (case, a, b, want) in [
            ("the same entry", (2, 9, 9, 5), (2, 9, 7, 4), Ok(Equal)),
            ("only users have changed", (2, 50, 50, 5), (2, 10, 10, 5), Ok(Greater)),
            ("a former leader", (3, 50, 50, 42), (2, 110, 10, 2), Ok(Greater)),
            ("unapplied entries", (2, 50, 5, 2), (2, 40, 40, 30), Ok(Greater)),
            (
                "a restored cluster has a lower term",
                (5, 20, 20, 9),
                (2, 90, 90, 70),
                Err(Contradiction),
            ),
            (
                "a restored cluster has a lower index",
                (2, 90, 90, 70),
                (2, 20, 20, 80),
                Err(Contradiction),
            ),
            ("an unrecorded raise", (3, 90, 90, 1000), (2, 20, 20, 10), Err(Contradiction)),
            ("etcd 3.4, behind", (2, 30, 30, 9), (0, 20, 20, 9), Ok(Greater)),
            ("etcd 3.4, ahead", (2, 30, 10, 9), (0, 20, 20, 9), Err(MissingFacts)),
            ("no term at all", (0, 30, 30, 9), (0, 20, 20, 9), Err(MissingFacts)),
        ] {
            assert_eq!(copy(a).compare(&copy(b)), want, "{case}");
            assert_eq!(copy(b).compare(&copy(a)), want.map(Ordering::reverse), "{case}");
        }
    }

    #[test]
    fn copies_of_different_histories_have_no_order() {
        let ours = copy((2, 9, 9, 5));
        for (cluster, raised_to, member, is_same) in [
            (Some(1), 0..=0, 7, true),
            (Some(2), 0..=0, 1, false),
            (None, 0..=0, 2, true),
            (None, 0..=0, 7, false),
            (Some(1), 4..=4, 1, false),
            (Some(1), 0..=4, 1, true),
        ] {
            let history = History { cluster, raised_to, members: [member].into() };
            let theirs = CopyPosition { history, ..ours.clone() };
            let want = if is_same { Ok(Equal) } else { Err(Histories) };
            assert_eq!((ours.compare(&theirs), theirs.compare(&ours)), (want, want), "{theirs:?}");
        }
    }
}
