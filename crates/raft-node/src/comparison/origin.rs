//! Marker files that record doubts about a member's data. `copied` marks a snapshot that no
//! independent voter has verified. `outvoted` marks data that differs from the majority's.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etch_disk::fs::{Disk, Open, read_all};
use serde::{Deserialize, Serialize};

/// The name of the file in `member/` that marks the data as an unverified snapshot.
const COPIED: &str = "copied";
/// The name of the file in `member/` that marks the data as different from the majority's.
pub const OUTVOTED: &str = "outvoted";
/// The error message for refusing data that has the [`OUTVOTED`] marker.
pub const OUTVOTED_TEXT: &str = "a majority of the voters had other data than this member; to use it all the same, delete the file member/outvoted";

/// The origin of data that came from a snapshot and has not been verified yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The raft index of the newest snapshot that this member has received.
    pub index: u64,
    /// The senders of all snapshots since the last comparison, as raft may not have accepted the
    /// last snapshot. Empty if the marker file cannot be read.
    pub senders: BTreeSet<u64>,
}

impl Copied {
    pub(super) fn may_be_from(&self, id: u64) -> bool {
        self.senders.is_empty() || self.senders.contains(&id)
    }
}

/// Reads and writes a member's `copied` and `outvoted` marker files.
pub struct Origin {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    copied: Mutex<Option<Copied>>,
    /// Held while a marker file is written, so that readers of `copied` never wait for the disk.
    file: Mutex<()>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Origin {
    /// Loads the `copied` marker file from `dir`, the `member` directory.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Arc<Self>> {
        let path = dir.join(COPIED);
        let copied = disk.exists(&path)?.then(|| {
            let text = disk.open(&path, Open::Read).and_then(|file| read_all(file.as_ref()));
            serde_json::from_slice(&text.unwrap_or_default()).unwrap_or_default()
        });
        let copied = Mutex::new(copied);
        Ok(Arc::new(Self { disk, dir: dir.into(), copied, file: Mutex::default() }))
    }

    /// Returns the origin of the data if the data is an unverified snapshot.
    pub fn get(&self) -> Option<Copied> {
        lock(&self.copied).clone()
    }

    /// Whether a majority had other data when the member was last compared.
    pub fn was_outvoted(&self) -> io::Result<bool> {
        self.disk.exists(&self.dir.join(OUTVOTED))
    }

    /// Creates or removes the `outvoted` marker file. `is_outvoted` is called under the lock, so
    /// the newest value wins if two calls race.
    pub fn store_outvoted(&self, is_outvoted: impl FnOnce() -> bool) -> io::Result<()> {
        let _file = lock(&self.file);
        let path = self.dir.join(OUTVOTED);
        match (is_outvoted(), self.was_outvoted()?) {
            (true, false) => self.disk.open(&path, Open::Create)?.sync()?,
            (false, true) => self.disk.remove(&path)?,
            _ => return Ok(()),
        }
        self.disk.sync_dir(&self.dir)
    }

    /// Durably marks the data as an unverified snapshot from `sender`. Must be called before the
    /// snapshot can replace the data.
    pub(crate) fn set(&self, sender: u64, index: u64) -> io::Result<()> {
        let _file = lock(&self.file);
        let mut copied = self.get().unwrap_or_default();
        copied.index = copied.index.max(index);
        copied.senders.insert(sender);
        // The JSON only grows, so the file needs no truncation. After a torn write, every voter
        // counts as a sender.
        let path = self.dir.join(COPIED);
        let file = self
            .disk
            .open(&path, if self.disk.exists(&path)? { Open::Write } else { Open::Create })?;
        file.write_at(&serde_json::to_vec(&copied)?, 0)?;
        file.sync()?;
        self.disk.sync_dir(&self.dir)?;
        *lock(&self.copied) = Some(copied);
        Ok(())
    }

    /// Removes the `copied` marker file, which marks the data as an unverified snapshot. Does
    /// nothing if another snapshot has arrived since the snapshot `compared`.
    pub fn clear(&self, compared: &Copied) -> io::Result<()> {
        let _file = lock(&self.file);
        if lock(&self.copied).take_if(|copied| copied == compared).is_none() {
            return Ok(());
        }
        // No sync is needed: a marker that reappears after a crash only costs one more comparison.
        self.disk.remove(&self.dir.join(COPIED))
    }
}
