//! The configuration of a node.

use crate::tuning::{APPEND_BYTES_MAX, APPENDS_PER_PEER_QUEUE, RETENTION_BYTES_MIN};

/// The configuration of a node. Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member's id.
    pub id: u64,
    /// Time between two ticks of raft, and between two heartbeats of a leader (`--heartbeat-interval`).
    pub heartbeat_ms: u64,
    /// Time without a leader before a member campaigns (`--election-timeout`).
    pub election_ms: u64,
    /// Whether a pre-vote precedes each election (`--pre-vote`).
    pub pre_vote: bool,
    /// Whether this member hands its leadership to a voter that is ready (`--avoid-leadership`).
    pub avoids_leadership: bool,
    /// Applied entries between two raft snapshots (`--snapshot-count`).
    pub snapshot_count: u64,
    /// Applied entries that stay in memory for slow followers (`--snapshot-catchup-entries`).
    pub catchup_entries: u64,
    /// The memory that the log may use while a member catches up after a snapshot.
    pub log_bytes: usize,
    /// Bytes of appends that the transport queues for one member. A leader keeps less than that in flight.
    pub peer_queue_bytes: usize,
    /// The largest entry (`--max-request-bytes`).
    pub max_request_bytes: usize,
    /// The timeout of a proposal or a read.
    pub request_timeout_ms: u64,
    /// Keys in one step of a compaction (`--compaction-batch-limit`).
    pub compaction_batch: usize,
    /// Pause between two compaction steps (`--compaction-sleep-interval`).
    pub compaction_pause_ms: u64,
    /// Bytes of changes that may wait in memory for the B+tree, which can be slower than the log. Above this the member
    /// accepts no entries.
    pub tail_bytes: usize,
    /// Longest time between a change and its commit to the B+tree (`--backend-batch-interval`).
    pub commit_interval_ms: u64,
    /// The number of changes that triggers a B+tree commit before the interval has passed
    /// (`--backend-batch-limit`).
    pub commit_changes: usize,
    /// The seed of request ids, read-index ids and election timeouts. It must differ from run to run.
    pub seed: u64,
    /// Whether this member is an observer for as long as it has no vote (`--observer`).
    pub is_observer: bool,
}

impl Config {
    /// The default of [`Config::log_bytes`].
    pub const LOG_BYTES: usize = RETENTION_BYTES_MIN;
    /// The default of [`Config::tail_bytes`].
    pub const TAIL_BYTES: usize = 512 << 20;

    /// The maximum size of an append with several entries.
    pub(crate) fn append_bytes_max(&self) -> u64 {
        APPEND_BYTES_MAX.min(self.peer_queue_bytes as u64 / APPENDS_PER_PEER_QUEUE)
    }
}
