//! Checks that the data directory is writable and has space for a new member. The check runs before
//! the membership change, which cannot be undone. Also finds data that belongs to another user.

use std::fmt::Display;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use etch_config::Config;
use etch_disk::fs::absent_as_none;
use etch_disk::fs::space::free_space;
use etch_gotext::os_error_text;
use rustix::fs::Access;
use rustix::io::Errno;

/// The disk space of a new WAL: the first segment and the preallocated next segment.
const LOG_BYTES: u64 = 2 * 64_000_000;

/// Checks that the present data can be renamed, and that a WAL and a database of this size can be
/// written beside it. Performs blocking I/O.
pub(crate) fn check(config: &Config, database_bytes: u64) -> anyhow::Result<()> {
    check_directories(config, database_bytes).map_err(|why| anyhow!(with_owner(config, &why)))
}

/// Appends the result of [`other_owner`] to an error message.
pub(crate) fn with_owner(config: &Config, why: &dyn Display) -> String {
    other_owner(config).map_or_else(|| why.to_string(), |owner| format!("{why}; {owner}"))
}

/// Describes a part of the member's data that belongs to another user, and that this process may not
/// read or write. Performs blocking I/O.
pub(crate) fn other_owner(config: &Config) -> Option<String> {
    let data = Path::new(&config.data_dir);
    let (wal_root, wal) = match config.wal_dir.as_str() {
        "" => (data, data.join("member/wal")),
        dir => (Path::new(dir), dir.into()),
    };
    // Lossy: the result only explains an error, and a directory that cannot be listed is found itself.
    let segments = fs::read_dir(&wal).into_iter().flatten().flatten().map(|entry| entry.path());
    let log = segments.chain([wal.clone()]).map(|path| (wal_root, path));
    let database = ["member/snap/db", "member/snap"].map(|path| (data, data.join(path)));
    let user = rustix::process::geteuid().as_raw();
    database.into_iter().chain(log).find_map(|(root, needed)| {
        // If the file is missing or hidden, the nearest directory above it decides.
        let mut above =
            needed.ancestors().map(|it| if it == Path::new("") { Path::new(".") } else { it });
        // Lossy: the result only explains an error.
        let (path, owner) = above.find_map(|it| Some((it, fs::metadata(it).ok()?.uid())))?;
        let access = rustix::fs::access(path, Access::READ_OK | Access::WRITE_OK);
        let remedy = match path.starts_with(root) {
            true => format!(
                "run `chown -R {user} {}`",
                etch_gotext::shell_word(&root.to_string_lossy())
            ),
            false => {
                format!("create {} for that user, or choose another directory", root.display())
            }
        };
        (owner != user && access == Err(Errno::ACCESS)).then(|| {
            format!(
                "{} belongs to user {owner}, but the server runs as user {user}: {remedy}",
                path.display()
            )
        })
    })
}

fn check_directories(config: &Config, database_bytes: u64) -> anyhow::Result<()> {
    let member = Path::new(&config.data_dir).join("member");
    if config.wal_dir.is_empty() || Path::new(&config.wal_dir).starts_with(&member) {
        return check_directory(&member, database_bytes + LOG_BYTES);
    }
    check_directory(&member, database_bytes)?;
    check_directory(Path::new(&config.wal_dir), LOG_BYTES)
}

/// Checks that `bytes` can be written beside `dir`. Performs blocking I/O.
pub(crate) fn check_directory(dir: &Path, bytes: u64) -> anyhow::Result<()> {
    let parent = dir.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let failed =
        |e: io::Error| anyhow!("cannot write to {}: {}", parent.display(), os_error_text(&e));
    if !parent.try_exists().map_err(failed)? && parent.read_link().is_ok() {
        bail!("{} is a link to nothing; is its volume mounted?", parent.display());
    }
    if is_mount_point(dir, parent).map_err(failed)? {
        let dir = dir.display();
        bail!("{dir} is a mount point, which cannot be renamed; use a directory within it");
    }
    write_in(parent).map_err(failed)?;
    // The current data will replace the `.old` copy from the last repair, which frees that space.
    let freed = if dir.try_exists().map_err(failed)? { size_on_disk(&old(dir)) } else { 0 };
    if free_space(parent).map_err(failed)? < bytes.saturating_sub(freed) {
        // Round the size, because the message is logged again whenever its text changes.
        let parent = parent.display();
        let megabytes = bytes.div_ceil(100_000_000) * 100;
        bail!(
            "{parent} has no room for a new copy of the data: it needs up to {megabytes} MB of free space"
        );
    }
    Ok(())
}

fn write_in(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    // etcd uses the same file name to test that a directory is writable.
    let path = dir.join(".touch");
    let mut file = File::create(&path)?;
    // Ignore errors, since a concurrent check may already have removed the file.
    let _ = fs::remove_file(&path);
    file.write_all(b"\n")
}

fn is_mount_point(dir: &Path, parent: &Path) -> io::Result<bool> {
    let Some(own) = absent_as_none(dir.symlink_metadata())? else { return Ok(false) };
    let parent = parent.canonicalize()?;
    let Ok(mounts) = fs::read_to_string("/proc/self/mounts") else {
        return Ok(parent.metadata()?.dev() != own.dev());
    };
    // Prefer the mount table to device numbers: a bind mount can share its parent's device, while a
    // subvolume has its own device but can be renamed.
    let path = parent.join(dir.file_name().unwrap_or_default());
    let path = path.to_string_lossy().replace(' ', "\\040");
    Ok(mounts.lines().any(|line| line.split(' ').nth(1) == Some(&path)))
}

fn old(dir: &Path) -> PathBuf {
    let mut name = dir.file_name().unwrap_or_default().to_owned();
    name.push(".old");
    dir.with_file_name(name)
}

fn size_on_disk(path: &Path) -> u64 {
    match path.symlink_metadata() {
        // Lossy: a size that is too small only makes the check stricter.
        Ok(metadata) if metadata.is_dir() => fs::read_dir(path)
            .into_iter()
            .flatten()
            .flatten()
            .map(|e| size_on_disk(&e.path()))
            .sum(),
        found => found.map_or(0, |file| file.blocks() * 512),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_cannot_take_a_member_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let at = |path| root.path().join(path);
        check_directory(&at("data/member"), 1).unwrap();
        assert_eq!(fs::read_dir(at("data")).unwrap().count(), 0);
        std::os::unix::fs::symlink(at("gone"), at("link")).unwrap();
        fs::write(at("file"), "").unwrap();
        for (dir, bytes, cause) in [
            (at("data/member"), 1 << 60, "no room"),
            (at("link/member"), 1, "mounted?"),
            (at("file/member"), 1, "cannot write"),
            ("/dev".into(), 1, "is a mount point"),
        ] {
            let why = check_directory(&dir, bytes).unwrap_err().to_string();
            assert!(why.contains(cause), "{why}");
        }
    }
}
