//! Collects the figures of a running member for its status.

use std::sync::OnceLock;
use std::time::Duration;

use etch_cluster::health::{Archive, Certificate, Vitals};
use etch_member::Member;
use etch_member::clock::unix_ms;
use etch_member::metrics::Op;

use crate::memory::Memory;
use crate::process::state::Process;
use crate::usage::certificates::ClientCertificates;

/// How often a member confirms with a linearizable read that it has caught up.
pub const READ_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs of the vitals from components that are set up after the member.
pub struct VitalsInputs {
    started_ms: u64,
    /// Computes the figures of the archive from `now_ms` and `read_ms`.
    pub archive: OnceLock<Box<dyn Fn(u64, u64) -> Archive + Send + Sync>>,
}

impl Default for VitalsInputs {
    fn default() -> Self {
        Self { started_ms: unix_ms(), archive: OnceLock::new() }
    }
}

/// The certificates of clients that are near their end.
pub fn expiring(certificates: &ClientCertificates) -> Vec<Certificate> {
    let expiring = certificates.expiring((unix_ms() / 1000).cast_signed());
    let certificate = |(not_after, subject): (i64, String)| Certificate {
        subject,
        expires: u64::try_from(not_after).unwrap_or(0) * 1000,
    };
    expiring.into_iter().map(certificate).collect()
}

impl VitalsInputs {
    /// Collects the member's current vitals, except for those of its clients. `read_ms` is the time of the last linearizable read.
    pub fn read(
        &self,
        member: &Member,
        process: &Process,
        memory: &Memory,
        quota: i64,
        read_ms: u64,
    ) -> Vitals {
        let now_ms = member.clock.now_ms();
        let ops = [Op::Range, Op::ReadonlyTxn, Op::Put, Op::DeleteRange, Op::Txn];
        let requests = ops.iter().flat_map(|op| member.metrics.ops.requests(*op));
        let expiries = process.tls.acceptors().flat_map(|tls| tls.expiries());
        let certificate =
            expiries.min_by_key(|expiry| expiry.not_after).map(|expiry| Certificate {
                expires: u64::try_from(expiry.not_after).unwrap_or(0) * 1000,
                subject: expiry.subject,
            });
        let resources = process.current().resources.clone();
        Vitals {
            started: self.started_ms,
            uptime_ms: now_ms,
            requests: requests.map(|histogram| histogram.count()).sum(),
            syncs: member.metrics.disk.wal_fsync.buckets(),
            in_use: member.sizes().1,
            quota: u64::try_from(quota).ok(),
            memory: memory.used(),
            memory_limit: Some(memory.limit()).filter(|limit| *limit > 0),
            lost_trust: process.tls.acceptors().find_map(|tls| tls.lost_trust()),
            certificate,
            client_certificates: Vec::new(),
            archive: self.archive.get().map(|figures| figures(now_ms, read_ms)),
            disk_hangs: member.view.disk_hangs(),
            is_stopping: member.lifecycle.progress().is_ending(),
            resources,
        }
    }
}
