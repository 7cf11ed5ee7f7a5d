//! Decides when a leader proposes the cluster version, and which version.

use etch_state::members::{Member, Members};
use etch_state::version::{ETCD, MIN_CLUSTER, Version};

use super::timer::Timer;
use crate::tuning::VERSION_RETRY_MS;

/// What a leader knows of the versions that the members run.
#[derive(Debug, Default)]
pub(crate) struct VersionPublisher {
    /// The lowest version that any member runs. `None` before the members were polled, and
    /// `Some(None)` if a member has not answered.
    lowest: Option<Option<Version>>,
    /// The cluster version is proposed again if it is not applied by then.
    retry: Timer,
}

impl VersionPublisher {
    /// Records the result of polling the members. `None` means that a member has not answered.
    pub fn set_lowest(&mut self, version: Option<Version>) {
        self.lowest = Some(version);
    }

    /// Forgets the result of the last poll, when this member begins or stops to lead.
    pub fn forget_lowest(&mut self) {
        self.lowest = None;
    }

    /// Returns the cluster version that the leader `us` must propose now, if any: the lowest of the
    /// members' versions, or the target of a downgrade. Only a downgrade lowers the version.
    pub fn poll(&mut self, now_ms: u64, us: u64, members: &Members) -> Option<Version> {
        let downgrade = members.downgrade();
        let target = if downgrade.enabled { downgrade.target_version.parse().ok() } else { None };
        let lowest = if members.len() == 1 { Some(Some(ETCD.cluster())) } else { self.lowest };
        let wanted = match (members.version(), target, lowest) {
            // A downgrade waits for all members: one that does not answer may not support it.
            (Some(current), Some(target), Some(Some(_))) if target < current => target,
            (Some(current), None, Some(Some(lowest))) if lowest > current => lowest,
            // While a member's version is unknown, the oldest supported one is used.
            (None, _, Some(lowest)) => lowest.unwrap_or(MIN_CLUSTER),
            _ => return None,
        };
        let is_started = members.get(us).is_some_and(Member::is_started);
        (is_started && self.retry.poll(now_ms, VERSION_RETRY_MS)).then_some(wanted)
    }
}
