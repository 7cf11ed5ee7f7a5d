//! The continuous comparison of a member with the voters: what they ask each other, and what follows from the answers.
//! Each member decides only about itself. Not here: the digest (`etch_state::digest`), etcd's checks that raise an alarm
//! (`corruption`), timers and requests.

mod judge;
mod origin;
mod search;
#[cfg(test)]
mod tests;

use etch_state::digest::{Digest, Digests};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

pub use self::judge::{Judge, Method, Round, Verdict};
pub use self::origin::{Copied, OUTVOTED, OUTVOTED_TEXT, Origin};
pub use self::search::KeySearch;

/// A part of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Part {
    /// The keys or the revision.
    Keys,
    /// The leases.
    Leases,
    /// Users and roles.
    Users,
    /// Members and alarms. This difference is only reported: it can follow from flags, which new data would not cure.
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

/// How a voter's state relates to that of the member that asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compared {
    /// The applied index of both states.
    pub index: u64,
    /// The parts that differ.
    pub parts: Vec<Part>,
    /// Equal for voters with equal data. The sums are not given out: their changes would allow guessing single rows.
    pub fingerprint: u64,
}

/// A voter's answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// One for each digest of the question at whose index the voter has one.
    pub compared: Vec<Compared>,
    /// Set while its data is a copy that was not compared.
    pub copied: Option<Copied>,
    /// It knows that its data is wrong, so a difference from it is no dispute.
    #[serde(default)]
    pub is_outvoted: bool,
}

/// The digests that a member sends, newest first.
pub fn question(digests: &Digests) -> Vec<Digest> {
    [digests.latest()].into_iter().chain(digests.checkpoint()).collect()
}

/// Compares the digests of a [`question`] with this member's.
pub fn answer(question: &[Digest], digests: &Digests, origin: &Origin) -> Answer {
    let compare = |theirs: &Digest| {
        let Digest { index, revision, keys, leases, users, members } = digests.at(theirs.index)?;
        let parts = [
            ((revision, keys) != (theirs.revision, theirs.keys)).then_some(Part::Keys),
            (leases != theirs.leases).then_some(Part::Leases),
            (users != theirs.users).then_some(Part::Users),
            (members != theirs.members).then_some(Part::Members),
        ];
        let fields = [index, revision as u64, keys, leases, users].map(u64::to_be_bytes);
        let fingerprint = u64::from_be_bytes(*Sha256::digest(fields.as_flattened()).first_chunk()?);
        Some(Compared { index, parts: parts.into_iter().flatten().collect(), fingerprint })
    };
    // The mark is read last, since it is set before a snapshot changes the digests.
    Answer {
        compared: question.iter().take(2).filter_map(compare).collect(),
        copied: origin.get(),
        is_outvoted: false,
    }
}
