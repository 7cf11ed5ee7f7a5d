//! The continuous comparison of a member with the voters: the requests, the responses and the
//! resulting verdict. Each member decides only about itself. Not here: the digest
//! (`etch_state::digest`), etcd's checks that raise an alarm (`corruption`), timers and requests.

mod judge;
mod origin;
mod round;
mod search;
#[cfg(test)]
mod tests;

use etch_state::digest::{Digest, Digests};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub use self::judge::{Judge, Method};
pub use self::origin::{Copied, OUTVOTED_TEXT, Origin};
pub use self::round::{Round, Verdict};
pub use self::search::Search;

/// A part of the replicated state that is compared separately. Only a difference in the keys can make
/// a member refuse clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// The keys or the revision.
    Keys,
    /// The leases.
    Leases,
    /// Users and roles.
    Users,
    /// Members and alarms. Different flags can cause a difference here.
    Members,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Keys => "keys",
            Self::Leases => "leases",
            Self::Users => "users or roles",
            Self::Members => "members or alarms",
        }
    }
}

/// The result of comparing a voter's state with the requesting member's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// The applied index of both states.
    pub index: u64,
    /// The parts that differ.
    pub parts: Vec<Part>,
    /// A hash of the voter's digest, equal for voters with equal keys, leases and users. The digest's
    /// sums are not returned, because changes in the sums would allow guessing individual rows.
    pub fingerprint: u64,
    /// Like `fingerprint`, for the keys alone. `None` if the comparison has used HashKV.
    pub keys_fingerprint: Option<u64>,
}

/// A voter's response to a comparison request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonResponse {
    /// One result for each digest in the request for which the voter has a digest at the same
    /// index.
    pub compared: Vec<Compared>,
    /// Set while the voter's data comes from a snapshot that has not been verified.
    pub copied: Option<Copied>,
    /// Whether the voter already knows that its keys differ from the majority's. A difference from such a
    /// voter is not a dispute.
    #[serde(default)]
    pub is_outvoted: bool,
}

/// Returns the state digests that this member sends to others for comparison: the latest digest,
/// and then the digest of the last checkpoint, if any.
pub fn digests_to_compare(digests: &Digests) -> Vec<Digest> {
    [digests.latest()].into_iter().chain(digests.checkpoint()).collect()
}

/// Compares another member's [`digests_to_compare`] with this member's digests.
pub fn respond(requested: &[Digest], digests: &Digests, origin: &Origin) -> ComparisonResponse {
    let compare = |theirs: &Digest| {
        let Digest { index, revision, keys, leases, users, members } = digests.at(theirs.index)?;
        let parts = [
            ((revision, keys) != (theirs.revision, theirs.keys)).then_some(Part::Keys),
            (leases != theirs.leases).then_some(Part::Leases),
            (users != theirs.users).then_some(Part::Users),
            (members != theirs.members).then_some(Part::Members),
        ];
        let fields = [index, revision as u64, keys, leases, users].map(u64::to_be_bytes);
        let hash = |fields: &[[u8; 8]]| {
            Sha256::digest(fields.as_flattened()).first_chunk().copied().map(u64::from_be_bytes)
        };
        Some(Compared {
            index,
            parts: parts.into_iter().flatten().collect(),
            fingerprint: hash(&fields)?,
            keys_fingerprint: hash(&fields[..3]),
        })
    };
    // Read the `copied` marker last, because the marker is set before a snapshot changes the
    // digests.
    ComparisonResponse {
        compared: requested.iter().take(2).filter_map(compare).collect(),
        copied: origin.get(),
        is_outvoted: false,
    }
}
