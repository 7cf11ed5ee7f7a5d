//! The space that keys use in the database, and its sums for the children of a node.

use std::iter::Sum;
use std::ops::{Add, AddAssign, Sub, SubAssign};

/// The space that keys use: their stored `KeyValue`s in the bucket `key`, without the revisions under which they are
/// stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Keys that are alive.
    pub keys: u64,
    /// The size of the live keys' latest versions, in bytes.
    pub live_bytes: u64,
    /// The number of stored versions, including uncompacted old versions and tombstones.
    pub versions: u64,
    /// Bytes of all versions.
    pub bytes: u64,
}

impl Usage {
    /// Subtracts `before` from this sum and adds `after`.
    pub(super) fn change(&mut self, before: Usage, after: Usage) {
        *self += after;
        *self -= before;
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.keys += other.keys;
        self.live_bytes += other.live_bytes;
        self.versions += other.versions;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Self) {
        self.keys -= other.keys;
        self.live_bytes -= other.live_bytes;
        self.versions -= other.versions;
        self.bytes -= other.bytes;
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(mut self, other: Self) -> Self {
        self += other;
        self
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(mut self, other: Self) -> Self {
        self -= other;
        self
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Add::add)
    }
}

/// The space used below each child of a node.
#[derive(Debug, Default)]
pub(super) struct Sums {
    /// The number of live keys below each child. It is a separate array because most requests only
    /// count keys.
    keys: Vec<u64>,
    rest: Vec<Rest>,
}

/// A [`Usage`] without the key count.
#[derive(Clone, Copy, Debug)]
struct Rest {
    live_bytes: u64,
    versions: u64,
    bytes: u64,
}

impl Sums {
    pub fn get(&self, i: usize) -> Usage {
        let Rest { live_bytes, versions, bytes } = self.rest[i];
        Usage { keys: self.keys[i], live_bytes, versions, bytes }
    }

    pub fn insert(&mut self, i: usize, usage: Usage) {
        let Usage { keys, live_bytes, versions, bytes } = usage;
        self.keys.insert(i, keys);
        self.rest.insert(i, Rest { live_bytes, versions, bytes });
    }

    pub fn remove(&mut self, i: usize) -> Usage {
        let usage = self.get(i);
        self.keys.remove(i);
        self.rest.remove(i);
        usage
    }

    pub fn split_off(&mut self, at: usize) -> Self {
        Self { keys: self.keys.split_off(at), rest: self.rest.split_off(at) }
    }

    pub fn append(&mut self, mut other: Self) {
        self.keys.append(&mut other.keys);
        self.rest.append(&mut other.rest);
    }

    /// Subtracts `before` from the sum of child `i` and adds `after`.
    pub fn change(&mut self, i: usize, before: Usage, after: Usage) {
        if before.keys != after.keys {
            self.keys[i] = self.keys[i] + after.keys - before.keys;
        }
        let rest = &mut self.rest[i];
        rest.live_bytes = rest.live_bytes + after.live_bytes - before.live_bytes;
        rest.versions = rest.versions + after.versions - before.versions;
        rest.bytes = rest.bytes + after.bytes - before.bytes;
    }

    /// The sum of the children before `end`.
    pub fn before(&self, end: usize) -> Usage {
        (0..end).map(|i| self.get(i)).sum()
    }

    /// The live keys of the children before `end`.
    pub fn keys_before(&self, end: usize) -> u64 {
        self.keys[..end].iter().sum()
    }

    pub fn total(&self) -> Usage {
        self.before(self.keys.len())
    }
}
