//! The members to which the transport has a connection.

/// The connected members, each with the time at which it connected. Until the driver's first
/// report, all members count as connected.
#[derive(Debug, Default)]
pub(crate) struct Connections(Option<Vec<(u64, u64)>>);

impl Connections {
    pub fn set(&mut self, connected: Vec<(u64, u64)>) {
        self.0 = Some(connected);
    }

    /// The time since which `member` is connected, or `None` if it is not connected.
    pub fn since_ms(&self, member: u64) -> Option<u64> {
        let Some(connected) = &self.0 else { return Some(0) };
        connected.iter().find(|(id, _)| *id == member).map(|(_, since_ms)| *since_ms)
    }

    /// The connected members, each with the age of its connection.
    pub fn ages_ms(&self, now_ms: u64) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().flatten().map(move |(id, since_ms)| (*id, now_ms.saturating_sub(*since_ms)))
    }
}
