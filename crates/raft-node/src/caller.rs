//! The trait by which the node learns that a call has ended, and reports a proposal's progress.

/// A point on a proposal's way through the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Milestone {
    /// The proposal has left the queue, for the log or for the leader. A lost proposal can leave again.
    Submitted,
    /// The entry is committed, and waits to be applied.
    Committed,
    /// The entry is applied.
    Applied,
}

/// Whether a call's client still waits. This decides whether the call's proposal may leave the member
/// (invariant I13), because a client that has given up may have written a newer value elsewhere.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CallState {
    /// The client waits. The proposal may wait for a leader, and is repeated if it is lost.
    #[default]
    Waiting,
    /// The client's input has ended, so the client is either gone or only reads. The proposal leaves
    /// only if the member has had the same connected leader ever since the call began.
    HungUp {
        /// When the call began, by the node's clock.
        began_ms: u64,
    },
    /// The call was canceled, or its deadline has passed. The proposal does not leave.
    Ended,
}

/// The driver's handle for a call that waits for the node.
pub trait Caller: Sized {
    /// The current state of the call.
    fn state(&self) -> CallState;

    /// Whether the request may be proposed again if it is lost with the leader.
    fn is_repeatable(&self) -> bool {
        true
    }

    /// Called when a proposal times out that may still be applied. Returns a second caller that gets
    /// the result in that case. The node drops the second caller when it gives up waiting.
    fn late_caller(&mut self) -> Option<Self> {
        None
    }

    /// Called when the caller's request reaches a milestone. Returns whether the caller uses the
    /// milestones. If it does not, the node may skip the later milestones.
    fn reached(&self, _milestone: Milestone) -> bool {
        false
    }
}
