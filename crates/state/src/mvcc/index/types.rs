//! Parameter and result types of the index.

use crate::mvcc::Revision;

/// One version of a key that is (or was) alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// Where it was written: the key of its value in the backend.
    pub modified: Revision,
    /// The main revision that began its generation.
    pub created: i64,
    /// Its number in its generation, from 1.
    pub version: i64,
    /// Length of the encoded `mvccpb.KeyValue`.
    pub size: u32,
}

/// The numbers of a new version, for encoding it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewVersion {
    /// The main revision that began its generation.
    pub created: i64,
    /// Its number in its generation, from 1.
    pub version: i64,
}

/// What a put did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Put {
    /// The main revision that began the generation.
    pub created: i64,
    /// The new version's number in its generation, from 1.
    pub version: i64,
    /// The version that it replaced, if the key was alive.
    pub previous: Option<Version>,
}

/// One change in a key's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// Its revision.
    pub revision: Revision,
    /// It is a delete.
    pub tombstone: bool,
}

/// A change as it is found in the backend when a member starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Its revision; later than that of every change restored before it.
    pub revision: Revision,
    /// It is a delete; `created` and `version` mean nothing then.
    pub tombstone: bool,
    /// `create_revision` of the stored KeyValue.
    pub created: i64,
    /// `version` of the stored KeyValue.
    pub version: i64,
    /// Length of the encoded KeyValue.
    pub size: u32,
    /// Its part of the digest; 0 for a delete.
    pub hash: u32,
}

/// The greatest lengths that an index has seen. They do not fall when keys are deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Longest {
    /// Of a key.
    pub key: u64,
    /// Of an encoded `KeyValue`.
    pub version: u64,
}

impl Longest {
    pub(super) fn note(&mut self, key: &[u8], size: u32) {
        self.key = self.key.max(key.len() as u64);
        self.version = self.version.max(size.into());
    }
}

/// How a pass over keys ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Walked {
    /// Every key was seen.
    End,
    /// The visitor stopped it.
    Stopped,
    /// The budget is spent: go on after this key.
    More(Vec<u8>),
}

/// A compaction under way. Begin one with [`Compaction::new`] and hand it to `Index::compact_step`
/// until that says it is done. A caller finishes one before it begins the next; an interrupted one
/// may be dropped, and one to a higher revision does its work.
#[derive(Clone, Debug)]
pub struct Compaction {
    pub(super) at: i64,
    /// The key to go on from.
    pub(super) from: Option<Vec<u8>>,
    /// A key was found that is alive at that revision.
    pub(super) finds_alive: bool,
    /// One of them was not deleted and written again at that revision.
    pub(super) finds_kept: bool,
}

impl Compaction {
    /// A compaction to the main revision `at`, from the first key.
    pub fn new(at: i64) -> Self {
        Self { at, from: None, finds_alive: false, finds_kept: false }
    }

    /// The revision that it compacts to.
    pub fn revision(&self) -> i64 {
        self.at
    }

    /// Whether any key is alive at that revision, once the compaction is done.
    pub fn finds_alive(&self) -> bool {
        self.finds_alive
    }

    /// Whether `Index::keep` lists any key at that revision, once the compaction is done.
    pub fn finds_kept(&self) -> bool {
        self.finds_kept
    }
}
