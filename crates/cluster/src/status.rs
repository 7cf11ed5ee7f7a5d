//! The paths and JSON bodies of etch's pages on the peer port. Members of different releases read
//! them from each other, so fields are only ever added.

use etch_state::copies::{CopyPosition, History};
use serde::{Deserialize, Serialize};

use crate::health::Checks;
use crate::{List, Mode, Row};

/// `GET`: the [`Status`] of a process.
pub const STATUS_PATH: &str = "/etch/status";
/// `POST` with an [`InitQuery`]: creates the cluster. The body is a snapshot file, or empty.
pub const INIT_PATH: &str = "/etch/init";
/// The header of a request to [`INIT_PATH`] that has root's password, in Base64.
pub const PASSWORD_HEADER: &str = "x-etch-root-password";
/// `POST` of a [`RecoverRequest`]: makes this member the only one of its cluster.
pub const RECOVER_PATH: &str = "/etch/recover";
/// `GET` with the query `cluster=ID`: the [`ArchiveEnd`] of that cluster. Not found on a member that does not archive.
pub const ARCHIVE_PATH: &str = "/etch/archive";

/// The kinds of [`Status::reason`] that tools act on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReasonKind {
    /// The process is waiting for `cluster init`, and knows of nothing that prevents it.
    AwaitsInit,
    /// The first member is restoring from the archive. The reason text keeps changing while the
    /// restore makes progress.
    Restoring,
    /// A recovery that was accepted has failed.
    RecoveryFailed,
    /// The member is a voter, and had no leader in the last round of the membership loop.
    NoLeader,
    /// Any other reason, or none.
    #[default]
    #[serde(other)]
    Other,
}

impl ReasonKind {
    /// Returns the text with which a reason of this kind begins.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::AwaitsInit => {
                "all listed members are empty; `etchctl cluster init` founds the cluster"
            }
            Self::Restoring => "restores from the archive",
            Self::RecoveryFailed => "recovery has failed",
            Self::NoLeader => "has no leader",
            Self::Other => "",
        }
    }
}

/// The membership state of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The process has no data, and has found no cluster.
    Empty,
    /// The process has no data, and is asking a cluster to add it. A read replica is asking for a
    /// copy of the database.
    Joining,
    /// The data is damaged, and will be replaced.
    Damaged,
    /// The member was removed from the cluster.
    Removed,
    /// The data directory may belong to another member or to a diverged cluster, so the process
    /// neither uses nor replaces the data.
    Held,
    /// The member is running as a learner.
    Learner,
    /// The member is running as a learner that never asks for promotion.
    Observer,
    /// The process is a read replica: it serves a copy of the data, and is not a member.
    Replica,
    /// The member is running as a voter.
    Voter,
    /// The process is reading its data. An unknown state also deserializes to `Starting`, which
    /// blocks `cluster init` and `cluster recover`.
    #[default]
    #[serde(other)]
    Starting,
}

impl State {
    /// All states.
    pub const ALL: [State; 10] = [
        Self::Starting,
        Self::Empty,
        Self::Joining,
        Self::Damaged,
        Self::Removed,
        Self::Held,
        Self::Learner,
        Self::Observer,
        Self::Voter,
        Self::Replica,
    ];

    /// Returns the name of the state in logs, metrics and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Empty => "empty",
            Self::Joining => "joining",
            Self::Damaged => "damaged",
            Self::Removed => "removed",
            Self::Held => "held",
            Self::Learner => "learner",
            Self::Observer => "observer",
            Self::Voter => "voter",
            Self::Replica => "replica",
        }
    }
}

/// The status of a process, served at [`STATUS_PATH`]. Reading the status needs neither a quorum
/// nor a login.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// A random instance ID, chosen when the process starts and again whenever the data directory
    /// gets data.
    pub instance: u64,
    /// The member's name.
    pub name: String,
    /// The process's own peer URL in the auto-join list. Empty in [`Mode::Manual`].
    pub url: String,
    /// The version of etch.
    pub version: String,
    /// How the membership of the process is managed.
    pub mode: Mode,
    /// The membership state of the process.
    pub state: State,
    /// What the process is waiting for, or what is wrong.
    pub reason: Option<String>,
    /// The kind of `reason`.
    pub reason_kind: ReasonKind,
    /// The process's auto-join list. Empty in [`Mode::Manual`].
    pub list: List,
    /// Whether this process has recovered the cluster, and some listed members are not voters again
    /// yet.
    pub is_recovering: bool,
    /// The status of the member, while the member is running.
    pub member: Option<MemberStatus>,
    /// The member in the data directory, while the state is `Starting`, `Held` or `Removed`.
    pub stored: Option<MemberStatus>,
    /// The results of the process's self-checks.
    pub checks: Checks,
    /// The point in time that this process restored from the archive for `cluster init`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<Box<ArchivedMoment>>,
    /// The data that this process restored for `cluster init`, from a snapshot or from the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_copy: Option<Box<RestoredCopy>>,
}

/// What `cluster init` needs to compare the restored data with other copies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoredCopy {
    /// The position of the data before the restore, if it could be read.
    pub position: Option<CopyPosition>,
    /// The end of the archive before the restore. `None` if there is no archive, or if its end was
    /// restored.
    pub archive: Option<ArchiveEnd>,
}

impl Status {
    /// The reason, if it is of this kind.
    pub fn reason_of(&self, kind: ReasonKind) -> Option<&str> {
        self.reason.as_deref().filter(|_| self.reason_kind == kind)
    }
}

/// A point in time that can be restored from the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchivedMoment {
    /// The number of the archive timeline that contains this point.
    pub timeline: u32,
    /// The index of the last log entry at this point.
    pub index: u64,
    /// The revision of the store at this point.
    pub revision: i64,
    /// The time, in the format that `etch archive` accepts.
    pub time: String,
    /// How far in the past this point was when the archive was read.
    pub age_seconds: u64,
    /// The warnings from restoring to this point.
    pub warnings: Vec<String>,
    /// The position of the data at this point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<CopyPosition>,
}

/// The latest point in time to which a cluster can be restored, if any. The error says why that
/// point is unknown.
pub type ArchiveEnd = Result<Option<ArchivedMoment>, String>;

/// The status of a running member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberStatus {
    /// The cluster's id.
    pub cluster: u64,
    /// The member's id.
    pub id: u64,
    /// The leader's id; 0 while there is none.
    pub leader: u64,
    /// Raft's term.
    pub term: u64,
    /// The term of the last entry of the log.
    pub last_term: u64,
    /// The index of the last entry of the log.
    pub last_index: u64,
    /// The highest index that is applied.
    pub applied: u64,
    /// The revision of the store.
    pub revision: i64,
    /// How often the cluster was recovered from a lost quorum, according to this member's database.
    pub recoveries: u64,
    /// The revision to which the last restore or recovery has raised the store, or 0.
    pub raised_to: i64,
    /// The restore with which `cluster init` has created the cluster, as [`InitQuery::source`]
    /// describes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
    /// The size of the database file in bytes.
    pub db_size: u64,
    /// The cluster's alarms: a member's id, and `NOSPACE` or `CORRUPT`.
    pub alarms: Vec<(u64, String)>,
    /// The member table, as far as it is applied here.
    pub members: Vec<Row>,
    /// The results of the member's integrity checks.
    pub integrity: Option<Integrity>,
    /// Whether the member runs with `--avoid-leadership`. The field is left out if it is false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub avoids_leadership: bool,
}

/// The results of a member's integrity checks. Times are seconds since 1970 on its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Integrity {
    /// Whether `--integrity-checks` is on.
    pub is_on: bool,
    /// The damage that the member has found in its own database.
    pub damage: Option<String>,
    /// Whether the damage keeps the member from applying or committing entries.
    pub is_stalled: bool,
    /// The percentage of the database's B+tree nodes that have checksums, rounded down.
    pub checksummed_percent: u8,
    /// When the last scrub (a full check of the database file) ended. `None` if no scrub has ended
    /// since the member started.
    pub scrubbed_at: Option<u64>,
    /// When the member's data last matched that of another voter.
    pub compared_at: Option<u64>,
    /// Why the member currently cannot compare its data with other members.
    pub uncompared: Option<String>,
    /// How the member's data differs from that of other members.
    pub difference: Option<String>,
    /// Whether a voter's keys differ from this member's, as opposed to only users, leases, members or
    /// alarms.
    pub keys_differ: bool,
    /// Whether a majority of the voters have this member's keys, and no majority can have other users
    /// or leases.
    pub has_majority: bool,
    /// Whether a voter has had other keys, and no majority has confirmed this member's keys since.
    pub is_in_doubt: bool,
    /// Whether the member refuses clients because a majority has other keys.
    pub is_withheld: bool,
    /// Whether the last majority of voters that this member was compared with had different data.
    pub is_outvoted: bool,
    /// Whether all other voters agree on different data, so that this member may replace its own
    /// data.
    pub is_refuted: bool,
    /// Why the member must not be promoted now, if it is a learner.
    pub objection: Option<String>,
}

impl MemberStatus {
    /// Returns the position of the member's data.
    pub fn position(&self) -> CopyPosition {
        let history = History {
            cluster: Some(self.cluster),
            raised_to: self.raised_to..=self.raised_to,
            members: self.members.iter().map(|row| row.id).collect(),
        };
        let Self { last_term: term, last_index: index, applied, revision, .. } = *self;
        CopyPosition { history, term, index, applied, revision }
    }

    /// Returns `true` if the member is a voter in its own member table. A member that has just
    /// joined is not in that table yet.
    pub fn is_voter(&self) -> bool {
        self.voters().any(|row| row.id == self.id)
    }

    /// Returns the voters in the member table.
    pub fn voters(&self) -> impl Iterator<Item = &Row> {
        self.members.iter().filter(|row| !row.is_learner)
    }
}

/// The query of [`INIT_PATH`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitQuery {
    /// Whether to enable authentication in the new cluster.
    pub enables_auth: bool,
    /// The point in the archive from which to restore the cluster. Must contain only characters
    /// that are valid in a URL query.
    pub moment: Option<String>,
    /// The archive timeline that contains `moment`.
    pub timeline: Option<u32>,
    /// The cluster may start empty although the archive has data.
    pub is_empty: bool,
    /// The cluster may write to the archive although the restored data is of members at other peer
    /// URLs.
    pub is_move: bool,
}

impl InitQuery {
    /// Parses a query string. An unknown parameter is an error, because ignoring it could create a
    /// cluster without data that the operator asked for.
    pub fn parse(query: &str) -> anyhow::Result<Self> {
        let mut parsed = Self::default();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let unknown = || anyhow::anyhow!("unknown query {pair:?}");
            match pair.split_once('=').ok_or_else(unknown)? {
                ("enable-auth", "true") => parsed.enables_auth = true,
                ("empty", "true") => parsed.is_empty = true,
                ("confirm-move", "true") => parsed.is_move = true,
                ("from-archive", moment) => parsed.moment = Some(moment.into()),
                ("timeline", number) => {
                    parsed.timeline = Some(number.parse().map_err(|_| unknown())?)
                }
                _ => return Err(unknown()),
            }
        }
        Ok(parsed)
    }

    /// Describes the data that the new cluster starts with, or returns `None` for an empty cluster.
    /// `snapshot_digest` is the SHA-256 at the end of the snapshot file, if there is such a file.
    ///
    /// The cluster stores the text, and a repeated command compares it. So the text must not change.
    pub fn source(&self, snapshot_digest: Option<[u8; 32]>) -> Option<String> {
        match (&self.moment, self.timeline) {
            (Some(moment), None) => Some(format!("the archive at {moment}")),
            (Some(moment), Some(number)) => {
                Some(format!("the archive at {moment} of timeline {number}"))
            }
            (None, _) => snapshot_digest.map(|digest| {
                let hex = digest.map(|byte| format!("{byte:02x}")).concat();
                format!("the snapshot with the checksum {hex}")
            }),
        }
    }

    /// Returns [`INIT_PATH`] with this query appended.
    pub fn path(&self) -> String {
        let pairs = [
            self.enables_auth.then(|| "enable-auth=true".to_owned()),
            self.is_empty.then(|| "empty=true".to_owned()),
            self.is_move.then(|| "confirm-move=true".to_owned()),
            self.moment.as_ref().map(|moment| format!("from-archive={moment}")),
            self.timeline.map(|number| format!("timeline={number}")),
        ];
        format!("{INIT_PATH}?{}", pairs.into_iter().flatten().collect::<Vec<_>>().join("&"))
    }
}

/// The body of [`RECOVER_PATH`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RecoverRequest {
    /// The code of the [`Plan`](crate::Plan) that the operator has confirmed.
    pub code: String,
    /// Root's password, if authentication is on and the peer port asks for no certificate.
    pub password: Option<String>,
}
