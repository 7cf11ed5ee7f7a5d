//! The hashes and names of the rows that make up a [digest](crate::digest).

use rapidhash::v3::rapidhash_v3;

/// The hash of a row with at most eight fields.
pub(crate) fn hash_row(texts: &[&[u8]], numbers: &[u64]) -> u64 {
    let fields = texts.iter().map(|text| rapidhash_v3(text)).chain(numbers.iter().copied());
    let mut words = [[0; 8]; 8];
    words.iter_mut().zip(fields).for_each(|(word, field)| *word = field.to_le_bytes());
    rapidhash_v3(words[..texts.len() + numbers.len()].as_flattened())
}

/// Identifies one hashed row in the digest of users and roles, or of leases.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowName {
    /// The row with the auth revision. It exists only while authentication is enabled.
    AuthRevision,
    /// The row that records that this user exists, and whether the user has a password.
    User(String),
    /// The roles of a user.
    RolesOf(String),
    /// The row that records that this role exists.
    Role(String),
    /// The permissions of a role.
    PermissionsOf(String),
    /// A lease and its TTL.
    Lease(i64),
}

impl RowName {
    /// A hash of the name. It is the same for both rows of a user or a role.
    pub fn hash(&self) -> u64 {
        match self {
            Self::AuthRevision => 0,
            Self::User(name) | Self::RolesOf(name) => hash_row(&[b"user", name.as_bytes()], &[]),
            Self::Role(name) | Self::PermissionsOf(name) => {
                hash_row(&[b"role", name.as_bytes()], &[])
            }
            Self::Lease(id) => hash_row(&[], &[*id as u64]),
        }
    }
}
