//! The trait by which the node learns that a call has ended.

/// The driver's handle for a call that waits for the node.
pub trait Caller {
    /// Whether the call was canceled, or its deadline has passed. Its proposal must not leave this member then: the
    /// client may have written a newer value meanwhile.
    fn has_ended(&self) -> bool;
}
