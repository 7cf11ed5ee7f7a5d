//! The findings about a data directory, their texts, and the table that says what each finding allows.

use std::fmt;
use std::path::Path;

use super::{Database, Log, Mark};
use crate::RecoverError;

/// What a caller wants to do with a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Start the member.
    Start,
    /// Make the member the only one of its cluster, or rank the directory among other copies for that purpose.
    Recover,
    /// Read keys.
    Read,
    /// Save whatever is intact.
    Salvage,
}

/// What a finding means for a purpose, in ascending order of severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The finding does not matter.
    Allow,
    /// The work is done, and the user is told of the finding.
    Warn,
    /// The work is done without a part of the log, and the user is told so.
    LeaveOut,
    /// The work is refused. The files may be intact, as with a wrong `--wal-dir`.
    Refuse,
    /// The start is refused, and auto-join may replace the data.
    Damage,
}

/// The kind of a [`Finding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A restore was interrupted, or is still running.
    UnfinishedRestore,
    /// The database has followed another log.
    OtherHistory,
    /// The log was written before the database was restored.
    OlderThanRestore,
    /// A freshly restored database has no log. A start writes the log.
    RestoredWithoutLog,
    /// etcdctl 3.4 has restored the database, and has left the old members and the old term in it. A start corrects both.
    RestoredByOldTool,
    /// There is no log.
    MissingLog,
    /// An I/O error has ended the reading of the log.
    UnreadableLog,
    /// The content of the log is damaged.
    DamagedLog,
    /// The log lacks the last entry of the database.
    LogEndsEarly,
    /// The database is older than the log's newest snapshot, but the log has all entries in between.
    OldDatabase,
    /// The database is older than the log's newest snapshot, and entries in between are missing.
    Gap,
    /// The log has added its own member, but the database lacks that member.
    UnknownMember,
    /// The member has marked its data as damaged or diverged.
    Marked,
    /// A majority of the voters had other data.
    Outvoted,
    /// The member was removed from its cluster.
    Removed,
}

impl Kind {
    /// Returns what a finding of this kind means for `purpose`. This table is the only policy.
    pub fn verdict(self, purpose: Purpose) -> Verdict {
        use Verdict::{Allow, Damage, LeaveOut, Refuse, Warn};

        #[rustfmt::skip]
        let [start, recover, read, salvage] = match self {
            Self::UnfinishedRestore  => [Refuse, Refuse, Refuse, Refuse],
            Self::OtherHistory       => [Refuse, Refuse, Refuse, LeaveOut],
            Self::OlderThanRestore   => [Refuse, Refuse, Refuse, LeaveOut],
            Self::RestoredWithoutLog => [Allow,  Refuse, Warn,   Warn],
            Self::RestoredByOldTool  => [Allow,  Allow,  Allow,  Allow],
            Self::MissingLog         => [Damage, Refuse, Refuse, LeaveOut],
            Self::UnreadableLog      => [Refuse, Refuse, Refuse, LeaveOut],
            Self::DamagedLog         => [Damage, Refuse, Refuse, LeaveOut],
            Self::LogEndsEarly       => [Damage, Refuse, Refuse, LeaveOut],
            Self::OldDatabase        => [Damage, Refuse, Allow,  Allow],
            Self::Gap                => [Damage, Refuse, Refuse, LeaveOut],
            Self::UnknownMember      => [Damage, Refuse, Warn,   Warn],
            Self::Marked             => [Damage, Refuse, Warn,   Warn],
            // The member serves no client until a majority has its keys.
            Self::Outvoted           => [Warn,   Refuse, Warn,   Warn],
            // The data of a removed member can be the last that is left.
            Self::Removed            => [Refuse, Allow,  Allow,  Allow],
        };
        match purpose {
            Purpose::Start => start,
            Purpose::Recover => recover,
            Purpose::Read => read,
            Purpose::Salvage => salvage,
        }
    }
}

/// Something that is wrong or unusual in a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The kind, by which callers decide.
    pub kind: Kind,
    /// The cause, with the names of the files.
    pub what: String,
    /// The way on, as sentences without a final period.
    pub advice: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}. {}", self.what, self.advice)
    }
}

/// The advice for data that only another copy can repair.
pub const DAMAGE_ADVICE: &str = "If other members are intact, replace this one; with --auto-join it does that itself. \
    Otherwise restore a backup, or save the intact keys with `etchutl salvage` and restore those";

/// The advice for a database that lacks its own log.
const FIND_LOG: &str = "Check that --wal-dir is not missing or wrong. A restore without --wal-dir writes its log to \
    member/wal. If the right log is lost, replace the member, or save the database with `etchutl salvage` and restore \
    that file";

impl Finding {
    fn new(kind: Kind, what: String, advice: impl Into<String>) -> Self {
        Self { kind, what, advice: advice.into() }
    }

    pub(super) fn unfinished_restore(work: &Path) -> Self {
        let what = format!(
            "{} was left by a restore that was interrupted or is still running",
            work.display()
        );
        let advice = "Either repeat the restore, or remove that directory to start without data";
        Self::new(Kind::UnfinishedRestore, what, advice)
    }

    pub(super) fn other_history(database: &Database, wal_dir: &Path, evidence: &str) -> Self {
        let (db, wal_dir) = (database.path.display(), wal_dir.display());
        let what = format!("the log in {wal_dir} does not belong to {db}: {evidence}");
        Self::new(Kind::OtherHistory, what, FIND_LOG)
    }

    pub(super) fn older_than_restore(database: &Database, wal_dir: &Path) -> Self {
        let (db, wal_dir) = (database.path.display(), wal_dir.display());
        let what = format!(
            "the log in {wal_dir} is older than the restore, and would undo it: {db} has not been used since it was \
             restored, but the log has later entries"
        );
        let advice = format!(
            "Check that --wal-dir is not missing or wrong. Otherwise move the files in {wal_dir} away, and etch writes a \
             new log at its next start. If etcd or etch 0.8.0 has served with this log since the restore, and was killed \
             at once, keep the log: start that program again, and stop it cleanly"
        );
        Self::new(Kind::OlderThanRestore, what, advice)
    }

    pub(super) fn restored_without_log(database: &Database, wal_dir: &Path) -> Self {
        let (db, wal_dir) = (database.path.display(), wal_dir.display());
        let what = format!("{db} was restored, and the restore has written no log to {wal_dir}");
        Self::new(
            Kind::RestoredWithoutLog,
            what,
            "etch writes that log at its next start, unless you give it the --wal-dir of the restore",
        )
    }

    pub(super) fn restored_by_old_tool(database: &Database) -> Self {
        let db = database.path.display();
        let what = format!("etcdctl 3.4 has restored {db}, and has left the old members in it");
        Self::new(
            Kind::RestoredByOldTool,
            what,
            "etch takes the members from the log at its next start",
        )
    }

    pub(crate) fn missing_log(database: &Database, wal_dir: &Path) -> Self {
        let (db, wal_dir) = (database.path.display(), wal_dir.display());
        let applied = database.applied;
        let what = format!("{db} holds entries up to {applied}, but there is no WAL in {wal_dir}");
        Self::new(Kind::MissingLog, what, FIND_LOG)
    }

    pub(super) fn log_fault(error: &RecoverError, wal_dir: &Path) -> Self {
        let what = format!("cannot read the WAL in {}: {error}", wal_dir.display());
        match error.is_damage() {
            true => Self::new(Kind::DamagedLog, what, DAMAGE_ADVICE),
            false => Self::new(Kind::UnreadableLog, what, "Check the permissions and the disk"),
        }
    }

    pub(super) fn log_ends_early(database: &Database, log: &Log) -> Self {
        let (db, wal_dir) = (database.path.display(), log.dir.display());
        let applied = database.applied;
        let end = match log.last < applied {
            true => format!("ends at {}", log.last),
            false => format!("has other entries after {}", log.commit),
        };
        let what = format!(
            "{db} holds entries up to {applied}, but the WAL in {wal_dir} {end}: files of two members, or a WAL that \
             has lost its end"
        );
        Self::new(Kind::LogEndsEarly, what, FIND_LOG)
    }

    /// The text contains etcd's message.
    pub(super) fn gap(kind: Kind, database: &Database, wal_dir: &Path, index: u64) -> Self {
        const ETCD: &str =
            "failed to find database snapshot file (snap: snapshot file doesn't exist)";
        let (db, wal_dir) = (database.path.display(), wal_dir.display());
        let what = match database.snapshot {
            None => format!(
                "{ETCD}: {db} is gone, and the WAL in {wal_dir} has a snapshot at index {index}"
            ),
            Some(_) => format!(
                "database file ({db} index {}) does not match with snapshot (index {index}): {ETCD}",
                database.applied
            ),
        };
        Self::new(
            kind,
            what,
            format!("Check that --wal-dir is not missing or wrong. {DAMAGE_ADVICE}"),
        )
    }

    pub(super) fn unknown_member(database: &Database, wal_dir: &Path, id: u64) -> Self {
        let (db, wal_dir) = (database.path.display(), wal_dir.display());
        let what = format!(
            "{db} does not know member {id:x}, whose WAL is in {wal_dir}: files of two members, or a damaged table of \
             members"
        );
        Self::new(Kind::UnknownMember, what, FIND_LOG)
    }

    pub(super) fn removed() -> Self {
        let advice = "Add the member again, and start it on an empty directory with --initial-cluster-state=existing";
        Self::new(Kind::Removed, RecoverError::Removed.to_string(), advice)
    }

    pub(super) fn marked_as_damaged(member_dir: &Path, why: &str) -> Self {
        let what = format!("the data of this member is marked as damaged: {why}");
        let advice = format!(
            "With --auto-join the member replaces itself. To use the data all the same, delete {}",
            Mark::Replace.path(member_dir).display()
        );
        Self::new(Kind::Marked, what, advice)
    }

    /// Returns the finding for the mark [`Mark::Diverged`] with the content `why`.
    pub fn diverged(member_dir: &Path, why: &str) -> Self {
        let what = format!("the data of this member has diverged from its cluster: {why}");
        let advice = format!(
            "If you have restored this member, or its data counts for another reason, stop the other members and delete \
             {}. Otherwise discard its data: remove this member from that cluster, add it again, and start it on an \
             empty directory with --initial-cluster-state=existing",
            Mark::Diverged.path(member_dir).display()
        );
        Self::new(Kind::Marked, what, advice)
    }

    /// Returns the finding for the mark [`Mark::Outvoted`].
    pub fn outvoted(member_dir: &Path) -> Self {
        let what = "a majority of the voters had other data than this member".into();
        let path = Mark::Outvoted.path(member_dir);
        Self::new(
            Kind::Outvoted,
            what,
            format!("To use the data all the same, delete {}", path.display()),
        )
    }
}
