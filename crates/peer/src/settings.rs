//! The transport's settings. Not here: flags.

use std::time::Duration;

/// The member's identity, timeouts and queue limits.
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
    /// Raft's election timeout. The connect timeout is one second longer.
    pub election_timeout: Duration,
    /// The read timeout, at least 5 seconds.
    pub read_timeout: Duration,
    /// The write timeout, at least 5 seconds.
    pub write_timeout: Duration,
    /// Bytes of appends that may wait for a peer on one channel. A single message may be larger.
    pub append_queue_bytes: usize,
    /// Bytes of other messages that may wait beside them.
    pub message_queue_bytes: usize,
}

/// The minimum of both I/O timeouts, on which the interval of keepalives relies.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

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
            read_timeout: TIMEOUT_MIN,
            write_timeout: TIMEOUT_MIN,
            append_queue_bytes: Self::APPEND_QUEUE_BYTES,
            message_queue_bytes: 16 << 20,
        }
    }

    /// Raises the timeouts to their minimum.
    pub(crate) fn within_bounds(mut self) -> Settings {
        self.read_timeout = self.read_timeout.max(TIMEOUT_MIN);
        self.write_timeout = self.write_timeout.max(TIMEOUT_MIN);
        self
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        Duration::from_secs(1) + self.election_timeout
    }

    /// The interval of a stream's keepalives, well below [`TIMEOUT_MIN`].
    pub(crate) fn link_heartbeat(&self) -> Duration {
        TIMEOUT_MIN / 3
    }
}
