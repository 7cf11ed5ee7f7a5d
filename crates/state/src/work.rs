//! The cost of applying entries, by which a batch is bounded without a clock. The unit is one byte copied. Not here: the
//! bounds themselves, which the node sets.

/// One change of a key.
pub(crate) const CHANGE: u64 = 2 << 10;
/// A key that a range visits in the index.
pub(crate) const KEY: u64 = 128;
/// Finding a stored value, whose length counts too.
pub(crate) const VALUE: u64 = 4 << 10;
/// A change of users or roles, after which permissions are computed again.
pub(crate) const AUTH_CHANGE: u64 = 1 << 20;
