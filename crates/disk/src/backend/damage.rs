//! The error type for database corruption, and the list of corruption found in a file.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

/// The maximum number of [`Damage`] records kept for one file.
const FINDINGS_MAX: usize = 1000;

/// Corruption in the database file. It is returned wrapped in an [`io::Error`].
///
/// The message omits the user key, because it reaches clients that may lack permission to read the key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("db page {page}: {why}")]
pub struct Damage {
    /// The ID of the first page of the damaged node.
    pub page: u64,
    /// A description of the damage.
    pub why: String,
    /// Set if only the value of a revision is damaged, and the structure of its node is intact.
    pub row: Option<DamagedRow>,
    /// Whether a scrub could not read the node from the disk. Its content may be intact.
    pub is_unreadable: bool,
}

/// The intact part of a row of the bucket `key` whose value is damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRow {
    /// The key in the bucket: a revision.
    pub key: Vec<u8>,
    /// The user's key.
    pub name: Vec<u8>,
}

impl Damage {
    /// The damage that has caused this error, if any.
    pub fn of(error: &io::Error) -> Option<&Self> {
        let inner = error.get_ref()?;
        inner.downcast_ref().or_else(|| Self::of(&inner.downcast_ref::<InFile>()?.error))
    }

    /// Returns whether both describe the same damage. Rows are compared by key, because a commit
    /// can move a row to another page.
    fn is_same(&self, other: &Self) -> bool {
        self.row == other.row && (self.row.is_some() || self.page == other.page)
    }
}

impl From<Damage> for io::Error {
    fn from(damage: Damage) -> Self {
        Self::new(io::ErrorKind::InvalidData, damage)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{path}: {error}")]
struct InFile {
    path: PathBuf,
    #[source]
    error: io::Error,
}

/// Puts the path of a file before an error's text. [`Damage::of`] still finds the cause.
pub fn in_file(error: io::Error, path: &Path) -> io::Error {
    io::Error::new(error.kind(), InFile { path: path.into(), error })
}

/// Notifies the users of a backend of damage in its current file.
#[derive(Default)]
pub(super) struct Signal {
    pub is_damaged: AtomicBool,
    listeners: Mutex<Vec<Arc<dyn Fn() + Send + Sync>>>,
}

impl Signal {
    pub fn listen(&self, listener: Arc<dyn Fn() + Send + Sync>) {
        self.listeners.lock().push(listener);
    }
}

/// The damage found so far in one file, shared by all snapshots of the file.
#[derive(Default)]
pub(super) struct Findings(Mutex<Found>);

#[derive(Default)]
struct Found {
    list: Vec<Damage>,
    signal: Arc<Signal>,
}

impl Findings {
    pub fn list(&self) -> Vec<Damage> {
        self.0.lock().list.clone()
    }

    /// Makes `signal` report this file's damage from now on.
    pub fn connect(&self, signal: Arc<Signal>) {
        self.change(|found| found.signal = signal);
    }

    /// Records the error in `result` if it is a [`Damage`], and returns `result` unchanged.
    #[inline]
    pub fn note<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Some(damage) = result.as_ref().err().and_then(Damage::of) {
            self.add(damage.clone());
        }
        result
    }

    #[cold]
    pub fn add(&self, damage: Damage) {
        let mut listeners = Vec::new();
        self.change(|Found { list, signal }| {
            if let Some(known) = list.iter_mut().find(|known| known.is_same(&damage)) {
                // Wrong content outweighs an error of the disk, which may pass.
                if known.is_unreadable && !damage.is_unreadable {
                    *known = damage;
                }
                return;
            }
            // Structural damage is more serious than a damaged value, so record it even if the list
            // is full.
            if list.len() < FINDINGS_MAX || damage.row.is_none() {
                list.truncate(FINDINGS_MAX - 1);
                list.push(damage);
                listeners = signal.listeners.lock().clone();
            }
        });
        listeners.iter().for_each(|listener| listener());
    }

    /// Forgets the damage in rows that have been deleted.
    pub fn forget(&self, is_deleted: impl Fn(&[u8]) -> bool) {
        let stays = |damage: &Damage| !damage.row.as_ref().is_some_and(|row| is_deleted(&row.key));
        self.change(|found| found.list.retain(stays));
    }

    /// Forgets that these pages were unreadable.
    pub fn forget_unreadable(&self, is_readable: impl Fn(u64) -> bool) {
        self.change(|found| found.list.retain(|d| !(d.is_unreadable && is_readable(d.page))));
    }

    fn change(&self, change: impl FnOnce(&mut Found)) {
        let mut found = self.0.lock();
        change(&mut found);
        found.signal.is_damaged.store(!found.list.is_empty(), Ordering::Release);
    }
}
