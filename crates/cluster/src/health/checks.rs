//! The self-check results that a process publishes for the health evaluation.
//!
//! Members of different releases read these types, so fields are only ever added. Ages are measured
//! on the monotonic clock of the reporting process.

use std::fmt;

use etch_state::copies::CopyPosition;
use serde::{Deserialize, Serialize};

/// The results of a process's own checks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checks {
    /// Why the `--auto-join-file` cannot be used now.
    pub list_error: Option<String>,
    /// How long the process has been neither a voter nor an observer.
    pub waiting_ms: u64,
    /// The last test of whether the process could repair its member. `None` if no test has run with
    /// the current set of users.
    pub repair: Option<RepairTest>,
    /// When the process has replaced damaged data, in seconds since 1970, oldest first. The list
    /// survives a restart.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repaired_at: Vec<u64>,
    /// The time since the member's last linearizable read. `None` until the member has begun to
    /// serve.
    pub read_age_ms: Option<u64>,
    /// How long a network thread has been stuck, or a client port has been unable to accept
    /// connections.
    pub client_stall_ms: u64,
    /// The receiver's ID and the error of each failed snapshot transfer, unless a later transfer
    /// has succeeded.
    pub failed_snapshots: Vec<(u64, String)>,
    /// The peer URLs of the observers that answered this process's last survey, whether or not they
    /// are members.
    pub observers: Vec<String>,
    /// The IDs of the members to which this process has no stream open.
    pub unconnected: Vec<u64>,
    /// The IDs of the members that have no stream open to this process. This list is the only
    /// evidence if those members run etcd.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreached_by: Vec<u64>,
    /// Whether authentication is enabled. `None` while the member is not running.
    pub has_auth: Option<bool>,
    /// Whether the cluster has any user. `false` while the member is not running.
    pub has_users: bool,
    /// Whether the process has `--auto-join-password-file`.
    pub has_password_file: bool,
    /// Whether the process has `--certs-dir`.
    pub has_certs_dir: bool,
    /// Whether the client ports let a member's certificate change the membership.
    pub trusts_member_certificates: bool,
    /// The settings that do not protect the member as they seem to, each with its remedy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub bad_settings: Vec<String>,
    /// The member's statistics. `None` while the member is not running.
    pub vitals: Option<Vitals>,
    /// The read replicas that follow this process, directly or through other replicas. A replica
    /// lists itself first.
    pub replicas: Vec<Replica>,
    /// The read replicas with data that have recently asked this process to be their source. While
    /// the cluster has no leader, no replica has a source, and only this list names them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub searching_replicas: Vec<Replica>,
}

/// A read replica, as it has last reported itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replica {
    /// A random ID, chosen when the replica starts. Names need not be unique.
    pub id: u64,
    /// The replica's name.
    pub name: String,
    /// The name of the member or replica that this replica follows. Empty while there is none.
    pub source: String,
    /// The replica's client URLs.
    pub client_urls: Vec<String>,
    /// The version of etch.
    pub version: String,
    /// The revision of the replica's store; 0 while the replica is copying the database.
    pub revision: i64,
    /// The position of the data of a replica that is looking for a source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<CopyPosition>,
    /// The number of entries that the replica knows to be committed but has not applied.
    pub lag_entries: u64,
    /// How long the replica takes to catch up with the cluster.
    pub lag_ms: u64,
    /// The copies of the database that have failed since the replica last caught up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failed_copies: Option<FailedCopies>,
    /// The paths of the snapshot files in which the replica keeps discarded databases.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub kept_files: Vec<String>,
    /// Whether the replica is stopping. The field is left out if it is false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stopping: bool,
    /// The replica's free disk space and CPU time.
    pub resources: Resources,
}

/// A replica's consecutive attempts to copy the database and catch up, which have all failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailedCopies {
    /// The number of attempts.
    pub count: u64,
    /// The error of the last attempt.
    pub error: String,
}

impl fmt::Display for FailedCopies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "attempt {} has failed: {}", self.count, self.error)
    }
}

/// The result of testing whether a process could repair itself now by rejoining as a new member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RepairTest {
    /// The time since the process last confirmed this result.
    pub age_ms: u64,
    /// The problems with the credentials or the data directory that would prevent a repair.
    pub obstacles: Vec<String>,
}

/// Statistics of a running member. Times are milliseconds since 1970, and counters begin at the
/// member's start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Vitals {
    /// When the member started.
    pub started: u64,
    /// The time since the member started, on the monotonic clock.
    pub uptime_ms: u64,
    /// The number of key read and write requests.
    pub requests: u64,
    /// The buckets of `etcd_disk_wal_fsync_duration_seconds`.
    pub syncs: Vec<u64>,
    /// Bytes in use in the database.
    pub in_use: u64,
    /// The space quota.
    pub quota: Option<u64>,
    /// Bytes of memory in use.
    pub memory: u64,
    /// The memory limit in bytes.
    pub memory_limit: Option<u64>,
    /// The message about a reloaded CA file that no longer accepts the member's own certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost_trust: Option<String>,
    /// The certificate that expires first.
    pub certificate: Option<Certificate>,
    /// The certificates that clients use and that are near their end.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_certificates: Vec<Certificate>,
    /// The state of the archive. `None` without `--archive-url`.
    pub archive: Option<Archive>,
    /// Whether a write to the disk has outlasted the request timeout. Left out if it is false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub disk_hangs: bool,
    /// Whether the member is stopping. The field is left out if it is false.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stopping: bool,
    /// The recent state of the member's disk, CPU and network.
    pub resources: Resources,
}

/// The recent state of the disk, the CPU and the network of a process. The process reports slow
/// syncs and links only if they last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resources {
    /// The file system of the data, followed by that of the WAL if it is another one.
    pub volumes: Vec<Volume>,
    /// The share of the last 30 s in which a thread of the process has waited for a CPU. Under this name, 0.8.0
    /// reports the share in which a CPU limit has throttled the process.
    #[serde(rename = "throttledPercent")]
    pub cpu_wait_percent: u64,
    /// The number of requests that were refused or have timed out in the last 30 s, if such failures keep coming.
    pub overload_failures: Option<u64>,
    /// The typical duration of the slow WAL syncs, if syncs keep being slow.
    pub slow_sync_ms: Option<u64>,
    /// The ID of each member to which round trips keep being slow, and their typical duration in
    /// milliseconds.
    pub slow_links: Vec<(u64, u64)>,
    /// Whether the process has been short of CPU time while those round trips
    /// were measured. Round trips from and to the process then say nothing about the network.
    pub has_lacked_cpu: bool,
}

/// A file system on which a process stores data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Volume {
    /// `data` or `wal`.
    pub directory: String,
    /// The bytes that the process can still write.
    pub free: u64,
    /// The size in bytes.
    pub size: u64,
    /// The number of files that can still be created, if the file system has such a limit.
    pub free_inodes: Option<u64>,
}

/// A certificate in use.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The certificate's subject, such as `CN=m1`.
    pub subject: String,
    /// When the certificate expires, in milliseconds since 1970.
    pub expires: u64,
}

/// The state of the backup archive as one member sees it. A time of 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Archive {
    /// The age of the oldest write that is not archived.
    pub lag_ms: u64,
    /// How long a base snapshot or a trial restore has been overdue.
    pub overdue_ms: u64,
    /// The oldest point in time that can be restored.
    pub oldest: u64,
    /// The time of the last successful trial restore.
    pub last_trial: u64,
    /// The time of the last failed trial restore.
    pub last_failure: u64,
    /// Whether another cluster writes to the same URL.
    pub is_shared: bool,
    /// Whether the newest base snapshots differ from the archived log.
    pub is_suspect: bool,
    /// Whether some points in time within the retention period cannot be restored.
    pub has_holes: bool,
    /// For how long the member has tried to delete old objects without success.
    pub prune_failing_ms: u64,
    /// Whether several members may write to the archive. `false` with `--archive-single-writer`.
    pub is_multi_writer: bool,
    /// Why the member cannot upload segments, or could not take over from the member that does.
    pub error: Option<String>,
    /// Whether `error` is a refusal, which names the next step and lasts until the operator acts.
    pub is_refused: bool,
}
