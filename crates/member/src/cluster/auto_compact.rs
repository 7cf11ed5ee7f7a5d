//! Automatic compaction, by time (`periodic`) or number of revisions (`revision`), at etcd's
//! intervals.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::etcdserverpb::CompactionRequest;
use etch_config::AutoCompaction;
use etch_os::{log_info, log_warn};
use prost::Message as _;
use serde_json::json;
use tokio::time::sleep;

use crate::Member;

/// How often the revision is checked in revision mode.
const REVISION_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The longest time between two compactions in periodic mode.
const MAX_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// Samples of the revision in each interval between two compactions.
const SAMPLES_PER_INTERVAL: u32 = 10;

/// The fields of etcd's log lines about a compaction, besides its revision.
struct LogFields {
    name: &'static str,
    /// The name of the log field that shows the configured retention.
    key: &'static str,
    retention: serde_json::Value,
    /// The retry interval.
    retry: Duration,
}

/// Runs automatic compaction until the future is dropped. Returns immediately if `mode` is `Off`.
pub async fn run(mode: AutoCompaction, member: &Member) {
    match mode {
        AutoCompaction::Off => {}
        AutoCompaction::Periodic(period) => periodic(period, member).await,
        AutoCompaction::Revision(keep) => by_revision(keep, member).await,
    }
}

/// Keeps a period's worth of samples of the revision; compacts to the oldest each hour, or each period if
/// that is shorter.
async fn periodic(period: Duration, member: &Member) {
    let interval = period.min(MAX_INTERVAL);
    let pause = interval / SAMPLES_PER_INTERVAL;
    let window = usize::try_from(period.as_nanos() / pause.as_nanos().max(1)).unwrap_or(usize::MAX);
    let retention = json!(etch_gotext::duration(period));
    let fields = LogFields { name: "periodic", key: "compact-period", retention, retry: pause };
    let mut samples = VecDeque::new();
    let mut since_last = Duration::ZERO;
    let mut last = 0;
    loop {
        samples.push_back(member.store.revision());
        if samples.len() > window.saturating_add(1) {
            samples.pop_front();
        }
        sleep(pause).await;
        since_last += pause;
        let full = samples.len() > window;
        let Some(&oldest) = samples.front() else { continue };
        if !full || since_last < interval || oldest <= last {
            continue;
        }
        if compact(oldest, &fields, member).await {
            last = oldest;
            since_last = Duration::ZERO;
        }
    }
}

async fn by_revision(keep: i64, member: &Member) {
    let fields = LogFields {
        name: "revision",
        key: "revision-compaction-retention",
        retention: json!(keep),
        retry: REVISION_INTERVAL,
    };
    let mut last = 0;
    loop {
        sleep(REVISION_INTERVAL).await;
        let target = member.store.revision() - keep;
        if target > 0 && target != last && compact(target, &fields, member).await {
            last = target;
        }
    }
}

/// Proposes a compaction and waits. True if it has succeeded, or the revision was already compacted.
async fn compact(revision: i64, fields: &LogFields, member: &Member) -> bool {
    if member.view.leader() != member.identity.member {
        return false;
    }
    let LogFields { name, key, retention, retry } = fields;
    log_info!(member.log, &format!("starting auto {name} compaction"), "revision" => revision, key => retention);
    let body = CompactionRequest { revision, physical: false }.encode_to_vec().into();
    let began = Instant::now();
    match member.propose(RequestKind::Compaction, body).await {
        Ok(_) | Err(Error::Compacted) => {
            log_info!(
                member.log,
                &format!("completed auto {name} compaction"),
                "revision" => revision,
                key => retention,
                "took" => began.elapsed(),
            );
            true
        }
        Err(error) => {
            log_warn!(
                member.log,
                &format!("failed auto {name} compaction"),
                "revision" => revision,
                key => retention,
                "retry-interval" => retry,
                "error" => error.message(),
            );
            false
        }
    }
}
