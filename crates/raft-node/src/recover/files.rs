//! Tells whether a data directory is empty, reads its IDs, and sets it aside.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etch_disk::fs::{Disk, File, Open, absent_as_none, read_all, sync_dir_above};
use etch_disk::wal::{self, RecordKind, SegmentName, WalError};
use etch_disk::{backend, snap};
use etch_state::offline;

use super::error::at;
use super::{Identity, RecoverError, Recovery};
use crate::restore::parent;

/// The suffix that a member directory gets when it is renamed to make room for new data.
const OLD: &str = ".old";
/// The suffix that is used instead of `OLD` if the data is behind the data in `member.old`.
const PARTIAL: &str = ".partial";
/// The name of a WAL segment while it is copied to another file system.
const COPYING: &str = "segment.copying";

impl Recovery {
    /// Reads the member id and the cluster id from the WAL. The directory may be damaged: the
    /// beginning of the first or the last segment is enough.
    pub fn identity(&self, disk: &dyn Disk) -> Option<Identity> {
        [u64::MAX, 0].into_iter().find_map(|index| {
            let mut found = None;
            // Records are visited only after their checksum is verified, so a later error does not
            // matter. The checksum does not cover the type: a damaged record may pass for metadata,
            // but not at the start of a segment.
            let _ = wal::valid_records(disk, &self.wal_dir, index, |_, kind, data| {
                if kind == RecordKind::Metadata && found.is_none() {
                    found = Identity::decode(data).ok();
                }
            });
            found
        })
    }

    /// Whether the directory certainly holds no vote, no entry and no key. False if it is damaged, marked or unreadable,
    /// and during a restore.
    pub fn is_empty(&self, disk: &dyn Disk) -> bool {
        let check = || -> Result<bool, RecoverError> {
            Ok(self.distrust(disk)?.is_none()
                && !exists(disk, &self.member_dir().with_file_name(snap::RESTORING))?
                && self.has_blank_database(disk).map_err(at(&self.db()))?
                && (!self.has_wal(disk)? || self.blank_log(disk)?.is_some()))
        };
        check().unwrap_or(false)
    }

    fn has_blank_database(&self, disk: &dyn Disk) -> io::Result<bool> {
        match disk.open(&self.db(), Open::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            file => {
                if file?.is_empty()? {
                    return Ok(true);
                }
            }
        }
        let database = backend::open_read_only(disk, &self.db())?;
        Ok(offline::consistent_index(&database)? == 0 && offline::latest_revision(&database)? == 0)
    }

    /// Whether there is a WAL, other than that of an interrupted [`Recovery::create_cluster`]. A directory that cannot be read is
    /// an error, so that it is not mistaken for a lost WAL.
    pub(crate) fn has_wal(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        Ok(wal::exists(disk, &self.wal_dir)? && !self.is_half_created(disk)?)
    }

    /// Renames `member` to `member.old`, and moves a WAL in another place to `DIR.old`, replacing
    /// earlier copies. After a crash between the two steps the database has no WAL, which is
    /// damage, and the next call finishes the work.
    ///
    /// Data that has not caught up with `member.old` becomes `member.partial` instead: the older
    /// copy may be the only one that has some writes.
    pub fn set_aside(&self, disk: &dyn Disk) -> Result<(), RecoverError> {
        let _lock = self.lock(disk)?;
        let suffix = if self.may_be_behind_old(disk)? { PARTIAL } else { OLD };
        // Move the WAL first, because a member could restart from a WAL without a database.
        if self.wal_dir != self.member_dir().join("wal") && self.has_wal(disk)? {
            move_wal_aside(disk, &self.wal_dir, suffix)?;
        }
        if exists(disk, self.member_dir())? {
            rename_aside(disk, self.member_dir(), suffix)?;
        }
        Ok(())
    }

    /// Whether `member.old` may have newer data. An I/O error in either database leaves that open.
    /// It does not stop the repair, which a bad sector may have made necessary.
    fn may_be_behind_old(&self, disk: &dyn Disk) -> Result<bool, RecoverError> {
        use io::ErrorKind::{InvalidData, NotFound};

        // `None` for a database that is missing or damaged.
        let index = |db: &Path| match backend::open_read_only(disk, db)
            .and_then(|db| offline::consistent_index(&db))
        {
            Err(error) if matches!(error.kind(), InvalidData | NotFound) => Ok(None),
            index => index.map(Some),
        };
        let old = with_suffix(self.member_dir(), OLD).join("snap").join(snap::DATABASE);
        Ok(exists(disk, &old)?
            && match (index(&self.db()), index(&old)) {
                (Ok(own), Ok(old)) => own.is_some_and(|own| own < old.unwrap_or(1)),
                _ => true,
            })
    }

    /// Takes the lock of the database, if there is one, so that no server uses the directory.
    pub(super) fn lock(&self, disk: &dyn Disk) -> Result<Option<Arc<dyn File>>, RecoverError> {
        let take = || match absent_as_none(disk.open(&self.db(), Open::Write))? {
            Some(file) if !file.try_lock()? => Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                "the database is in use by another process",
            )),
            file => Ok(file),
        };
        take().map_err(at(&self.db()))
    }

    /// `DATA/member`.
    pub fn member_dir(&self) -> &Path {
        self.snap_dir.parent().unwrap_or(&self.snap_dir)
    }
}

/// [`Disk::exists`], with the path in the error.
pub(crate) fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, RecoverError> {
    disk.exists(path).map_err(at(path))
}

fn with_suffix(dir: &Path, suffix: &str) -> PathBuf {
    // Collecting the components removes a trailing slash.
    let mut name = dir.components().collect::<PathBuf>().into_os_string();
    name.push(suffix);
    name.into()
}

fn rename_aside(disk: &dyn Disk, dir: &Path, suffix: &str) -> Result<(), RecoverError> {
    let aside = with_suffix(dir, suffix);
    remove_durably(disk, &with_suffix(dir, PARTIAL))?;
    remove_durably(disk, &aside)?;
    disk.rename(dir, &aside).and_then(|()| sync_dir_above(disk, parent(dir))).map_err(at(dir))
}

/// Moves the segments of a WAL into the directory with this suffix, oldest first. Both directories
/// may have files of the user, which stay where they are.
fn move_wal_aside(disk: &dyn Disk, dir: &Path, suffix: &str) -> Result<(), RecoverError> {
    let segments = wal::segments(disk, dir)?;
    // A server with another data directory may use this WAL. An unreadable segment must not stop the repair.
    if let Some(SegmentName { path, .. }) = segments.last()
        && let Ok(false) = disk.open(path, Open::Write).and_then(|file| file.try_lock_segment())
    {
        return Err(WalError::Locked(path.clone()).into());
    }
    let aside = with_suffix(dir, suffix);
    disk.create_dir_all(&aside)
        .and_then(|()| sync_dir_above(disk, parent(dir)))
        .map_err(at(&aside))?;
    let last_aside = wal::segments(disk, &aside)?.pop();
    let was_interrupted = match last_aside.zip(segments.first()) {
        Some((last, first)) => last.seq + 1 == first.seq || is_copy(disk, &last, first)?,
        None => false,
    };
    if !was_interrupted {
        wal::remove(disk, &with_suffix(dir, PARTIAL))?;
        wal::remove(disk, &aside)?;
    }
    for segment in segments {
        let target = aside.join(segment.path.file_name().unwrap_or_default());
        move_file(disk, &segment.path, &target).map_err(at(&segment.path))?;
    }
    Ok(())
}

/// Whether two segments are equal, as after a crash between copying a segment and removing it.
fn is_copy(
    disk: &dyn Disk,
    copy: &SegmentName,
    original: &SegmentName,
) -> Result<bool, RecoverError> {
    let read = |path: &Path| {
        disk.open(path, Open::Read).and_then(|file| read_all(file.as_ref())).map_err(at(path))
    };
    Ok(copy.seq == original.seq && read(&copy.path)? == read(&original.path)?)
}

/// Moves a file durably. It is copied if its directory is a link to another file system.
fn move_file(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    match disk.rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            let bytes = read_all(disk.open(from, Open::Read)?.as_ref())?;
            let unfinished = to.with_file_name(COPYING);
            if disk.exists(&unfinished)? {
                disk.remove(&unfinished)?;
            }
            let copy = disk.open(&unfinished, Open::Create)?;
            copy.write_at(&bytes, 0)?;
            copy.sync()?;
            disk.rename(&unfinished, to)?;
            disk.sync_dir(parent(to))?;
            disk.remove(from)?;
        }
        renamed => renamed.and_then(|()| disk.sync_dir(parent(to)))?,
    }
    disk.sync_dir(parent(from))
}

/// Removes a directory, if it exists.
pub(super) fn remove_durably(disk: &dyn Disk, dir: &Path) -> Result<(), RecoverError> {
    if !exists(disk, dir)? {
        return Ok(());
    }
    disk.remove_dir_all(dir).and_then(|()| sync_dir_above(disk, parent(dir))).map_err(at(dir))
}
