//! Copies a member's directories for a repair, and swaps the repaired copies into place. The old
//! files are kept next to them.
//!
//! A `*.repair-copy` directory never holds the original files, so it is always safe to delete. The
//! originals move to `*.before-repair` in the same atomic step that installs the repaired files.
//! After a crash at any point, they have either that name or their original name.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, chown, symlink};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use etch_disk::fs::absent_as_none;
use etch_disk::fs::space::free_space;
use etch_disk::wal;
use etch_gotext as go;

use crate::files;

/// The name of a second, unmodified copy of the database. It becomes the `db` of the kept old
/// files.
const UNTOUCHED: &str = "db.before-repair";
/// An offset past both bbolt meta pages, for every supported page size.
const METAS: u64 = 2 << 20;

/// A directory to repair, the path of its working copy, and the path where the original is kept
/// afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Swap {
    pub original: PathBuf,
    pub copy: PathBuf,
    pub kept: PathBuf,
    /// The disk space in bytes that the copy needs.
    pub size: u64,
}

/// Returns the directories to copy: `member`, and the WAL directory if it is outside `member`.
pub fn plan(snap: &Path, wal: &Path) -> anyhow::Result<Vec<Swap>> {
    let real =
        |path: &Path| fs::canonicalize(path).map_err(|e| anyhow!(go::io_error("open", path, &e)));
    let member = real(snap.parent().ok_or_else(|| anyhow!("no directory above the database"))?)?;
    let log = real(wal)?;
    let mut originals = vec![member.clone()];
    if !log.starts_with(&member) {
        originals.push(log);
    }
    Ok(originals.into_iter().map(Swap::of).collect())
}

impl Swap {
    fn of(original: PathBuf) -> Self {
        let copy = beside(&original, "repair-copy");
        let kept = free_name(&original, "before-repair");
        // The database counts twice, because the kept old files get a separate copy of it.
        // Lossy: the size is an estimate, and the copy fails if there is no room.
        let database = fs::metadata(original.join("snap/db")).map_or(0, |file| file.len());
        Self { copy, kept, size: size_of(&original) + database, original }
    }

    fn parent(&self) -> &Path {
        self.original.parent().unwrap_or(Path::new("/"))
    }
}

fn beside(original: &Path, what: &str) -> PathBuf {
    let mut name = original.as_os_str().to_owned();
    name.push(".");
    name.push(what);
    PathBuf::from(name)
}

/// Returns an unused path of the form `<original>.<what>`, with a number appended if necessary.
fn free_name(original: &Path, what: &str) -> PathBuf {
    let numbered = (2..).map(|number| beside(original, &format!("{what}-{number}")));
    let mut names = std::iter::once(beside(original, what)).chain(numbered);
    // Lossy: if the name is in use after all, the rename fails, because the directory has files.
    names.find(|name| fs::symlink_metadata(name).is_err()).unwrap_or_default()
}

fn size_of(path: &Path) -> u64 {
    let found = fs::symlink_metadata(path);
    if !found.as_ref().is_ok_and(fs::Metadata::is_dir) {
        return found.map_or(0, |file| file.len());
    }
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    // Lossy: the size is an estimate.
    entries.flatten().map(|entry| size_of(&entry.path())).sum()
}

/// Creates the working copy of each directory, and the unmodified second copy of the database.
pub fn copy_all(swaps: &[Swap]) -> anyhow::Result<()> {
    for swap in swaps {
        absent_as_none(fs::remove_dir_all(&swap.copy))
            .map_err(|e| anyhow!(go::io_error("remove", &swap.copy, &e)))?;
    }
    check_room(swaps)?;
    let originals: Vec<&Path> = swaps.iter().map(|swap| swap.original.as_path()).collect();
    swaps.iter().try_for_each(|swap| copy(&swap.original, &swap.copy, &originals))?;
    let snap = swaps[0].copy.join("snap");
    let untouched = snap.join(UNTOUCHED);
    fs::copy(snap.join("db"), &untouched)
        .and_then(|_| File::open(&untouched)?.sync_all())
        .map_err(|e| anyhow!(go::io_error("copy", &untouched, &e)))
}

/// Checks that each file system has room for all the copies on it, and that no directory is a mount
/// point.
fn check_room(swaps: &[Swap]) -> anyhow::Result<()> {
    let device = |path: &Path| {
        fs::metadata(path)
            .map(|found| found.dev())
            .map_err(|e| anyhow!(go::io_error("stat", path, &e)))
    };
    let mut sizes = Vec::new();
    for swap in swaps {
        let own = device(&swap.original)?;
        if own != device(swap.parent())? {
            let dir = swap.original.display();
            bail!("{dir} is a file system of its own, and cannot be exchanged for a copy");
        }
        sizes.push((own, swap.size));
    }
    for (swap, (device, _)) in swaps.iter().zip(&sizes) {
        let free = free_space(swap.parent())?;
        let needed = needed(&sizes, *device);
        if free < needed {
            bail!(
                "no room for a copy of {} beside it: {} are needed, {} are free",
                swap.original.display(),
                go::size(needed),
                go::size(free)
            );
        }
    }
    Ok(())
}

/// Returns the space needed on `device` for copies given as `(device, size)`, plus one new WAL
/// segment.
pub(super) fn needed(sizes: &[(u64, u64)], device: u64) -> u64 {
    let here = sizes.iter().filter(|(on, _)| *on == device);
    here.map(|(_, size)| size).sum::<u64>() + wal::SEGMENT_BYTES
}

/// Copies a directory, durably.
fn copy(from: &Path, to: &Path, originals: &[&Path]) -> anyhow::Result<()> {
    let at = |path: &Path| {
        let path = path.to_owned();
        move |e: io::Error| anyhow!(go::io_error("copy", &path, &e))
    };
    files::disk().create_dir_all(to).map_err(at(to))?;
    for entry in fs::read_dir(from).map_err(at(from))? {
        let entry = entry.map_err(at(from))?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        let file_type = entry.file_type().map_err(at(&source))?;
        if file_type.is_symlink() {
            // Allow only a symlink to a directory that is copied itself, such as a separate WAL
            // directory. Through any other symlink, the repair would modify the original files.
            if !fs::canonicalize(&source).is_ok_and(|to| originals.contains(&to.as_path())) {
                bail!("cannot repair through a link: {}", source.display());
            }
            fs::read_link(&source).and_then(|to| symlink(to, &target)).map_err(at(&source))?;
        } else if file_type.is_dir() {
            copy(&source, &target, originals)?;
        } else if file_type.is_file() {
            fs::copy(&source, &target).map_err(at(&source))?;
            File::open(&target).and_then(|file| file.sync_all()).map_err(at(&target))?;
        }
    }
    File::open(to).and_then(|dir| dir.sync_all()).map_err(at(to))
}

/// Gives each copied file the owner, group and mode of its original, and gives new files the
/// directory's owner. This is needed because a repair often runs as root.
pub fn own(swap: &Swap) -> anyhow::Result<()> {
    let old = fs::metadata(&swap.original);
    let old = old.map_err(|e| anyhow!(go::io_error("stat", &swap.original, &e)))?;
    own_all(&swap.copy, &swap.original, (old.uid(), old.gid()))
}

fn own_all(path: &Path, original: &Path, owner: (u32, u32)) -> anyhow::Result<()> {
    let failed = |e: io::Error| anyhow!(go::io_error("chown", path, &e));
    let metadata = fs::symlink_metadata(path).map_err(failed)?;
    if metadata.is_symlink() {
        return Ok(());
    }
    let old = absent_as_none(fs::symlink_metadata(original)).map_err(failed)?;
    let (user, group) = old.as_ref().map_or(owner, |old| (old.uid(), old.gid()));
    if (metadata.uid(), metadata.gid()) != (user, group) {
        chown(path, Some(user), Some(group)).map_err(failed)?;
    }
    // Set the mode after `chown`, which can clear the setuid and setgid bits.
    if let Some(old) = old {
        fs::set_permissions(path, old.permissions()).map_err(failed)?;
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            own_all(&entry.path(), &original.join(entry.file_name()), owner)?;
        }
    }
    Ok(())
}

/// Swaps the repaired copies into place, and tries to undo the swaps on failure. The caller must
/// hold the locks of both the old and the repaired database. `exchange` atomically swaps two
/// directories.
pub fn take_place(
    swaps: &[Swap],
    exchange: impl Fn(&Path, &Path) -> io::Result<()>,
) -> anyhow::Result<()> {
    let database = swaps[0].original.join("snap/db");
    let old = OpenOptions::new().read(true).write(true).open(&database);
    let old = old.map_err(|e| anyhow!(go::io_error("open", &database, &e)))?;
    let mut done: Vec<&Swap> = Vec::new();
    let mut take = || {
        for swap in swaps {
            fs::rename(&swap.copy, &swap.kept)?;
        }
        // Swap the WAL first, because the old database works with either the old or the repaired
        // WAL.
        for swap in swaps.iter().rev() {
            exchange(&swap.original, &swap.kept)?;
            done.push(swap);
            sync(swap.parent())?;
        }
        retire(&old, &swaps[0])
    };
    let Err(error) = take() else { return Ok(()) };
    let mut why = match error.kind() {
        ErrorKind::Unsupported => by_hand(swaps),
        _ => format!("cannot exchange the files for the repaired ones: {error}"),
    };
    for swap in swaps {
        let original = &swap.original;
        let kept = &swap.kept;
        if done.contains(&swap) && exchange(original, kept).is_err() {
            let new = original.display();
            let old = kept.display();
            why += &format!("\n{new} has the repaired files, and {old} the old ones");
        } else if error.kind() == ErrorKind::Unsupported {
            let _ = fs::remove_file(kept.join("snap").join(UNTOUCHED));
            let _ = fs::rename(kept, repaired(swap));
        } else {
            let _ = fs::rename(kept, &swap.copy);
        }
    }
    Err(anyhow!(why))
}

fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Returns the path at which repaired files are left if the user has to move them into place.
fn repaired(swap: &Swap) -> PathBuf {
    free_name(&swap.original, "repaired")
}

/// Returns instructions for swapping the directories manually. The tool does not use two renames
/// itself, because a server that starts between them would create an empty cluster.
fn by_hand(swaps: &[Swap]) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let mut text = "this file system cannot exchange two directories in one step. Make sure that no server starts, and put \
                    the repaired files in their place:"
        .to_owned();
    for swap in swaps.iter().rev() {
        let original = quoted(&swap.original);
        let kept = quoted(&swap.kept);
        let repaired = quoted(&repaired(swap));
        text += &format!("\n  mv {original} {kept} && mv {repaired} {original}");
    }
    text
}

/// Invalidates the old database file, after replacing it with the unmodified copy in the kept
/// directory.
///
/// An etcd that is waiting for the lock has the old file open, and would run on it. With the meta
/// pages zeroed, that etcd exits with an error instead, and finds the repaired files when it
/// restarts.
fn retire(old: &File, member: &Swap) -> io::Result<()> {
    let kept = member.kept.join("snap");
    fs::rename(member.original.join("snap").join(UNTOUCHED), kept.join("db"))?;
    // Do not zero the file if it has another hard link, which may be a backup.
    let found = old.metadata()?;
    if found.nlink() == 0 {
        let metas = usize::try_from(found.len().min(METAS)).unwrap_or(0);
        if let Err(e) = old.write_all_at(&vec![0; metas], 0) {
            eprintln!("Stop every server that waits for the old database, which stays usable: {e}");
        }
    }
    sync(&kept)
}
