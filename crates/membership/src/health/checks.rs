//! What a process tells about itself for the judgment. Members of different releases read it, so fields are only ever
//! added. Ages are by the monotonic clock of that process. Not here: making the checks (`etch_server`).

use serde::{Deserialize, Serialize};

/// The results of a process's own checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checks {
    /// Why its list file cannot be used now.
    pub list_error: Option<String>,
    /// For how long it has been neither a voter nor an observer.
    pub waiting_ms: u64,
    /// The last test of what a repair needs; none if there was none with the present users.
    pub repair: Option<RepairTest>,
    /// The age of its member's last linearizable read; none before it has served.
    pub read_age_ms: Option<u64>,
    /// The receiver's id and the error of each transfer of a snapshot that has failed, unless a later one has succeeded.
    pub failed_snapshots: Vec<(u64, String)>,
    /// The peer URLs of the observers that have answered its last survey, whether they are members or not.
    pub observers: Vec<String>,
    /// The members with which it has no connection.
    pub unconnected: Vec<u64>,
    /// Whether authentication is on, if its member runs.
    pub has_auth: Option<bool>,
    /// Its figures, if its member runs.
    pub vitals: Option<Vitals>,
    /// The replicas that follow it, directly or not. A replica lists itself first.
    pub replicas: Vec<Replica>,
}

/// A read replica, as it has last reported itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    /// A random number, drawn at its start. Names may repeat.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The name of its source; empty while it has none.
    pub source: String,
    /// Its client URLs.
    pub client_urls: Vec<String>,
    /// The version of etch.
    pub version: String,
    /// The revision of its store; 0 while it copies the database.
    pub revision: i64,
    /// The entries that it knows to be committed, and has not applied.
    pub lag_entries: u64,
    /// How long it takes to catch up with the cluster.
    pub lag_ms: u64,
}

/// Whether a process could replace its member now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairTest {
    /// The time since the process has last found this result to be current.
    pub age_ms: u64,
    /// What is wrong with its credentials and its directory.
    pub obstacles: Vec<String>,
}

/// The figures of a running member. Times are milliseconds since 1970, and counts are since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Vitals {
    /// When the member has started.
    pub started: u64,
    /// The milliseconds since then, by the monotonic clock.
    pub uptime_ms: u64,
    /// Reads and writes of keys.
    pub requests: u64,
    /// The buckets of `etcd_disk_wal_fsync_duration_seconds`.
    pub syncs: Vec<u64>,
    /// Bytes in use in the database.
    pub in_use: u64,
    /// The space quota.
    pub quota: Option<u64>,
    /// Bytes of memory in use.
    pub memory: u64,
    /// Their limit.
    pub memory_limit: Option<u64>,
    /// The certificate that expires first.
    pub certificate: Option<Certificate>,
    /// With `--archive-url`.
    pub archive: Option<Archive>,
}

/// A certificate in use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// Such as `CN=m1`.
    pub subject: String,
    /// The end of its validity.
    pub expires: u64,
}

/// The archive as a member knows it. A time of 0 is never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Archive {
    /// The age of the oldest write that is not archived.
    pub lag_ms: u64,
    /// For how long a base or a trial restore has been due.
    pub overdue_ms: u64,
    /// The oldest moment that can be restored.
    pub oldest: u64,
    /// The newest trial restore that has passed.
    pub last_trial: u64,
    /// The newest one that has failed.
    pub last_failure: u64,
    /// Whether another cluster writes to the same URL.
    pub is_shared: bool,
    /// Whether the newest bases differ from the archived log.
    pub is_suspect: bool,
    /// Whether some moments within the retention cannot be restored.
    pub has_holes: bool,
    /// For how long the member has tried to delete old objects without success.
    pub prune_failing_ms: u64,
}
