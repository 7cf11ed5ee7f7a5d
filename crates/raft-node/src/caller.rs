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

/// The driver's handle for a call that waits for the node.
pub trait Caller: Sized {
    /// Whether the call was canceled, or its deadline has passed. Its proposal must not leave this member then: the
    /// client may have written a newer value meanwhile.
    fn has_ended(&self) -> bool;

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
