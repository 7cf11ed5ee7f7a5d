//! The durable marks that a member's data is a snapshot which was not compared with an independent voter, and that it was
//! outvoted. Not here: when they are cleared (`judge`).

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etch_disk::fs::{Disk, Open, read_all};
use etch_disk::mutant;
use serde::{Deserialize, Serialize};

/// The file in `member`.
const COPIED: &str = "copied";
/// The file that marks outvoted data.
pub const OUTVOTED: &str = "outvoted";
/// Why such data is refused.
pub const OUTVOTED_TEXT: &str = "a majority of the voters had other data than this member; to use it all the same, delete the file member/outvoted";

/// Where a copy has come from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The index of the newest snapshot.
    pub index: u64,
    /// The senders of all snapshots since the last comparison, as raft may not have taken the last one. Empty if the
    /// mark cannot be read.
    pub senders: BTreeSet<u64>,
}

impl Copied {
    pub(super) fn may_be_from(&self, id: u64) -> bool {
        self.senders.is_empty() || self.senders.contains(&id)
    }
}

/// The mark of one member.
pub struct Origin {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    copied: Mutex<Option<Copied>>,
    /// Held while the file changes, so that readers of `copied` wait for no disk.
    file: Mutex<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Origin {
    /// Reads the mark in the directory `member`.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Arc<Self> {
        let path = dir.join(COPIED);
        let mut copied = disk.exists(&path).then(|| {
            let text = disk.open(&path, Open::Read).and_then(|file| read_all(file.as_ref()));
            serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default()
        });
        mutant!(CopyForgotten, copied = None);
        Arc::new(Self { disk, dir: dir.into(), copied: Mutex::new(copied), file: Mutex::default() })
    }

    /// The mark, if it is set.
    pub fn get(&self) -> Option<Copied> {
        lock(&self.copied).clone()
    }

    /// Whether a majority had other data when the member was last compared.
    pub fn was_outvoted(&self) -> bool {
        self.disk.exists(&self.dir.join(OUTVOTED))
    }

    /// Stores that. The value is read within the lock, so that the newest of two calls counts.
    pub fn store_outvoted(&self, is_outvoted: impl FnOnce() -> bool) -> io::Result<()> {
        let (_file, path) = (lock(&self.file), self.dir.join(OUTVOTED));
        match (is_outvoted(), self.was_outvoted()) {
            (true, false) => self.disk.open(&path, Open::Create)?.sync()?,
            (false, true) => self.disk.remove(&path)?,
            _ => return Ok(()),
        }
        self.disk.sync_dir(&self.dir)
    }

    /// Sets the mark, before the snapshot can replace the data.
    pub(crate) fn set(&self, sender: u64, index: u64) -> io::Result<()> {
        let _file = lock(&self.file);
        let mut copied = self.get().unwrap_or_default();
        copied.index = copied.index.max(index);
        copied.senders.insert(sender);
        // The text only grows. If it is torn, every voter counts as a sender.
        let path = self.dir.join(COPIED);
        let file = self
            .disk
            .open(&path, if self.disk.exists(&path) { Open::Write } else { Open::Create })?;
        file.write_at(&serde_json::to_vec(&copied)?, 0)?;
        file.sync()?;
        self.disk.sync_dir(&self.dir)?;
        *lock(&self.copied) = Some(copied);
        Ok(())
    }

    /// Clears the mark, unless another snapshot has come since `compared`.
    pub fn clear(&self, compared: &Copied) -> io::Result<()> {
        let _file = lock(&self.file);
        if lock(&self.copied).take_if(|copied| copied == compared).is_none() {
            return Ok(());
        }
        // No sync: a mark that returns costs one more comparison.
        self.disk.remove(&self.dir.join(COPIED))
    }
}
