//! Reads values by revision from one snapshot (root) of the B+tree, which lacks the uncommitted
//! changes in the tail.

use std::io;
use std::ops::ControlFlow;

use etch_disk::backend::{AT_ONCE, Bucket, Damage, DamagedRow, Paging, Revisions, Snapshot};

use super::Revision;
use super::revision::REVISION_LEN;

/// If the next revision to read is closer than this to the previous one, it is read with the cursor. Such revisions are
/// mostly under the same B+tree branch, where a cursor is faster than a new search.
const CURSOR_DISTANCE_MAX: u64 = 128;
/// The most versions of a response that are requested from the disk together.
const VERSIONS_AHEAD_MAX: usize = 1024;

/// A callback for stored changes: the revision, whether it is a tombstone, the key in the bucket, and the value.
pub(super) type Visit<'v> = &'v mut dyn FnMut(Revision, bool, &[u8], &[u8]) -> ControlFlow<()>;

/// A read-only snapshot of the B+tree.
pub(super) struct Tree(Snapshot);

/// The error for a stored version that is missing or damaged.
pub(super) fn corrupt(revision: Revision, what: &str) -> io::Error {
    let Revision { main, sub } = revision;
    let why = format!("the stored version of revision {main}_{sub} {what}");
    let row = DamagedRow { key: revision.encode().to_vec(), name: Vec::new() };
    Damage { page: 0, why, row: Some(row), is_unreadable: false }.into()
}

/// The revision that a key of the bucket `key` names, and whether it is that of a tombstone.
pub(super) fn revision_of(key: &[u8]) -> io::Result<(Revision, bool)> {
    Revision::decode(key).ok_or_else(|| {
        let why = format!("{key:02x?} in the bucket `key` is not a revision");
        Damage { page: 0, why, row: None, is_unreadable: false }.into()
    })
}

impl Tree {
    pub fn new(snapshot: Snapshot) -> Self {
        Self(snapshot)
    }

    /// Reports damage that the backend cannot detect itself, such as a missing row, to the backend.
    /// Other errors are ignored.
    pub fn report(&self, error: &io::Error) {
        if let Some(damage) = Damage::of(error).filter(|damage| damage.page == 0) {
            self.0.report(damage.clone());
        }
    }

    /// Sets whether reads wait for the disk.
    pub fn set_paging(&mut self, paging: Paging) {
        self.0.set_paging(paging);
    }

    /// Returns whether reads wait for the disk.
    pub fn paging(&self) -> Paging {
        self.0.paging()
    }

    /// Starts to read the first of these versions from the disk. Returns their number, which is at
    /// least one unless there are no versions.
    pub fn read_ahead_versions(&self, revisions: impl Iterator<Item = Revision>) -> usize {
        let keys: Vec<_> = revisions.take(VERSIONS_AHEAD_MAX).map(|at| at.encode()).collect();
        self.0.read_ahead_keys(Bucket::Key, &keys)
    }

    /// Starts to read about `bytes` of changes from the disk, from a revision on.
    pub fn read_ahead(&self, from: Revision, bytes: usize) -> io::Result<()> {
        self.0.read_ahead(Bucket::Key, &from.encode(), bytes)
    }

    /// The encoded `KeyValue` of a version.
    pub fn get(&self, revision: Revision) -> io::Result<&[u8]> {
        let found = self.0.get(Bucket::Key, &revision.encode())?;
        found.ok_or_else(|| corrupt(revision, "is missing"))
    }

    /// Visits changes from a revision on, in order: revision, tombstone, the key in the bucket, the value.
    pub fn scan(&self, from: Revision, f: Visit<'_>) -> io::Result<()> {
        let mut cursor = self.0.cursor(Bucket::Key)?;
        let mut row = cursor.seek(&from.encode())?;
        while let Some((key, value)) = row {
            let (revision, tombstone) = revision_of(key)?;
            if f(revision, tombstone, key, value).is_break() {
                break;
            }
            row = cursor.next()?;
        }
        Ok(())
    }

    /// Like [`Tree::scan`], but skips the damaged values whose revision and key `is_needed` refuses.
    pub fn scan_needed(
        &self,
        mut from: Revision,
        is_needed: impl Fn(Revision, &[u8]) -> bool,
        f: Visit<'_>,
    ) -> io::Result<()> {
        loop {
            let Err(error) = self.scan(from, f) else { return Ok(()) };
            let Some(Damage { row: Some(row), .. }) = Damage::of(&error) else { return Err(error) };
            let (revision, _) = revision_of(&row.key)?;
            if is_needed(revision, &row.name) {
                return Err(error);
            }
            from = Revision::new(revision.main, revision.sub + 1);
        }
    }

    /// A reader of many versions.
    pub fn reader(&self) -> io::Result<Reader<'_>> {
        Ok(Reader { root: &self.0, cursor: self.0.revisions()?, last: 0 })
    }

    /// A revision in the meta bucket.
    pub fn meta_revision(&self, key: &[u8]) -> io::Result<Option<i64>> {
        let Some(value) = self.0.get(Bucket::Meta, key)? else { return Ok(None) };
        match Revision::decode(value) {
            Some((revision, _)) => Ok(Some(revision.main)),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{} in the bucket `meta` is not a revision", String::from_utf8_lossy(key)),
            )),
        }
    }
}

/// Reads versions in groups.
pub(super) struct Reader<'t> {
    root: &'t Snapshot,
    cursor: Revisions<'t>,
    /// The main revision that was asked for last.
    last: i64,
}

impl<'t> Reader<'t> {
    /// The encoded `KeyValue`s of at most [`AT_ONCE`] versions, in their order.
    pub fn get(&mut self, revisions: &[Revision]) -> io::Result<[&'t [u8]; AT_ONCE]> {
        let mut kvs = [&[][..]; AT_ONCE];
        let mut keys = [[0; REVISION_LEN]; AT_ONCE];
        let mut places = [0; AT_ONCE];
        let mut far = 0;
        for (place, revision) in revisions.iter().enumerate() {
            let last = std::mem::replace(&mut self.last, revision.main);
            if last.abs_diff(revision.main) < CURSOR_DISTANCE_MAX {
                let found = self.cursor.get(&revision.encode())?;
                kvs[place] = found.ok_or_else(|| corrupt(*revision, "is missing"))?;
            } else {
                (keys[far], places[far]) = (revision.encode(), place);
                far += 1;
            }
        }
        if far > 0 {
            let found = self.root.get_many(Bucket::Key, &keys[..far])?;
            for (place, found) in places[..far].iter().zip(found) {
                kvs[*place] = found.ok_or_else(|| corrupt(revisions[*place], "is missing"))?;
            }
        }
        Ok(kvs)
    }
}
