//! The keys that are attached to one lease.

use std::collections::BTreeSet;

use bytes::Bytes;

/// A sorted set of keys. Most leases have one key, and the smallest node of a `BTreeSet` has room for eleven.
#[derive(Default)]
pub(super) enum Keys {
    #[default]
    None,
    One(Box<[u8]>),
    #[expect(clippy::box_collection, reason = "the box makes every lease smaller")]
    Many(Box<BTreeSet<Bytes>>),
}

impl Keys {
    /// Adds a copy of the key. Returns whether the key is new.
    pub fn insert(&mut self, key: &[u8]) -> bool {
        match self {
            Self::None => *self = Self::One(key.into()),
            Self::One(only) if **only == *key => return false,
            Self::One(only) => {
                let both = [std::mem::take(only).into(), Bytes::copy_from_slice(key)];
                *self = Self::Many(Box::new(both.into()));
            }
            Self::Many(keys) => return keys.insert(Bytes::copy_from_slice(key)),
        }
        true
    }

    /// Removes the key. Returns whether the key was in the set.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        match self {
            Self::One(only) if **only == *key => {
                *self = Self::None;
                true
            }
            Self::None | Self::One(_) => false,
            Self::Many(keys) => keys.remove(key),
        }
    }

    pub fn len(&self) -> usize {
        match self {
            Self::None => 0,
            Self::One(_) => 1,
            Self::Many(keys) => keys.len(),
        }
    }

    /// The keys in order.
    pub fn to_vec(&self) -> Vec<Bytes> {
        match self {
            Self::None => Vec::new(),
            Self::One(only) => vec![Bytes::copy_from_slice(only)],
            Self::Many(keys) => keys.iter().cloned().collect(),
        }
    }

    /// The keys in order, without copying them.
    pub fn into_vec(self) -> Vec<Bytes> {
        match self {
            Self::None => Vec::new(),
            Self::One(only) => vec![only.into()],
            Self::Many(keys) => keys.into_iter().collect(),
        }
    }
}
