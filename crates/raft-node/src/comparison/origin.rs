//! Marker files that record doubts about a member's data. `copied` marks a snapshot that no
//! independent voter has verified. `outvoted` marks data that differs from the majority's.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_disk::fs::Disk;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::directory::Mark;

/// The error message for refusing data that has the mark [`Mark::Outvoted`].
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

impl Origin {
    /// Loads the `copied` marker file from `dir`, the `member` directory.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> io::Result<Arc<Self>> {
        let copied = Mark::Copied.is_set(disk.as_ref(), dir)?.then(|| {
            let text = Mark::Copied.read(disk.as_ref(), dir).ok().flatten();
            serde_json::from_str(&text.unwrap_or_default()).unwrap_or_default()
        });
        let copied = Mutex::new(copied);
        Ok(Arc::new(Self { disk, dir: dir.into(), copied, file: Mutex::default() }))
    }

    /// Returns the origin of the data if the data is an unverified snapshot.
    pub fn get(&self) -> Option<Copied> {
        self.copied.lock().clone()
    }

    /// Whether a majority had other data when the member was last compared.
    pub fn was_outvoted(&self) -> io::Result<bool> {
        Mark::Outvoted.is_set(self.disk.as_ref(), &self.dir)
    }

    /// Creates or removes the `outvoted` marker file. `is_outvoted` is called under the lock, so
    /// the newest value wins if two calls race.
    pub fn store_outvoted(&self, is_outvoted: impl FnOnce() -> bool) -> io::Result<()> {
        let _file = self.file.lock();
        Mark::Outvoted.set(self.disk.as_ref(), &self.dir, is_outvoted())
    }

    /// Durably marks the data as an unverified snapshot from `sender`. Must be called before the
    /// snapshot can replace the data.
    pub(crate) fn set(&self, sender: u64, index: u64) -> io::Result<()> {
        let _file = self.file.lock();
        let mut copied = self.get().unwrap_or_default();
        copied.index = copied.index.max(index);
        copied.senders.insert(sender);
        Mark::Copied.write(self.disk.as_ref(), &self.dir, &serde_json::to_string(&copied)?)?;
        *self.copied.lock() = Some(copied);
        Ok(())
    }

    /// Removes the `copied` marker file, which marks the data as an unverified snapshot. Does
    /// nothing if another snapshot has arrived since the snapshot `compared`.
    pub fn clear(&self, compared: &Copied) -> io::Result<()> {
        let _file = self.file.lock();
        if self.copied.lock().take_if(|copied| copied == compared).is_none() {
            return Ok(());
        }
        // No sync is needed: a marker that reappears after a crash only costs one more comparison.
        self.disk.remove(&Mark::Copied.path(&self.dir))
    }
}
