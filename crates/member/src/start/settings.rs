//! Converts the flags to the settings of recovery, the node and the transport.

use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etch_config::{Config, Mode};
use etch_disk::fs::{Disk, RealDisk};
use etch_disk::{backend, wal};
use etch_raft_node::{Identity, MemoryShares, Recovery};
use etch_state::StateConfig;
use etch_state::lease::LessorConfig;
use etch_state::members::Member as MemberRow;
use etch_state::version::ETCD;

/// The file system, which does not flush with `--unsafe-no-fsync`.
pub fn disk(config: &Config) -> Arc<dyn Disk> {
    Arc::new(if config.unsafe_no_fsync { RealDisk::without_flush() } else { RealDisk::new() })
}

/// The file system for databases that are received from other members.
pub fn download_disk(config: &Config) -> Arc<dyn Disk> {
    if config.unsafe_no_fsync { disk(config) } else { Arc::new(RealDisk::new().piecewise()) }
}

/// The paths of the member's files, and the options to open them with.
pub fn recovery(config: &Config, memory: MemoryShares) -> anyhow::Result<Recovery> {
    let member_dir = Path::new(&config.data_dir).join("member");
    let wal_dir = if config.wal_dir.is_empty() {
        member_dir.join("wal")
    } else {
        PathBuf::from(&config.wal_dir)
    };
    let peer_urls = etch_config::urls::strings(&config.initial_advertise_peer_urls);
    let new_member = MemberRow::new(&config.name, &peer_urls, &config.initial_cluster_token, None);
    // The minimum lease TTL is 1.5 election timeouts, rounded down to heartbeats and then up to
    // seconds. This matches etcd, because all members must agree.
    let heartbeat = config.heartbeat_interval.max(1);
    let min_ttl = (config.election_timeout / heartbeat * 3 / 2 * heartbeat).div_ceil(1000);
    let checkpoints = config.feature_gates.enabled("LeaseCheckpoint");
    let checks = if config.integrity.is_on() {
        backend::Checks::KeepDamagedValues
    } else {
        backend::Checks::Off
    };
    Ok(Recovery {
        wal_dir,
        snap_dir: member_dir.join("snap"),
        meant_dirs: config.meant_data_dirs(),
        new_member,
        others: Vec::new(),
        joins: None,
        may_create: config.mode().joins_by_itself() || config.initial_cluster_state != "existing",
        force_new_cluster: config.force_new_cluster,
        may_drop_v2_content: config.may_drop_v2_content,
        memory,
        wal: wal::Options { keep_cached: config.archive.is_on(), ..wal::Options::default() },
        backend: backend::Options { checks, ..backend::Options::default() },
        state: StateConfig {
            quota_bytes: u64::try_from(config.quota()).unwrap_or(0),
            leases: LessorConfig {
                min_ttl: i64::try_from(min_ttl)?,
                checkpoint_interval_ms: checkpoints.then_some(5 * 60 * 1000),
                ..LessorConfig::default()
            },
            persist_checkpoints: config.feature_gates.enabled("LeaseCheckpointPersist"),
            max_learners: usize::try_from(config.max_learners).unwrap_or(0),
        },
    })
}

/// The node's configuration.
pub fn node(config: &Config, memory: MemoryShares, id: u64) -> etch_raft_node::Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    etch_raft_node::Config {
        id,
        heartbeat_ms: config.heartbeat_interval,
        election_ms: config.election_timeout,
        pre_vote: config.pre_vote,
        avoids_leadership: config.avoid_leadership,
        snapshot_count: config.snapshot_count,
        catchup_entries: config.snapshot_catchup_entries,
        peer_queue_bytes: etch_raft_transport::Settings::APPEND_QUEUE_BYTES,
        log_bytes: memory.catch_up(),
        max_request_bytes: usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX),
        request_timeout_ms: config.request_timeout_ms(),
        compaction_batch: usize::try_from(config.compaction_batch_limit).unwrap_or(1000).max(1),
        compaction_pause_ms: ms(config.compaction_sleep_interval),
        tail_bytes: etch_raft_node::Config::TAIL_BYTES,
        commit_interval_ms: match ms(config.backend_batch_interval) {
            0 => 100,
            given => given,
        },
        commit_changes: match usize::try_from(config.backend_batch_limit) {
            Ok(given) if given > 0 => given,
            _ => 10_000,
        },
        seed: RandomState::new().hash_one(id),
        is_observer: config.mode() == Mode::Observer,
    }
}

/// The transport's settings.
pub fn transport(
    config: &Config,
    Identity { member, cluster }: Identity,
) -> etch_raft_transport::Settings {
    let urls = etch_config::urls::strings(&config.initial_advertise_peer_urls);
    etch_raft_transport::Settings {
        version: ETCD.to_string(),
        avoids_leadership: config.avoid_leadership,
        election_timeout: Duration::from_millis(config.election_timeout),
        read_timeout: config.raft_read_timeout,
        write_timeout: config.raft_write_timeout,
        ..etch_raft_transport::Settings::new(member, cluster, urls)
    }
}
