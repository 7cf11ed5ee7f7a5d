//! The transport's settings.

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
    /// The etcd version that we announce to peers, as `major.minor.patch`. Any other format makes
    /// an etcd peer stop.
    pub version: String,
    /// Whether we announce to peers that we run with `--avoid-leadership`.
    pub avoids_leadership: bool,
    /// Raft's election timeout. The connect timeout is one second longer.
    pub election_timeout: Duration,
    /// The read timeout, at least 5 seconds.
    pub read_timeout: Duration,
    /// The write timeout, at least 5 seconds.
    pub write_timeout: Duration,
    /// The maximum bytes of `MsgApp` messages in each send queue of a peer. A single message may be
    /// larger.
    pub append_queue_bytes: usize,
    /// The bytes that a send queue reserves for messages other than `MsgApp`, in addition to
    /// `append_queue_bytes`.
    pub message_queue_bytes: usize,
}

/// The minimum read and write timeout. The interval of link heartbeats is derived from it.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// How long a TCP connect to another member may take, as in etcd.
pub fn connect_timeout(election_timeout: Duration) -> Duration {
    Duration::from_secs(1) + election_timeout
}

impl Settings {
    /// The default of [`Settings::append_queue_bytes`].
    pub const APPEND_QUEUE_BYTES: usize = 64 << 20;

    /// Creates default settings with the given member ID, cluster ID and peer URLs.
    pub fn new(member: u64, cluster: u64, urls: Vec<String>) -> Settings {
        Settings {
            member,
            cluster,
            urls,
            version: etch_api::ETCD_VERSION.to_owned(),
            avoids_leadership: false,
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
        connect_timeout(self.election_timeout)
    }

    /// Returns the interval of the keepalive frames on a raft stream, which is well below
    /// [`TIMEOUT_MIN`].
    pub(crate) fn link_heartbeat(&self) -> Duration {
        TIMEOUT_MIN / 3
    }
}
