//! The record in a restored database of the timeline from which it was restored.

use std::io;

use bytes::Bytes;
use etch_disk::backend::{Batch, Bucket, Snapshot};

/// The keys in the `meta` bucket that store the [`Origin`]. Being inside the database, they survive
/// whichever tool restores the snapshot. etcd ignores them.
const ORIGIN: &[u8] = b"etchArchiveOrigin";
const ORIGIN_LAST: &[u8] = b"etchArchiveOriginLast";

/// Where a database was restored from.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    /// The ID of the timeline that the restored cluster succeeds.
    pub timeline: u64,
    /// The highest timeline number at the time of the restore, or 0 if unknown.
    pub last: u32,
}

impl Origin {
    pub fn read(database: &Snapshot) -> io::Result<Option<Self>> {
        let timeline = database.get(Bucket::Meta, ORIGIN)?.and_then(|row| row.try_into().ok());
        let last = database.get(Bucket::Meta, ORIGIN_LAST)?.and_then(|row| row.try_into().ok());
        let last = last.map_or(0, u32::from_be_bytes);
        Ok(timeline.map(|id| Self { timeline: u64::from_be_bytes(id), last }))
    }

    /// Replaces the origin that an earlier restore may have left in the database.
    pub fn write(origin: Option<Self>, batch: &mut Batch) {
        let Some(Self { timeline, last }) = origin else {
            batch.delete(Bucket::Meta, ORIGIN);
            batch.delete(Bucket::Meta, ORIGIN_LAST);
            return;
        };
        batch.put(Bucket::Meta, ORIGIN, Bytes::copy_from_slice(&timeline.to_be_bytes()));
        batch.put(Bucket::Meta, ORIGIN_LAST, Bytes::copy_from_slice(&last.to_be_bytes()));
    }
}
