//! Why a member cannot start. Not here: failures of a running member (`lifecycle`).

use std::fmt;

/// Why a member cannot start. Each variant has the text for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartError {
    /// The member's data is wrong, so it must be replaced by a new member.
    Damaged(String),
    /// The member's data records that it was removed from its cluster.
    Removed(String),
    /// Another socket is bound to a listen address.
    AddressInUse(String),
    /// Any other reason. The data may be intact.
    Other(String),
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Damaged(why) | Self::Removed(why) | Self::AddressInUse(why) | Self::Other(why)) =
            self;
        f.write_str(why)
    }
}

impl std::error::Error for StartError {}

impl From<String> for StartError {
    fn from(why: String) -> Self {
        Self::Other(why)
    }
}
