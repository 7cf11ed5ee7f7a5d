//! Changes that tools make to the state in a file that no server uses: a new cluster from old data,
//! a higher revision, the user `root`, the storage version.
//!
//! Each change is a [`Batch`] for one commit, so that a file has all of it or nothing.

use std::collections::{BTreeSet, HashSet};
use std::hash::BuildHasher as _;
use std::io;

use bytes::Bytes;
use etch_api::internal::{RequestKind, decode_entry};
use etch_api::pb::mvccpb::KeyValue;
use etch_api::pb::raftpb::{Entry, EntryType};
use etch_disk::backend::{Batch, Bucket, Snapshot};
use prost::Message as _;

use crate::auth::changes_auth;
pub use crate::auth::enable_root;
use crate::members::{Member, Members, key_of};
pub use crate::meta::check_version;
use crate::meta::{
    CONF_STATE, CONSISTENT_INDEX, ConfStateRow, STORAGE_VERSION, TERM, conf_state_json, damaged,
    number,
};
use crate::mvcc::{self, Revision};
use crate::version::Version;

/// Changes the data to that of a new cluster with these members and none removed. The log begins
/// with their addition, up to `index` in `term`.
pub fn new_cluster(
    snapshot: &Snapshot,
    members: &[Member],
    index: u64,
    term: u64,
) -> io::Result<Batch> {
    let mut batch = Batch::new();
    for bucket in [Bucket::Members, Bucket::MembersRemoved] {
        clear(snapshot, bucket, &mut batch)?;
    }
    for member in members {
        batch.put(Bucket::Members, key_of(member.id), member.to_json());
    }
    let voters: Vec<u64> = members.iter().map(|m| m.id).collect();
    batch.put(Bucket::Meta, CONF_STATE, conf_state_json(&voters, &[]));
    set_consistent_index(&mut batch, index);
    batch.set_stamp(None);
    batch.put(Bucket::Meta, TERM, Bytes::copy_from_slice(&term.to_be_bytes()));
    Ok(batch)
}

/// The key of the [`former_voters`] in the bucket `meta`. etcd ignores the row.
const FORMER_VOTERS: &[u8] = b"etchFormerVoters";

/// Returns the peer URLs of the voters. A restore at one of these URLs replaces their cluster.
/// Learners do not count, because an observer may have run on the machine for a practice restore.
pub fn voter_urls(snapshot: &Snapshot) -> io::Result<Vec<String>> {
    let members = Members::load(snapshot)?;
    Ok(members.iter().filter(|m| !m.is_learner).flat_map(|m| m.peer_urls.clone()).collect())
}

/// Records the [`voter_urls`] of data that is being restored, since a restore replaces the members.
pub fn record_voters(snapshot: &Snapshot, batch: &mut Batch) {
    // Lossy: a damaged member table must not prevent the restore that replaces it.
    let urls = voter_urls(snapshot).unwrap_or_default();
    batch.put(Bucket::Meta, FORMER_VOTERS, serde_json::to_vec(&urls).expect("plain data").into());
}

/// Returns the peer URLs that [`record_voters`] has recorded last.
pub fn former_voters(snapshot: &Snapshot) -> io::Result<Vec<String>> {
    let row = snapshot.get(Bucket::Meta, FORMER_VOTERS)?.unwrap_or(b"[]");
    serde_json::from_slice(row).map_err(|why| damaged(format!("`etchFormerVoters`: {why}")))
}

/// Raises the revision by `amount` and marks everything before as compacted, so that no revision is
/// used twice and clients with old revisions get an error. Returns the old and the new revision.
pub fn bump_revision(
    snapshot: &Snapshot,
    amount: u64,
    batch: &mut Batch,
) -> io::Result<(i64, i64)> {
    let latest = latest_revision(snapshot)?;
    let bumped =
        i64::try_from(amount).ok().and_then(|a| latest.checked_add(a)).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "the revision would pass 2^63")
        })?;
    batch.put(Bucket::Key, &Revision::new(bumped, 0).encode()[..], Bytes::new());
    mvcc::schedule_compaction(batch, bumped);
    Ok((latest, bumped))
}

/// The revision that a store has when it opens the file.
pub fn revision(snapshot: &Snapshot) -> io::Result<i64> {
    mvcc::stored_revision(snapshot, latest_revision(snapshot)?.max(1))
}

/// The revision up to which the history is compacted, or 0.
pub fn compacted_revision(snapshot: &Snapshot) -> io::Result<i64> {
    mvcc::stored_revision(snapshot, 0)
}

/// Whether a log entry is a request that can change keys, leases, users or roles.
pub fn is_write(entry: &Entry) -> bool {
    use RequestKind::{DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};

    let data = entry.data.as_ref().filter(|_| entry.r#type() == EntryType::EntryNormal);
    data.and_then(|data| decode_entry(data).ok()?.kind).is_some_and(|kind| {
        matches!(kind, Put | DeleteRange | Txn | LeaseGrant | LeaseRevoke) || changes_auth(kind)
    })
}

/// Whether `snapshot` has the last 1,000 writes that `other` has up to `revision`. A write that
/// `snapshot` may have compacted need not be there. Two histories that have forked before
/// `revision` differ in these writes.
pub fn has_last_writes(snapshot: &Snapshot, other: &Snapshot, revision: i64) -> io::Result<bool> {
    const COMPARED: usize = 1000;
    let compacted = compacted_revision(snapshot)?;
    let mut seen = BTreeSet::new();
    let mut rows = other.cursor(Bucket::Key)?;
    let mut row = match rows.seek(&Revision::new(revision.saturating_add(1), 0).encode())? {
        Some(_) => rows.prev()?,
        None => rows.last()?,
    };
    for _ in 0..COMPARED {
        let Some((key, value)) = row else { break };
        let theirs = mvcc::KeyValue::decode(value);
        // The row that a revision bump writes has no key.
        let is_newest = theirs.as_ref().is_some_and(|kv| !kv.key.is_empty() && seen.insert(kv.key));
        let agrees = match snapshot.get(Bucket::Key, key)? {
            Some(ours) => mvcc::KeyValue::decode(ours) == theirs,
            None => Revision::decode(key).is_some_and(|(at, is_deleted)| {
                // No compaction up to `revision` removes the value that a key has at `revision`.
                let is_kept = is_newest && !is_deleted && compacted <= revision;
                at.main <= compacted && !is_kept
            }),
        };
        if !agrees {
            return Ok(false);
        }
        row = rows.prev()?;
    }
    Ok(true)
}

/// Visits the newest version of each key that exists, from the highest revision down. It needs no index, and about 32
/// bytes for each key.
pub fn live_keys(
    snapshot: &Snapshot,
    visit: &mut dyn FnMut(mvcc::KeyValue<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut rows = snapshot.cursor(Bucket::Key)?;
    // A key is remembered by 128 bits of a hash with a secret seed, so that no client can choose
    // keys that collide. The seed does not affect the result.
    #[allow(clippy::disallowed_types)]
    let hasher = std::hash::RandomState::new();
    let mut seen = HashSet::new();
    let mut row = rows.last()?;
    while let Some((key, value)) = row {
        let decoded = Revision::decode(key).zip(mvcc::KeyValue::decode(value));
        let ((_, is_deleted), kv) =
            decoded.ok_or_else(|| damaged("a row of the bucket `key` cannot be read".into()))?;
        let hash = [0_u8, 1].map(|half| hasher.hash_one((half, kv.key)));
        // The row that a revision bump writes has no key.
        if !kv.key.is_empty() && seen.insert(hash) && !is_deleted {
            visit(kv)?;
        }
        row = rows.prev()?;
    }
    Ok(())
}

/// The hash of root's password, if authentication is on. It is empty if root has none.
pub fn root_hash(snapshot: &Snapshot) -> io::Result<Option<Vec<u8>>> {
    let view = crate::auth::View::load(snapshot)?;
    let hash = || view.user("root").map(|root| root.password_hash().to_vec()).unwrap_or_default();
    Ok(view.is_enabled().then(hash))
}

/// Deletes all rows of a bucket.
pub fn clear(snapshot: &Snapshot, bucket: Bucket, batch: &mut Batch) -> io::Result<()> {
    let mut rows = snapshot.cursor(bucket)?;
    while let Some((key, _)) = rows.next()? {
        batch.delete(bucket, key);
    }
    Ok(())
}

/// Imports keys with their original revisions, and raises the applied index to `index`, so that no entry up to it is
/// applied again.
///
/// # Errors
/// The store has different data at one of these revisions, or a key's mod revision is below 1.
pub fn import(snapshot: &Snapshot, keys: &[KeyValue], index: u64) -> io::Result<Batch> {
    let mut batch = Batch::new();
    for kv in keys {
        let wrong = |why: &str| {
            let key = String::from_utf8_lossy(&kv.key);
            let why = format!("key {key:?} at revision {}: {why}", kv.mod_revision);
            Err(io::Error::new(io::ErrorKind::InvalidInput, why))
        };
        if kv.mod_revision < 1 {
            return wrong("there is no such revision");
        }
        let row = Revision::new(kv.mod_revision, 0).encode();
        let value = Bytes::from(kv.encode_to_vec());
        if snapshot.get(Bucket::Key, &row[..])?.is_some_and(|held| held != &value[..]) {
            return wrong("the store has something else at this revision");
        }
        batch.put(Bucket::Key, &row[..], value);
    }
    if index > consistent_index(snapshot)? {
        set_consistent_index(&mut batch, index);
        // The next start takes the term of that entry from the log.
        batch.delete(Bucket::Meta, TERM);
        batch.set_stamp(None);
    }
    Ok(batch)
}

/// The newest revision in the file; 0 if there is none.
pub fn latest_revision(snapshot: &Snapshot) -> io::Result<i64> {
    let mut rows = snapshot.cursor(Bucket::Key)?;
    let Some((key, _)) = rows.last()? else { return Ok(0) };
    let revision = Revision::decode(key).map(|(revision, _)| revision.main);
    revision.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "a key of the bucket `key` is no revision")
    })
}

/// The version of etcd that wrote the file, where it says so: from 3.6 on.
pub fn storage_version(snapshot: &Snapshot) -> io::Result<Option<Version>> {
    let Some(value) = snapshot.get(Bucket::Meta, STORAGE_VERSION)? else { return Ok(None) };
    let text = String::from_utf8_lossy(value);
    Ok(text.parse().ok())
}

/// The first etcd that writes its version into the file.
pub const FIRST_WRITTEN: Version = Version { major: 3, minor: 6, patch: 0 };

/// Writes the storage version, or removes it for etcd before 3.6, which has no storage version.
pub fn set_storage_version(batch: &mut Batch, version: Version) {
    if version < FIRST_WRITTEN {
        return batch.delete(Bucket::Meta, STORAGE_VERSION);
    }
    let text = version.cluster().to_string();
    batch.put(Bucket::Meta, STORAGE_VERSION, Bytes::from(text));
}

/// Writes raft's configuration and the term of the applied entry, which files of etcd 3.4 lack.
pub fn note_snapshot(batch: &mut Batch, voters: &[u64], learners: &[u64], term: u64) {
    batch.put(Bucket::Meta, CONF_STATE, conf_state_json(voters, learners));
    batch.put(Bucket::Meta, TERM, Bytes::copy_from_slice(&term.to_be_bytes()));
}

/// The voters in the file's copy of raft's configuration. Empty if that row is missing or cannot be read.
pub fn noted_voters(snapshot: &Snapshot) -> Vec<u64> {
    let row = snapshot.get(Bucket::Meta, CONF_STATE).ok().flatten();
    let row = row.and_then(|row| serde_json::from_slice::<ConfStateRow>(row).ok());
    row.map(|row| row.voters).unwrap_or_default()
}

/// The term of the last entry that the file holds; 0 where it was written by etcd 3.4 or older.
pub fn term(snapshot: &Snapshot) -> io::Result<u64> {
    number(snapshot, TERM)
}

/// Writes the index of the last entry that the file holds.
pub fn set_consistent_index(batch: &mut Batch, index: u64) {
    batch.put(Bucket::Meta, CONSISTENT_INDEX, Bytes::copy_from_slice(&index.to_be_bytes()));
}

/// The index of the last entry that the file holds.
pub fn consistent_index(snapshot: &Snapshot) -> io::Result<u64> {
    number(snapshot, CONSISTENT_INDEX)
}
