//! The digest by which a replayed state is compared with the state of a live member.

use std::io::{self, BufWriter, Write as _};

use etch_api::pb::leasepb::Lease;
use etch_disk::backend::{Bucket, Snapshot};
use etch_state::offline;
use prost::Message as _;

use crate::sha256::Sha256;

/// Computes a SHA-256 over the revision, the live keys, the leases, the users and the roles. Unlike
/// `HashKV`, the digest does not depend on compactions.
///
/// `go_on` is called for each item with the number of bytes read, and can abort the computation by
/// returning an error.
pub fn state_digest(
    database: &Snapshot,
    go_on: &mut dyn FnMut(u64) -> io::Result<()>,
) -> io::Result<String> {
    // Most fields are short, and hashing is faster in large pieces.
    let mut sum = BufWriter::new(Sha256::new());
    sum.write_all(&offline::revision(database)?.to_be_bytes())?;
    let mut add = |kind: u8, fields: [&[u8]; 2], numbers: &[i64]| {
        sum.write_all(&[kind])?;
        for field in fields {
            sum.write_all(&(field.len() as u64).to_be_bytes())?;
            sum.write_all(field)?;
        }
        numbers.iter().try_for_each(|number| sum.write_all(&number.to_be_bytes()))?;
        go_on(fields[1].len() as u64)
    };
    offline::live_keys(database, &mut |kv| {
        add(b'k', [kv.key, kv.value], &[kv.created, kv.modified, kv.version, kv.lease])
    })?;
    let mut leases = database.cursor(Bucket::Lease)?;
    while let Some((_, row)) = leases.next()? {
        // The remaining TTL is not hashed, because a member's flags decide whether it is stored.
        let lease = Lease::decode(row)?;
        add(b'l', [b"", b""], &[lease.id, lease.ttl])?;
    }
    for (kind, bucket) in [(b'u', Bucket::AuthUsers), (b'r', Bucket::AuthRoles)] {
        let mut rows = database.cursor(bucket)?;
        while let Some((name, row)) = rows.next()? {
            add(kind, [name, row], &[])?;
        }
    }
    let is_enabled = database.get(Bucket::Auth, b"authEnabled")? == Some(&[1]);
    add(b'a', [b"", b""], &[is_enabled.into()])?;
    sum.flush()?;
    Ok(sum.get_ref().hex())
}
