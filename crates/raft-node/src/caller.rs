//! The trait by which the node learns that a call has ended.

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
}
