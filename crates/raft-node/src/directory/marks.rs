//! The marks: small files in `member` through which a member or a tool affects later starts. etcd ignores them.

use std::io;
use std::path::{Path, PathBuf};

use etch_disk::fs::{Disk, Open, absent_as_none, read_all};

use super::Finding;
use crate::recover::at;
use crate::{RecoverError, Recovery};

/// A file in `member`. `docs/internals/format.md` describes the contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// The data has damage that a start would not find, and must not be served again.
    Replace,
    /// The leader of another cluster with the same ID has contacted this sole voter.
    Diverged,
    /// A majority of the voters had other keys.
    Outvoted,
    /// The data is a snapshot that no independent voter has verified.
    Copied,
    /// Lists the initial members whose keys were not compared with this member's keys yet.
    Uncompared,
    /// The last start had `--force-new-cluster`.
    Forced,
    /// Lists the peer URLs of the members that a recovery has removed.
    RemovedPeers,
    /// Only an offline tool has written the checksums in the database.
    NeverStarted,
}

impl Mark {
    /// Returns the path of the file in the directory `member_dir`.
    pub fn path(self, member_dir: &Path) -> PathBuf {
        member_dir.join(match self {
            Self::Replace => "replace",
            Self::Diverged => "diverged",
            Self::Outvoted => "outvoted",
            Self::Copied => "copied",
            Self::Uncompared => "uncompared",
            Self::Forced => "forced",
            Self::RemovedPeers => "removed-peers",
            Self::NeverStarted => "never-started",
        })
    }

    /// Whether the file exists.
    pub fn is_set(self, disk: &dyn Disk, member_dir: &Path) -> io::Result<bool> {
        disk.exists(&self.path(member_dir))
    }

    /// Returns the content of the file, or `None` if the file does not exist.
    pub fn read(self, disk: &dyn Disk, member_dir: &Path) -> io::Result<Option<String>> {
        let file = absent_as_none(disk.open(&self.path(member_dir), Open::Read))?;
        let bytes = file.map(|file| read_all(file.as_ref())).transpose()?;
        Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
    }

    /// Durably gives the file this content. After a crash, the file has its old or its new content.
    pub fn write(self, disk: &dyn Disk, member_dir: &Path, text: &str) -> io::Result<()> {
        let path = self.path(member_dir);
        let unfinished = path.with_extension("tmp");
        if disk.exists(&unfinished)? {
            disk.remove(&unfinished)?;
        }
        let file = disk.open(&unfinished, Open::Create)?;
        if !text.is_empty() {
            file.write_at(text.as_bytes(), 0)?;
        }
        file.sync()?;
        disk.rename(&unfinished, &path)?;
        disk.sync_dir(member_dir)
    }

    /// Durably creates an empty file or deletes the file, unless that is already done.
    pub fn set(self, disk: &dyn Disk, member_dir: &Path, is_set: bool) -> io::Result<()> {
        match (is_set, self.is_set(disk, member_dir)?) {
            (true, false) => self.write(disk, member_dir, ""),
            (false, true) => {
                disk.remove(&self.path(member_dir)).and_then(|()| disk.sync_dir(member_dir))
            }
            _ => Ok(()),
        }
    }

    /// Durably sets the mark, with a reason if the disk has room for it. An existing mark keeps its reason.
    pub fn set_because(self, disk: &dyn Disk, member_dir: &Path, why: &str) -> io::Result<()> {
        if !self.is_set(disk, member_dir)? {
            self.write(disk, member_dir, why).or_else(|_| self.write(disk, member_dir, ""))?;
        }
        // An earlier call may have failed after its rename.
        disk.sync_dir(member_dir)
    }
}

impl Recovery {
    /// Whether the directory has this mark.
    pub fn has_mark(&self, disk: &dyn Disk, mark: Mark) -> Result<bool, RecoverError> {
        mark.is_set(disk, self.member_dir()).map_err(at(&mark.path(self.member_dir())))
    }

    /// Durably creates an empty mark, or deletes the mark.
    pub fn set_mark(&self, disk: &dyn Disk, mark: Mark, is_set: bool) -> Result<(), RecoverError> {
        mark.set(disk, self.member_dir(), is_set).map_err(at(&mark.path(self.member_dir())))
    }

    /// Returns the finding for a mark that says that the data must not be served again.
    pub fn distrust(&self, disk: &dyn Disk) -> Result<Option<Finding>, RecoverError> {
        let dir = self.member_dir();
        for mark in [Mark::Diverged, Mark::Replace] {
            if !self.has_mark(disk, mark)? {
                continue;
            }
            // Lossy: the name alone is the mark.
            let text = mark.read(disk, dir).ok().flatten().unwrap_or_default().replace('\0', "");
            let why =
                if text.is_empty() { format!("{} exists", mark.path(dir).display()) } else { text };
            return Ok(Some(match mark {
                Mark::Diverged => Finding::diverged(dir, &why),
                _ => Finding::marked_as_damaged(dir, &why),
            }));
        }
        Ok(None)
    }
}
