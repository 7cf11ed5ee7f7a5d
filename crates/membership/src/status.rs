//! The paths and JSON bodies of etch's pages on the peer port. Members of different releases read them from each other,
//! so fields are only ever added. Not here: serving them (`etch_server`).

use serde::{Deserialize, Serialize};

use crate::health::Checks;
use crate::{List, Row};

/// `GET`: the [`Status`] of a process.
pub const STATUS_PATH: &str = "/etch/status";
/// `POST`: founds the cluster, with an [`InitQuery`]. The body is a snapshot file, or empty.
pub const INIT_PATH: &str = "/etch/init";
/// `POST` of a [`RecoverRequest`]: makes this member the only one of its cluster.
pub const RECOVER_PATH: &str = "/etch/recover";
/// `GET` with the query `cluster=ID`: the [`ArchiveEnd`] of that cluster. Not found on a member that does not archive.
pub const ARCHIVE_PATH: &str = "/etch/archive";

/// The kinds of [`Status::reason`] that tools act on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReasonKind {
    /// The process knows of nothing against founding.
    AwaitsInit,
    /// The founder restores from the archive. The reason changes as long as that goes on.
    Restoring,
    /// A recovery that was accepted has failed.
    RecoveryFailed,
    /// Any other reason, or none.
    #[default]
    #[serde(other)]
    Other,
}

impl ReasonKind {
    /// The beginning of the reason. Version 0.1 sends and reads only this, so it must not change.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::AwaitsInit => {
                "all listed members are empty; `etchctl cluster init` founds the cluster"
            }
            Self::Restoring => "restores from the archive",
            Self::RecoveryFailed => "recovery has failed",
            Self::Other => "",
        }
    }
}

/// Who decides on the membership of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// `--auto-join`.
    AutoJoin,
    /// `--observer`.
    Observer,
    /// `--replica-of`: it is no member.
    Replica,
    /// The operator, as with etcd.
    #[default]
    #[serde(other)]
    Manual,
}

/// What a process is to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It has no data, and has found no cluster.
    Empty,
    /// It has no data, and asks a cluster to add it; a replica asks for a copy.
    Joining,
    /// Its data is damaged, and is to be replaced.
    Damaged,
    /// Its member was removed from the cluster.
    Removed,
    /// Its data may be another member's or another history, so it neither uses nor replaces it.
    Held,
    /// It runs without a vote.
    Learner,
    /// It runs without a vote, and asks for none.
    Observer,
    /// It serves a copy, and is no member.
    Replica,
    /// It runs with a vote.
    Voter,
    /// It reads its data. An unknown state counts as this one, which prevents founding and recovery.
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

    /// Its name in logs, metrics and JSON.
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

/// The status of a process. It needs neither a quorum nor a login.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// A random number, drawn at the start and again whenever the data directory gets data.
    pub instance: u64,
    /// The member's name.
    pub name: String,
    /// The peer URL of its own entry; empty in [`Mode::Manual`], and in older releases.
    pub url: String,
    /// The version of etch.
    pub version: String,
    /// Who decides on its membership.
    pub mode: Mode,
    /// What it is to its cluster.
    pub state: State,
    /// What it waits for, or what is wrong.
    pub reason: Option<String>,
    /// The kind of the reason. Version 0.1 has none, so read it with [`Status::reason_of`].
    pub reason_kind: Option<ReasonKind>,
    /// Its list; empty in [`Mode::Manual`].
    pub list: List,
    /// It has recovered the cluster, and not all listed members vote again.
    pub is_recovering: bool,
    /// Its member, while that runs.
    pub member: Option<MemberStatus>,
    /// The member in its data directory, while that starts, is held or was removed.
    pub stored: Option<MemberStatus>,
    /// What it has found out about itself. Older releases have none.
    pub checks: Option<Checks>,
    /// What this process has restored for `cluster init`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored: Option<Box<ArchivedMoment>>,
}

impl Status {
    /// The reason, if it is of this kind.
    pub fn reason_of(&self, kind: ReasonKind) -> Option<&str> {
        self.reason.as_deref().filter(|reason| match self.reason_kind {
            Some(sent) => sent == kind,
            None => reason.starts_with(kind.prefix()),
        })
    }
}

/// A moment of the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchivedMoment {
    /// The number of its timeline.
    pub timeline: u32,
    /// The index of its last entry.
    pub index: u64,
    /// Its revision.
    pub revision: i64,
    /// Its time, as `etch archive` takes it.
    pub time: String,
    /// Its age when it was read.
    pub age_seconds: u64,
    /// The warnings of its restore.
    pub warnings: Vec<String>,
}

/// The last moment of a cluster that can be restored, if there is one, or why that is unknown.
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
    /// The index of that entry.
    pub last_index: u64,
    /// The highest index that is applied.
    pub applied: u64,
    /// The revision of the store.
    pub revision: i64,
    /// The size of the database file in bytes.
    pub db_size: u64,
    /// The cluster's alarms: a member's id, and `NOSPACE` or `CORRUPT`.
    pub alarms: Vec<(u64, String)>,
    /// The member table, as far as it is applied here.
    pub members: Vec<Row>,
    /// The state of its integrity checks. Older releases have none.
    pub integrity: Option<Integrity>,
}

/// The results of a member's integrity checks. Times are seconds since 1970 on its clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Integrity {
    /// `--integrity-checks`.
    pub is_on: bool,
    /// The damage that it has found in its own database.
    pub damage: Option<String>,
    /// The damage keeps it from applying or committing entries.
    pub is_stalled: bool,
    /// The share of the database's nodes that have checksums, rounded down.
    pub checksummed_percent: u8,
    /// The end of the last scrub since its start.
    pub scrubbed_at: Option<u64>,
    /// When it was last found equal to another voter.
    pub compared_at: Option<u64>,
    /// Why no comparison succeeds now.
    pub uncompared: Option<String>,
    /// How it differs from other members.
    pub difference: Option<String>,
    /// A majority of the voters have its data, so a difference is the fault of others.
    pub has_majority: bool,
    /// It refuses clients because of a difference.
    pub is_withheld: bool,
    /// The last majority that it has met had other data.
    pub is_outvoted: bool,
    /// All other voters agree on other data, so it may replace its own.
    pub is_refuted: bool,
    /// Why it must not get a vote now, if it is a learner.
    pub objection: Option<String>,
}

impl MemberStatus {
    /// Whether it has a vote. A member that has just joined is not in its own table yet.
    pub fn is_voter(&self) -> bool {
        self.voters().any(|row| row.id == self.id)
    }

    /// The voters of its table.
    pub fn voters(&self) -> impl Iterator<Item = &Row> {
        self.members.iter().filter(|row| !row.is_learner)
    }
}

/// The query of [`INIT_PATH`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitQuery {
    /// Authentication is to be on.
    pub enables_auth: bool,
    /// The moment of the archive from which the cluster starts, with the characters that a query allows.
    pub moment: Option<String>,
    /// The timeline of that moment.
    pub timeline: Option<u32>,
    /// The cluster may start empty although the archive has data.
    pub is_empty: bool,
}

impl InitQuery {
    /// Reads a query. An unknown parameter is an error, since it may ask for data that the cluster would lack.
    pub fn parse(query: &str) -> Result<Self, String> {
        let mut parsed = Self::default();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let unknown = || format!("unknown query {pair:?}");
            match pair.split_once('=').ok_or_else(unknown)? {
                ("enable-auth", "true") => parsed.enables_auth = true,
                ("empty", "true") => parsed.is_empty = true,
                ("from-archive", moment) => parsed.moment = Some(moment.into()),
                ("timeline", number) => {
                    parsed.timeline = Some(number.parse().map_err(|_| unknown())?)
                }
                _ => return Err(unknown()),
            }
        }
        Ok(parsed)
    }

    /// The path with this query.
    pub fn path(&self) -> String {
        let pairs = [
            self.enables_auth.then(|| "enable-auth=true".to_owned()),
            self.is_empty.then(|| "empty=true".to_owned()),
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
