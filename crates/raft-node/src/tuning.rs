//! The node's constants. Each name has its subject and its unit. Not here: what flags can set (`Config`), and the
//! shares of the memory limit (`memory`).

// Proposals.

/// The maximum number of pending proposals with a caller. Further callers get `too many requests`.
pub const PENDING_PROPOSALS_MAX: usize = 100_000;
/// A leader appends no proposals while this much of its log is uncommitted. They wait in the queue instead, where they
/// are dropped when their calls end and so do not delay later ones.
pub const UNCOMMITTED_BYTES_MAX: usize = 32 << 20;
/// A leader appends no proposals while a committed entry has waited longer than this to be applied.
pub const APPLY_LAG_MAX_MS: u64 = 100;
/// How long proposals wait for the previous batch to commit. Members may be far apart, and then batches must overlap.
pub const GROUP_COMMIT_WAIT_MAX_MS: u64 = 2;

// The log.

/// The size of a batch of proposals, and so about that of a WAL write. It bounds the latency of the batch's first
/// entry.
pub const BATCH_BYTES_MAX: usize = 4 << 20;
/// The size of an append to a follower, as in etcd.
pub const APPEND_BYTES_MAX: u64 = 1 << 20;
/// Unacknowledged appends for each follower, as in etcd.
pub const APPENDS_IN_FLIGHT_MAX: usize = 512;
/// The transport's queue holds this many times the bytes that may be in flight to a follower. After a lost append it
/// holds the old window and the repeated one, and each may be exceeded by its last append.
pub const WINDOWS_PER_PEER_QUEUE: usize = 4;
/// The transport's queue holds at least this many appends of the usual largest size.
pub const APPENDS_PER_PEER_QUEUE: u64 = 64;

// Applying and committing.

/// The size limit of the entries that one job applies to the state. Their callers are
/// answered only when the job ends.
pub const JOB_BYTES_MAX: u64 = 4 << 20;
/// The maximum number of entries that one job applies.
pub const JOB_ENTRIES_MAX: usize = 4096;
/// A job ends early after the entry with which it has done this much work, in bytes copied or their equivalent in keys.
/// That takes about 10 ms.
pub const JOB_WORK_MAX: u64 = 32 << 20;
/// The maximum estimated work of a quick job, which runs inline instead of on the apply thread.
pub const QUICK_JOB_WORK_MAX: u64 = 1 << 20;
/// The maximum number of entries that are applied inline. More entries amortize the cost of waking
/// the apply thread.
pub const QUICK_JOB_ENTRIES_MAX: usize = 16;
/// The maximum size of an entry that is applied inline instead of on the apply thread.
pub const QUICK_JOB_ENTRY_BYTES_MAX: usize = 64 << 10;
/// The maximum number of watch events (watchers times entries) of a job that runs inline.
pub const QUICK_JOB_EVENTS_MAX: i64 = 10_000;
/// The size of applied changes that triggers a commit of the B+tree before its interval has passed.
/// They are held in memory until then, and at this size the fixed cost of a commit is small.
pub const TREE_COMMIT_BYTES: usize = 4 << 20;
/// The total size of applied entries that triggers a raft snapshot, regardless of their number.
/// This bounds the WAL and the part of it that is read at startup.
pub const RAFT_SNAPSHOT_BYTES: usize = 512 << 20;

// Members that are behind.

/// A leader keeps this multiple of `--snapshot-catchup-entries` for a follower that lags. Otherwise a short stall of
/// its disk under load would cost a snapshot.
pub const RETENTION_LAG_FACTOR: u64 = 10;
/// After a snapshot, a silent member's entries are kept this long.
pub const RETENTION_SILENCE_MAX_MS: u64 = 30_000;
/// The log that is kept for a member after a snapshot, even if the database is smaller.
pub const RETENTION_BYTES_MIN: usize = 512 << 20;
/// The delay before a snapshot is sent again after the second failed transfer in a row. The delay
/// doubles with each further failure.
pub const SNAPSHOT_BACKOFF_MIN_MS: u64 = 500;
/// The longest delay before a failed snapshot transfer is retried.
pub const SNAPSHOT_BACKOFF_MAX_MS: u64 = 10_000;

// Elections.

/// After a split vote, the candidate that yields pauses its election timer for this many times its
/// last WAL write. The other candidate may have begun one write later, pauses for one, and needs
/// one for its next vote; one more covers the spread of their timeouts.
pub const SPLIT_VOTE_PAUSE_WRITES: u64 = 4;
/// A member that avoids leadership waits at least this long before it returns the leadership to the
/// member that has handed it over. A stop with the default drain takes less time.
pub const HANDOVER_RETURN_BACKOFF_MS: u64 = 30_000;
/// The longest backoff between two handovers to the same voter.
pub const HANDOVER_BACKOFF_MAX_MS: u64 = 3_600_000;
/// A backoff between handovers is forgotten this long after its end.
pub const HANDOVER_BACKOFF_RESET_MS: u64 = 600_000;
/// The successor of an unreachable leader leads at least this long before it hands over for the same
/// reason.
pub const HANDOVER_HOLD_MIN_MS: u64 = 600_000;

// Reads.

/// A read-index request without a response is repeated after this time, as in etcd.
pub const READ_INDEX_RETRY_MS: u64 = 500;
/// Read-index rounds overlap if the last round trip took at least this long. Below that, batching
/// more reads into a round saves more than the wait costs.
pub const READ_OVERLAP_MIN_MS: u64 = 5;
/// The maximum number of read-index rounds in flight, not counting retries.
pub const READ_ROUNDS_MAX: u64 = 32;
/// The maximum number of read-index requests from other members and read replicas that wait for a
/// round. Above this limit, the oldest requests are dropped, and their senders retry.
pub const PEER_READS_MAX: usize = 4096;

// Replicas.

/// How long a source keeps log entries in memory for a read replica whose connection has closed.
/// The same time applies after the source has started.
pub const FEED_RETENTION_MS: u64 = 10_000;
/// A replica sends no proposals while this many bytes of proposals are unacknowledged. Further
/// proposals wait in its queue, where they are dropped when their calls end, and not in a socket.
pub const FEED_PROPOSAL_BYTES_MAX: usize = 256 << 10;
/// A source logs the proposals that it has dropped at most once in this time.
pub const FEED_DROP_REPORT_INTERVAL_MS: u64 = 10_000;
/// The maximum number of a replica's confirmed read indexes that wait to be applied on the source.
pub const FEED_READS_MAX: usize = 64;
/// A read replica acknowledges new entries once per tick, or as soon as it has received this many
/// messages, which is an eighth of its source's send window.
pub const FEED_ACK_MESSAGES: usize = APPENDS_IN_FLIGHT_MAX / 8;
/// A read replica also acknowledges new entries as soon as it has received this many bytes.
pub const FEED_ACK_BYTES: usize = 2 << 20;
/// Without new entries a replica sends its digest after this many ticks.
pub const FEED_ACK_TICKS: u64 = 10;
/// A delay that all messages of a replica have had for this many ticks is taken for a difference of the clocks.
pub const FEED_CLOCK_TICKS: u64 = 2 * FEED_ACK_TICKS;
/// A replica's backoff after it has discarded two short-lived database copies in a row. The backoff
/// doubles with each further copy.
pub const COPY_BACKOFF_MIN_MS: u64 = 500;
/// The longest backoff of a read replica before it copies the database again.
pub const COPY_BACKOFF_MAX_MS: u64 = 60_000;

// Timers.

/// How often the leader checks for expired leases. A lease's TTL starts at one poll and its expiry
/// is noticed at another, so two intervals must fit in the 500 ms within which etcd revokes a
/// lease.
pub const LEASE_POLL_INTERVAL_MS: u64 = 200;
/// The longest renewal window (see `renewals.rs`). The limit keeps the window below the election
/// timeouts of the other members, if this member's timeout is much longer.
pub const RENEWAL_WINDOW_MAX_MS: u64 = 300;
/// The maximum number of expired leases that the leader revokes in one batch, and likewise of lease
/// checkpoints. A client's write waits behind one such batch.
pub const LEASES_PER_BATCH_MAX: usize = 200;
/// How long the node keeps a caller for the result of a proposal that has timed out. After a longer
/// outage, a member usually catches up with a snapshot, which hides the result.
pub const LATE_RESULT_TIMEOUT_MS: u64 = 3_600_000;
/// The maximum number of such callers.
pub const LATE_CALLERS_MAX: usize = 4096;
/// How long a hurried compaction pauses before it checks again for a commit or for the end of older reads.
pub const HURRIED_PAUSE_MS: u64 = 2;

/// How often unused tokens are removed, as in etcd.
pub const TOKEN_POLL_INTERVAL_MS: u64 = 1000;
/// A cluster version that was not applied is proposed again after this time.
pub const VERSION_RETRY_MS: u64 = 5000;
