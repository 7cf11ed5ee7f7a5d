//! Checks that the rows of leases, roles and users can be decoded, and are stored under their own keys.

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use etch_api::committed;
use etch_api::pb::{authpb, leasepb};
use etch_disk::backend::{Bucket, Snapshot};
use etch_gotext as go;
use prost::{Message, Name};

/// Describes the first wrong row of each of the three buckets.
pub fn faults(snapshot: &Snapshot) -> impl Iterator<Item = String> {
    let leases = check(snapshot, Bucket::Lease, |row: leasepb::Lease| row.id.to_be_bytes());
    let roles = check(snapshot, Bucket::AuthRoles, |row: authpb::Role| row.name);
    let users = check(snapshot, Bucket::AuthUsers, |row: committed::User| row.name);
    [("leases", leases), ("roles", roles), ("users", users)]
        .into_iter()
        .filter_map(|(name, checked)| Some(format!("db: {name}: {}", checked.err()?)))
}

fn check<M: Message + Default + Name, K: AsRef<[u8]>>(
    snapshot: &Snapshot,
    bucket: Bucket,
    key_of: impl Fn(M) -> K,
) -> anyhow::Result<()> {
    let mut rows = snapshot.cursor(bucket)?;
    while let Some((key, value)) = rows.next()? {
        let row = committed::decode::<M>(&Bytes::copy_from_slice(value))
            .map_err(|why| anyhow!("{}: {why}", go::quote(key)))?;
        ensure!(key_of(row).as_ref() == key, "{}: it is another one", go::quote(key));
    }
    Ok(())
}
