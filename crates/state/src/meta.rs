//! The rows of the `meta` bucket: the applied index and term, raft's configuration, and the storage
//! version.

use std::io;

use bytes::Bytes;
use etch_disk::backend::{Bucket, Snapshot};
use serde::{Deserialize, Serialize};

use crate::version::{ETCD, Version};

pub(crate) const CONSISTENT_INDEX: &[u8] = b"consistent_index";
pub(crate) const TERM: &[u8] = b"term";
pub(crate) const CONF_STATE: &[u8] = b"confState";
pub(crate) const STORAGE_VERSION: &[u8] = b"storageVersion";

/// Raft's configuration, in the JSON of the `meta` bucket.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ConfStateRow {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub voters: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    learners: Vec<u64>,
    auto_leave: bool,
}

/// Raft's configuration as the `meta` bucket has it. The ids come in any order and are written sorted, as etcd does:
/// else members with the same data would differ in the hash of the whole file.
pub(crate) fn conf_state_json(voters: &[u64], learners: &[u64]) -> Bytes {
    let sorted = |ids: &[u64]| {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        ids
    };
    let row =
        ConfStateRow { voters: sorted(voters), learners: sorted(learners), auto_leave: false };
    serde_json::to_vec(&row).expect("plain data").into()
}

/// Reads a big-endian `u64` from the `meta` bucket. Returns 0 if the key is missing.
pub(crate) fn number(snapshot: &Snapshot, key: &[u8]) -> io::Result<u64> {
    match snapshot.get(Bucket::Meta, key)? {
        None => Ok(0),
        Some(value) => value.try_into().map(u64::from_be_bytes).map_err(|_| {
            damaged(format!("`{}` in the meta bucket is not a number", key.escape_ascii()))
        }),
    }
}

/// Rejects a file with a newer storage version, which may hold data that this release does not
/// understand.
pub fn check_version(snapshot: &Snapshot) -> io::Result<()> {
    let Some(value) = snapshot.get(Bucket::Meta, STORAGE_VERSION)? else { return Ok(()) };
    let text = String::from_utf8_lossy(value);
    let version: Version =
        text.parse().map_err(|()| damaged(format!("`{text}` is not a storage version")))?;
    if version > ETCD.cluster() {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("the data is of storage version {version}, newer than {}", ETCD.cluster()),
        ));
    }
    Ok(())
}

/// Returns the error for a row that cannot be decoded.
pub(crate) fn damaged(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_is_written_in_one_order() {
        let json = conf_state_json(&[9, 2, 5], &[8, 1]);
        assert_eq!(&json[..], br#"{"voters":[2,5,9],"learners":[1,8],"auto_leave":false}"#);
        assert_eq!(&conf_state_json(&[7], &[])[..], br#"{"voters":[7],"auto_leave":false}"#);
    }
}
