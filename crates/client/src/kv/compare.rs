//! The comparisons of a transaction.

use bytes::Bytes;
use etch_api::KeyRange;
use etch_api::pb::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use crate::bytes::IntoBytes;

/// The field of a key to compare. An operator such as `equal` makes it a [`Comparison`].
///
/// A missing key has version, revisions and lease zero, and every comparison of its value is false.
///
/// ```
/// use etch_client::Compare;
///
/// let not_there = Compare::version("lock").equal(0);
/// let unchanged = Compare::mod_revision("config").equal(41);
/// let whole_range_is_free = Compare::lease("jobs/").prefix().equal(0);
/// # let _ = (not_there, unchanged, whole_range_is_free);
/// ```
#[derive(Debug, Clone)]
#[must_use = "say what to compare with"]
pub struct Compare<V> {
    key: Bytes,
    range_end: Bytes,
    target: CompareTarget,
    union: fn(V) -> TargetUnion,
}

/// A condition of a transaction.
#[derive(Debug, Clone, PartialEq)]
pub struct Comparison(pub(crate) pb::Compare);

impl Compare<i64> {
    /// Compares the key's version: the number of writes since the key was created.
    pub fn version(key: impl IntoBytes) -> Compare<i64> {
        Compare::of(key, CompareTarget::Version, TargetUnion::Version)
    }

    /// Compares the revision at which the key was created.
    pub fn create_revision(key: impl IntoBytes) -> Compare<i64> {
        Compare::of(key, CompareTarget::Create, TargetUnion::CreateRevision)
    }

    /// Compares the revision at which the key was last modified.
    pub fn mod_revision(key: impl IntoBytes) -> Compare<i64> {
        Compare::of(key, CompareTarget::Mod, TargetUnion::ModRevision)
    }

    /// Compares the ID of the key's lease.
    pub fn lease(key: impl IntoBytes) -> Compare<i64> {
        Compare::of(key, CompareTarget::Lease, TargetUnion::Lease)
    }

    /// True if the field equals `number`.
    pub fn equal(self, number: i64) -> Comparison {
        self.with(CompareResult::Equal, number)
    }

    /// True if the field differs from `number`.
    pub fn not_equal(self, number: i64) -> Comparison {
        self.with(CompareResult::NotEqual, number)
    }

    /// True if the field is greater than `number`.
    pub fn greater(self, number: i64) -> Comparison {
        self.with(CompareResult::Greater, number)
    }

    /// True if the field is less than `number`.
    pub fn less(self, number: i64) -> Comparison {
        self.with(CompareResult::Less, number)
    }
}

impl Compare<Bytes> {
    /// Compares the key's value.
    pub fn value(key: impl IntoBytes) -> Compare<Bytes> {
        Compare::of(key, CompareTarget::Value, TargetUnion::Value)
    }

    /// True if the key's value equals `value`.
    pub fn equal(self, value: impl IntoBytes) -> Comparison {
        self.with(CompareResult::Equal, value.into_bytes())
    }

    /// True if the key's value differs from `value`.
    pub fn not_equal(self, value: impl IntoBytes) -> Comparison {
        self.with(CompareResult::NotEqual, value.into_bytes())
    }

    /// True if the key's value sorts after `value`.
    pub fn greater(self, value: impl IntoBytes) -> Comparison {
        self.with(CompareResult::Greater, value.into_bytes())
    }

    /// True if the key's value sorts before `value`.
    pub fn less(self, value: impl IntoBytes) -> Comparison {
        self.with(CompareResult::Less, value.into_bytes())
    }
}

impl<V> Compare<V> {
    fn of(key: impl IntoBytes, target: CompareTarget, union: fn(V) -> TargetUnion) -> Compare<V> {
        Compare { key: key.into_bytes(), range_end: Bytes::new(), target, union }
    }

    /// Treats the key as a prefix, and compares every key with that prefix.
    pub fn prefix(mut self) -> Compare<V> {
        (self.key, self.range_end) = KeyRange::prefix(self.key).to_parts();
        self
    }

    /// Compares every key up to `end`, which is excluded.
    pub fn range(mut self, end: impl IntoBytes) -> Compare<V> {
        self.range_end = end.into_bytes();
        self
    }

    fn with(self, result: CompareResult, operand: V) -> Comparison {
        Comparison(pb::Compare {
            result: result as i32,
            target: self.target as i32,
            key: self.key,
            range_end: self.range_end,
            target_union: Some((self.union)(operand)),
        })
    }
}

impl From<pb::Compare> for Comparison {
    fn from(compare: pb::Compare) -> Comparison {
        Comparison(compare)
    }
}

impl From<Comparison> for pb::Compare {
    fn from(comparison: Comparison) -> pb::Compare {
        comparison.0
    }
}
