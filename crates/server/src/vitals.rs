//! `/etch/vitals` on the peer port: the figures of this member that the consoles of all members show. Like `/metrics`, it
//! needs no login. Members of different releases read it, so fields are only ever added. Not here: judging them
//! (`console`).

use std::sync::{Arc, OnceLock};

use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_member::metrics::Op;
use etch_tls::Acceptor;
use serde::{Deserialize, Serialize};

use crate::memory::Memory;

/// The path.
pub const VITALS_PATH: &str = "/etch/vitals";

/// The parts that start after the member.
pub struct Sources {
    started_ms: u64,
    /// The TLS acceptors of the ports.
    pub acceptors: OnceLock<Vec<Arc<Acceptor>>>,
    /// The progress of the archive.
    pub archive: OnceLock<Arc<etch_archive::Shared>>,
}

impl Default for Sources {
    fn default() -> Self {
        Self { started_ms: unix_ms(), acceptors: OnceLock::new(), archive: OnceLock::new() }
    }
}

/// Times are milliseconds since 1970, and counts are since the start.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// Such as `CN=m1`.
    pub subject: String,
    /// The end of its validity.
    pub expires: u64,
}

/// The archive as a member knows it. A time of 0 is never.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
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
}

impl Vitals {
    /// The figures of now.
    pub fn of(member: &Member, sources: &Sources, memory: &Memory, quota: i64) -> Self {
        let now_ms = member.clock.now_ms();
        let ops = [Op::Range, Op::ReadonlyTxn, Op::Put, Op::DeleteRange, Op::Txn];
        let requests = ops.iter().flat_map(|op| member.metrics.ops.requests(*op));
        let expiries = sources.acceptors.get().into_iter().flatten().flat_map(|tls| tls.expiries());
        let certificate =
            expiries.min_by_key(|expiry| expiry.not_after).map(|expiry| Certificate {
                expires: u64::try_from(expiry.not_after).unwrap_or(0) * 1000,
                subject: expiry.subject,
            });
        let age = |since: Option<u64>| since.map_or(0, |since| now_ms.saturating_sub(since));
        let archive = sources.archive.get().map(|progress| {
            let figures = progress.figures();
            Archive {
                lag_ms: age(progress.waiting_since_ms()),
                overdue_ms: age(figures.due_since_ms),
                oldest: figures.oldest_ms,
                last_trial: figures.last_verified_ms,
                last_failure: figures.last_failure_ms,
                is_shared: figures.foreign_timelines > 0,
            }
        });
        Self {
            started: sources.started_ms,
            uptime_ms: now_ms,
            requests: requests.map(|histogram| histogram.count()).sum(),
            syncs: member.metrics.disk.wal_fsync.buckets(),
            in_use: member.sizes().1,
            quota: u64::try_from(quota).ok(),
            memory: memory.used(),
            memory_limit: Some(memory.limit()).filter(|limit| *limit > 0),
            certificate,
            archive,
        }
    }
}
