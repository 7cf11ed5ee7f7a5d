//! Parameter and result types of the index.

use crate::mvcc::Revision;

/// One version of a key that is (or was) alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// The mod revision, under which the value is stored in the backend.
    pub modified: Revision,
    /// The key's create revision.
    pub created: i64,
    /// The version number, which is 1 when the key is created.
    pub version: i64,
    /// Length of the encoded `mvccpb.KeyValue`.
    pub size: u32,
    /// The lease ID, or 0. It is also 0 if the row was damaged when the index was built, so check the store's
    /// `unknown` first.
    pub lease: i64,
}

/// The create revision and version number that are needed to encode a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewVersion {
    /// The key's create revision.
    pub created: i64,
    /// The version number, which is 1 when the key is created.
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
    /// The change's revision.
    pub revision: Revision,
    /// Whether the change is a delete.
    pub tombstone: bool,
}

/// A change as it is found in the backend when a member starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The change's revision, later than that of every change restored before it.
    pub revision: Revision,
    /// Whether the change is a delete. If so, `created` and `version` are meaningless.
    pub tombstone: bool,
    /// `create_revision` of the stored KeyValue.
    pub created: i64,
    /// `version` of the stored KeyValue.
    pub version: i64,
    /// Length of the encoded KeyValue.
    pub size: u32,
    /// The version's hash for the state digest; 0 for a delete.
    pub hash: u32,
    /// See [`Version::lease`].
    pub lease: i64,
}

/// The greatest lengths that an index has seen. They do not fall when keys are deleted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Longest {
    /// The length of the longest key.
    pub key: u64,
    /// The length of the longest encoded `KeyValue`.
    pub version: u64,
}

impl Longest {
    pub(super) fn note(&mut self, key: &[u8], size: u32) {
        self.key = self.key.max(key.len() as u64);
        self.version = self.version.max(size.into());
    }
}

/// The reason why a walk over the keys of the index ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Walked {
    /// Every key was seen.
    End,
    /// The visitor stopped the walk.
    Stopped,
    /// The walk has visited as many keys as its budget allows. The next walk should continue after this key.
    More(Vec<u8>),
}

/// The result of one step of a count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counted {
    /// The number of live keys that the step has counted.
    pub keys: u64,
    /// The number of keys and nodes that the step has visited.
    pub cost: usize,
    /// The key at which the next step starts, or `None` if the count is complete.
    pub next: Option<Vec<u8>>,
}

/// The progress of an index compaction. Create it with [`Compaction::new`], and call
/// `Index::compact_step` until that returns true. Only one compaction may run at a time. An
/// unfinished compaction may be dropped, because a later one to a higher revision does its work.
#[derive(Clone, Debug)]
pub struct Compaction {
    pub(super) at: i64,
    /// The key to go on from.
    pub(super) from: Option<Vec<u8>>,
    /// Whether a key was found that is alive at the compaction's revision.
    pub(super) finds_alive: bool,
    /// Whether a live key was found that was not deleted and rewritten at the compaction's
    /// revision.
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

    /// Whether any key is alive at the compaction's revision, once the compaction is done.
    pub fn finds_alive(&self) -> bool {
        self.finds_alive
    }

    /// Whether `Index::keep` lists any key at the compaction's revision, once the compaction is
    /// done.
    pub fn finds_kept(&self) -> bool {
        self.finds_kept
    }
}
