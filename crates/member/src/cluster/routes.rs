//! The paths and JSON bodies of the requests between members that are not raft's.

use serde::{Deserialize, Serialize};

/// Renewals of leases.
pub const LEASES: &str = "/leases";
/// Renewals of many leases. Only etch has this path. The request lists lease IDs, and the response
/// has a TTL or [`RENEW_SINGLY`] for each lease. Both use [`encode_integers`].
pub const LEASE_BATCH: &str = "/etch/leases/renew";
/// The TTL of leases.
pub const LEASES_INTERNAL: &str = "/leases/internal";
/// The promotion of a learner, followed by its decimal id.
pub const PROMOTE: &str = "/members/promote/";
/// Whether a learner has caught up, followed by its decimal id. Only etch has this path.
pub const CAUGHT_UP: &str = "/etch/members/caught-up/";
/// The header with which a read replica asks its source to forward a lease or promotion request to
/// the leader.
pub const RELAY: &str = "x-etch-relay";
/// The member table.
pub const MEMBERS: &str = "/members";
/// The hash of the keys.
pub const HASH: &str = "/members/hashkv";
/// The comparison of digests. Only etch has this path, and the number is the version of the digest.
pub const DIGEST: &str = "/etch/digest/1";
/// The path for one step of the search for the keys that differ between two members.
pub const DIGEST_KEYS: &str = "/etch/digest/1/keys";
/// The path for one step of the search for the users, roles and leases that differ between two members.
pub const DIGEST_NAMES: &str = "/etch/digest/1/names";
/// Whether a downgrade is under way.
pub const DOWNGRADE: &str = "/downgrade/enabled";

/// The most leases in a request to [`LEASE_BATCH`].
pub const RENEWALS_PER_BATCH_MAX: usize = 8192;
/// Replaces the TTL of a lease whose renewal would delay the batch. The caller repeats that renewal at [`LEASES`].
pub const RENEW_SINGLY: i64 = -1;

/// Encodes each integer as eight big-endian bytes.
pub fn encode_integers(integers: &[i64]) -> Vec<u8> {
    integers.iter().flat_map(|integer| integer.to_be_bytes()).collect()
}

/// The reverse of [`encode_integers`]. Returns `None` if the length is not a multiple of eight.
pub fn decode_integers(bytes: &[u8]) -> Option<Vec<i64>> {
    let (integers, rest) = bytes.as_chunks();
    rest.is_empty().then(|| integers.iter().copied().map(i64::from_be_bytes).collect())
}

/// The request for a hash at a revision; 0 is the newest.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HashRequest {
    /// The revision.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: i64,
}

/// The part of the response's header that is used.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HashHeader {
    /// The member's newest revision.
    #[serde(default)]
    pub revision: i64,
}

/// The response to [`HashRequest`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct HashResponse {
    /// The header, with the member's current revision.
    #[serde(default)]
    pub header: HashHeader,
    /// The hash.
    #[serde(default)]
    pub hash: u32,
    /// The revision to which the member has compacted.
    #[serde(default)]
    pub compact_revision: i64,
    /// The revision that was hashed; etcd 3.5 omits it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub hash_revision: i64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(number: &i64) -> bool {
    *number == 0
}
