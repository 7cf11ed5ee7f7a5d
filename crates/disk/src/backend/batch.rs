//! Ordered writes that are collected while entries are applied, and then committed together.

use bytes::Bytes;

use super::{Bucket, Stamp};

/// The length of the longest key that is stored inline, without an allocation.
const INLINE: usize = 30;

/// The capacity, in writes per bucket, that `Batch::clear` retains. This is 2 MiB, or about 100 ms
/// of writes at the highest rate that one core can apply.
const KEPT: usize = 32 << 10;

/// A key in a [`Batch`]. Short keys, such as revisions, are stored inline.
#[derive(Clone, Debug)]
pub struct Key(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Inline { len: u8, bytes: [u8; INLINE] },
    Shared(Bytes),
}

impl Key {
    /// The key's bytes.
    #[inline]
    pub fn as_slice(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Shared(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for Key {
    #[inline]
    fn from(key: &[u8]) -> Self {
        if key.len() > INLINE {
            return Self(Repr::Shared(Bytes::copy_from_slice(key)));
        }
        let mut bytes = [0; INLINE];
        bytes[..key.len()].copy_from_slice(key);
        Self(Repr::Inline { len: key.len() as u8, bytes })
    }
}

impl<const N: usize> From<[u8; N]> for Key {
    #[inline]
    fn from(key: [u8; N]) -> Self {
        Self::from(&key[..])
    }
}

impl<const N: usize> From<&[u8; N]> for Key {
    #[inline]
    fn from(key: &[u8; N]) -> Self {
        Self::from(&key[..])
    }
}

impl From<Bytes> for Key {
    fn from(key: Bytes) -> Self {
        if key.len() > INLINE { Self(Repr::Shared(key)) } else { Self::from(&key[..]) }
    }
}

/// One write: a value, or `None` for a deletion.
#[derive(Clone, Debug)]
pub(super) struct Write {
    pub key: Key,
    pub value: Option<Bytes>,
}

/// A list of writes to commit atomically. The last write to a key wins. Adding a write only pushes
/// it to a vector, and the B+tree is not touched until the commit.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    writes: [Vec<Write>; Bucket::ALL.len()],
    len: usize,
    bytes: usize,
    /// The value that replaces the stamp, or `None` to keep the stamp.
    pub(super) stamp: Option<Option<Stamp>>,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key. The commit fails unless the key has 1 to 32,768 bytes and the value is smaller
    /// than 2 GiB.
    #[inline]
    pub fn put(&mut self, bucket: Bucket, key: impl Into<Key>, value: Bytes) {
        self.bytes += value.len();
        self.push(bucket, key.into(), Some(value));
    }

    /// Removes a key; nothing happens if it is not there.
    #[inline]
    pub fn delete(&mut self, bucket: Bucket, key: impl Into<Key>) {
        self.push(bucket, key.into(), None);
    }

    #[inline]
    fn push(&mut self, bucket: Bucket, key: Key, value: Option<Bytes>) {
        self.len += 1;
        self.bytes += key.as_slice().len();
        self.writes[bucket as usize].push(Write { key, value });
    }

    /// Replaces the database's stamp, or erases it. A commit keeps the stamp otherwise.
    pub fn set_stamp(&mut self, stamp: Option<Stamp>) {
        self.stamp = Some(stamp);
    }

    /// True if a commit would change nothing.
    pub fn is_empty(&self) -> bool {
        self.len == 0 && self.stamp.is_none()
    }

    /// Returns the number of writes, including repeated writes to the same key.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Moves the writes to `bucket` into a new batch.
    pub(super) fn take(&mut self, bucket: Bucket) -> Batch {
        let mut taken = Batch::new();
        for Write { key, value } in std::mem::take(&mut self.writes[bucket as usize]) {
            let bytes = key.as_slice().len() + value.as_ref().map_or(0, Bytes::len);
            (self.len, self.bytes) = (self.len - 1, self.bytes - bytes);
            match value {
                Some(value) => taken.put(bucket, key, value),
                None => taken.delete(bucket, key),
            }
        }
        taken
    }

    /// Removes all writes. Keeps the allocated capacity, up to a limit.
    pub fn clear(&mut self) {
        for writes in &mut self.writes {
            writes.clear();
            writes.shrink_to(KEPT);
        }
        self.len = 0;
        self.bytes = 0;
        self.stamp = None;
    }

    /// Returns the last write to `key` in this batch, or `Some(None)` if that write is a deletion.
    /// This is a linear search, meant for small batches and tests.
    pub fn last(&self, bucket: Bucket, key: &[u8]) -> Option<Option<&Bytes>> {
        let write = self.writes[bucket as usize].iter().rev().find(|w| w.key.as_slice() == key)?;
        Some(write.value.as_ref())
    }

    pub(super) fn writes(&self, bucket: Bucket) -> &[Write] {
        &self.writes[bucket as usize]
    }

    /// Sorts each bucket's writes by key, and keeps only the last write to each key. Revisions are
    /// already sorted, so they cost only a single pass.
    pub(super) fn sort(&mut self) {
        for writes in &mut self.writes {
            if writes.is_sorted_by(|a, b| a.key.as_slice() < b.key.as_slice()) {
                continue;
            }
            writes.sort_by(|a, b| a.key.as_slice().cmp(b.key.as_slice()));
            writes.dedup_by(|later, kept| {
                let same = later.key.as_slice() == kept.key.as_slice();
                if same {
                    std::mem::swap(later, kept);
                }
                same
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_write_of_a_key_wins_and_order_is_by_key() {
        let mut batch = Batch::new();
        for (key, value) in [("b", Some("1")), ("a", Some("2")), ("b", None), ("b", Some("3"))] {
            match value {
                Some(value) => {
                    batch.put(Bucket::Lease, key.as_bytes(), Bytes::from_static(value.as_bytes()))
                }
                None => batch.delete(Bucket::Lease, key.as_bytes()),
            }
        }
        assert_eq!((batch.len(), batch.bytes()), (4, 7));
        assert_eq!(batch.last(Bucket::Lease, b"b"), Some(Some(&Bytes::from_static(b"3"))));
        batch.sort();
        let got: Vec<_> = batch
            .writes(Bucket::Lease)
            .iter()
            .map(|w| (w.key.as_slice(), w.value.as_deref()))
            .collect();
        assert_eq!(got, [(&b"a"[..], Some(&b"2"[..])), (&b"b"[..], Some(&b"3"[..]))]);
    }

    #[test]
    fn clear_resets_writes_and_counts() {
        let mut a = Batch::new();
        a.put(Bucket::Key, [1; 17], Bytes::from_static(b"x"));
        a.delete(Bucket::Key, vec![2; 40].as_slice());
        assert!(a.len() == 2 && a.bytes() == 58);
        a.clear();
        assert!(a.is_empty() && a.bytes() == 0 && a.writes(Bucket::Key).is_empty());
    }
}
