//! The members to which the transport has a connection.

use std::collections::BTreeSet;

/// The transport's connection to another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Connection {
    /// The other member's id.
    pub member: u64,
    /// The time at which the connection was established.
    pub since_ms: u64,
    /// Whether the member is known to run etch.
    pub is_etch: bool,
    /// Whether the member is known to run etcd.
    pub is_etcd: bool,
    /// Whether the member runs with `--avoid-leadership`.
    pub avoids_leadership: bool,
    /// Whether the other member has a stream open to this member.
    pub has_inbound_stream: bool,
    /// Whether this member has a stream open to the other member.
    pub has_outbound_stream: bool,
}

/// The connected members. Until the driver's first report, all members count as connected.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    connected: Option<Vec<Connection>>,
    /// The members that ran etch when they were last connected.
    etch: BTreeSet<u64>,
}

impl Connections {
    pub fn set(&mut self, connected: Vec<Connection>) {
        for to in &connected {
            if to.is_etch {
                self.etch.insert(to.member);
            } else {
                self.etch.remove(&to.member);
            }
        }
        self.connected = Some(connected);
    }

    /// Whether `member` ran etch when it was last connected.
    pub fn is_etch(&self, member: u64) -> bool {
        self.etch.contains(&member)
    }

    /// The time since which `member` is connected, or `None` if it is not connected.
    pub fn since_ms(&self, member: u64) -> Option<u64> {
        let Some(connected) = &self.connected else { return Some(0) };
        connected.iter().find(|to| to.member == member).map(|to| to.since_ms)
    }

    /// Whether `member` is known to run with `--avoid-leadership`.
    pub fn avoids_leadership(&self, member: u64) -> bool {
        self.connected.iter().flatten().any(|to| to.member == member && to.avoids_leadership)
    }

    /// Whether `member` has a stream open to this member.
    pub fn has_inbound_stream(&self, member: u64) -> bool {
        let is_open = |to: &Connection| to.member == member && to.has_inbound_stream;
        self.connected.as_ref().is_none_or(|connected| connected.iter().any(is_open))
    }

    /// Whether this member has a stream open to `member`.
    pub fn has_outbound_stream(&self, member: u64) -> bool {
        let is_open = |to: &Connection| to.member == member && to.has_outbound_stream;
        self.connected.as_ref().is_none_or(|connected| connected.iter().any(is_open))
    }

    /// Whether a connected member runs etcd.
    pub fn has_etcd(&self) -> bool {
        self.connected.iter().flatten().any(|to| to.is_etcd)
    }

    /// The connected members, each with the age of its connection.
    pub fn ages_ms(&self, now_ms: u64) -> impl Iterator<Item = (u64, u64)> {
        self.connected
            .iter()
            .flatten()
            .map(move |to| (to.member, now_ms.saturating_sub(to.since_ms)))
    }
}
