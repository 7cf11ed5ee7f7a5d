//! What a transport is told when it is made. Not here: flags.

use std::time::Duration;

/// Who we are, and the bounds within which the transport works.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Our member id.
    pub member: u64,
    /// The cluster's id.
    pub cluster: u64,
    /// The peer URLs that we advertise.
    pub urls: Vec<String>,
    /// The version that we announce: three numbers with dots. An etcd stops at anything else.
    pub version: String,
    /// Raft's election timeout: connecting may take so long, and a second more.
    pub election_timeout: Duration,
    /// How long a connection may be silent while we wait for bytes. Less than 5 seconds counts as 5 seconds.
    pub read_timeout: Duration,
    /// How long a connection may take no bytes while we have some. Less than 5 seconds counts as 5 seconds.
    pub write_timeout: Duration,
    /// Bytes of appends that may wait for a peer on one channel. A single message may be larger.
    pub append_queue_bytes: usize,
    /// Bytes of other messages that may wait beside them.
    pub message_queue_bytes: usize,
}

/// The least for both I/O timeouts: streams are kept alive by heartbeats that suppose it.
const LEAST_TIMEOUT: Duration = Duration::from_secs(5);

impl Settings {
    /// The default of [`Settings::append_queue_bytes`].
    pub const APPEND_QUEUE_BYTES: usize = 64 << 20;

    /// Defaults for everything but the identity.
    pub fn new(member: u64, cluster: u64, urls: Vec<String>) -> Settings {
        Settings {
            member,
            cluster,
            urls,
            version: etch_api::ETCD_VERSION.to_owned(),
            election_timeout: Duration::from_secs(1),
            read_timeout: LEAST_TIMEOUT,
            write_timeout: LEAST_TIMEOUT,
            append_queue_bytes: Self::APPEND_QUEUE_BYTES,
            message_queue_bytes: 16 << 20,
        }
    }

    /// The same, with timeouts that are not too short.
    pub(crate) fn within_bounds(mut self) -> Settings {
        self.read_timeout = self.read_timeout.max(LEAST_TIMEOUT);
        self.write_timeout = self.write_timeout.max(LEAST_TIMEOUT);
        self
    }

    /// How long connecting may take.
    pub(crate) fn connect_timeout(&self) -> Duration {
        Duration::from_secs(1) + self.election_timeout
    }

    /// How often a stream says that it is alive. Its reader gives up after [`LEAST_TIMEOUT`] or more.
    pub(crate) fn link_heartbeat(&self) -> Duration {
        LEAST_TIMEOUT / 3
    }
}
