//! Log rotation (`--enable-log-rotation`). A full log file is renamed and a new file is started.
//! Rotated files are named as in etcd.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;
use serde::Deserialize;

use super::timestamp::push_timestamp;

/// The mode of a new file whose permissions only the umask restricts.
pub(super) const BY_UMASK: u32 = 0o666;
/// Permissions of a new file that only its owner can read.
pub(super) const OWNER_ALONE: u32 = 0o600;

/// The pattern of the timestamp in a rotated file's name; `0` stands for any digit.
const STAMP: &str = "0000-00-00T00-00-00.000";

/// The rotation settings of `--log-rotation-config-json`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// The log file is rotated before it exceeds this many MiB.
    pub maxsize: u64,
    /// Rotated files are deleted after this many days; 0 means never.
    pub maxage: u64,
    /// The number of rotated files to keep; 0 keeps all.
    pub maxbackups: usize,
    /// Accepted but ignored: the timestamps in file names are always in UTC.
    pub localtime: bool,
    /// Whether rotated files are compressed with gzip.
    pub compress: bool,
}

impl Default for Rotation {
    fn default() -> Rotation {
        Rotation { maxsize: 100, maxage: 0, maxbackups: 0, localtime: false, compress: false }
    }
}

/// An open log file that is rotated when it reaches its size limit.
pub(super) struct RotatedFile {
    path: PathBuf,
    file: File,
    size: u64,
    rules: Rotation,
    /// The permissions with which a missing log file is created. After a rotation, the new file gets the permissions of
    /// the rotated file instead.
    mode: u32,
    /// The last rotation error that has not been reported yet.
    trouble: Option<io::Error>,
    /// The thread that compresses rotated log files. It may have finished already.
    packing: Option<JoinHandle<()>>,
}

impl RotatedFile {
    pub(super) fn open(path: &str, rules: &Rotation, mode: u32) -> io::Result<RotatedFile> {
        let file = append(Path::new(path), mode)?;
        let size = file.metadata()?.len();
        let path = path.into();
        let rules = rules.clone();
        Ok(RotatedFile { path, file, size, rules, mode, trouble: None, packing: None })
    }

    /// Appends `line`, first rotating the file if it is full. If the rotation fails, the line is
    /// still written, and [`Self::trouble`] returns the error.
    pub(super) fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let limit = if self.rules.maxsize == 0 { 100 } else { self.rules.maxsize } << 20;
        if self.size > 0 && self.size + line.len() as u64 > limit {
            self.trouble = self.rotate().err().or(self.trouble.take());
        }
        self.file.write_all(line)?;
        self.size += line.len() as u64;
        Ok(())
    }

    /// Returns and clears the last rotation error.
    pub(super) fn trouble(&mut self) -> io::Result<()> {
        self.trouble.take().map_or(Ok(()), Err)
    }

    /// Reopens the path if it no longer refers to the open file.
    pub(super) fn follow_name(&mut self) -> io::Result<()> {
        let id = |file: &fs::Metadata| (file.dev(), file.ino());
        // Lossy: opening the same file again does no harm.
        let named = fs::metadata(&self.path).ok();
        if named.is_none_or(|named| self.file.metadata().is_ok_and(|open| id(&open) != id(&named)))
        {
            self.file = append(&self.path, self.mode)?;
            self.size = self.file.metadata()?.len();
        }
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let now = SystemTime::now();
        match fs::rename(&self.path, self.aside(now)) {
            // Another process has already rotated the file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        let full = self.file.metadata();
        self.file = append(&self.path, OWNER_ALONE)?;
        self.size = 0;
        if let Ok(full) = full {
            give_same_access(&self.file, &full);
        }
        let kept = self.remove_old(now)?;
        if self.rules.compress {
            self.pack(kept);
        }
        Ok(())
    }

    /// Compresses rotated files on a separate thread, because compression takes seconds and must
    /// not block logging. If the previous thread is still running or compression fails, the next
    /// rotation tries again.
    fn pack(&mut self, files: Vec<PathBuf>) {
        if self.packing.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let pack_all = move || {
            for file in files.iter().filter(|file| file.extension().is_none_or(|it| it != "gz")) {
                let _ = pack(file);
            }
        };
        self.packing = thread::Builder::new().name("log-gzip".into()).spawn(pack_all).ok();
    }

    /// Returns the path for the rotated file: `etcd.log` becomes
    /// `etcd-2006-01-02T15-04-05.000.log`. These names sort by age.
    fn aside(&self, now: SystemTime) -> PathBuf {
        let (stem, extension) = self.name_parts();
        self.path.with_file_name(format!("{stem}-{}{extension}", stamp_of(now)))
    }

    fn name_parts(&self) -> (String, String) {
        let text = |part: Option<&std::ffi::OsStr>| {
            part.map(|part| part.to_string_lossy().into_owned()).unwrap_or_default()
        };
        let extension = self
            .path
            .extension()
            .map_or(String::new(), |_| format!(".{}", text(self.path.extension())));
        (text(self.path.file_stem()), extension)
    }

    /// Deletes the rotated files that exceed `maxage` or `maxbackups`, including files that etcd
    /// has left here. Returns the remaining files.
    fn remove_old(&self, now: SystemTime) -> io::Result<Vec<PathBuf>> {
        let (stem, extension) = self.name_parts();
        let folder = match self.path.parent() {
            Some(folder) if folder != Path::new("") => folder,
            _ => Path::new("."),
        };
        let entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
        let found = entries.iter().filter_map(|entry| {
            let path = entry.path();
            let name = path.file_name()?.to_str()?.strip_prefix(&stem)?.strip_prefix('-')?;
            // With the `compress` option, rotated files end in `.gz`.
            let names = [name, name.trim_suffix(".gz")];
            let mut stamps = names.iter().filter_map(|name| name.strip_suffix(&extension));
            let stamp = stamps.find(|text| is_stamp(text))?.to_owned();
            Some((stamp, path))
        });
        // Group the files by timestamp. A file that is being compressed also exists as a partial
        // `.gz`, and must count only once.
        let mut aside: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        for (stamp, path) in found {
            aside.entry(stamp).or_default().push(path);
        }
        let keep = if self.rules.maxbackups == 0 { aside.len() } else { self.rules.maxbackups };
        let too_many = aside.len().saturating_sub(keep);
        let age = Duration::from_secs(self.rules.maxage.saturating_mul(86_400));
        let oldest = now.checked_sub(age).filter(|_| !age.is_zero()).map(stamp_of);
        let mut kept = Vec::new();
        for (at, (stamp, paths)) in aside.into_iter().enumerate() {
            let too_old = oldest.as_ref().is_some_and(|oldest| stamp < *oldest);
            if at < too_many || too_old {
                paths.iter().try_for_each(|path| remove(path))?;
            } else {
                kept.extend(paths);
            }
        }
        Ok(kept)
    }
}

fn append(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(mode).open(path)
}

/// Copies the owner and permissions of the rotated file to a new file, so that the same programs
/// can read it. Failures are ignored.
fn give_same_access(file: &File, full: &fs::Metadata) {
    // A system call filter can kill the process at `fchown`, even if the call changes nothing.
    // Lossy: after an error the file keeps its owner.
    if file.metadata().is_ok_and(|new| (new.uid(), new.gid()) != (full.uid(), full.gid())) {
        let _ = fchown(file, Some(full.uid()), Some(full.gid()));
    }
    let _ = file.set_permissions(full.permissions());
}

/// Removes a file. A missing file is not an error, because the compression thread may have just
/// removed it.
fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Compresses a file with gzip, and then removes the original.
fn pack(path: &Path) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let mut file = File::open(path)?;
    // Overwrite any partial `.gz` file that an interrupted compression has left.
    let packed =
        File::options().write(true).create(true).truncate(true).mode(OWNER_ALONE).open(&name)?;
    give_same_access(&packed, &file.metadata()?);
    let mut packer = GzEncoder::new(packed, Compression::default());
    let done = io::copy(&mut file, &mut packer).and_then(|_| packer.finish());
    // After a failure, remove the partial `.gz` file instead of the original. It is useless, and
    // the disk may be full.
    fs::remove_file(if done.is_ok() { path } else { Path::new(&name) })?;
    done.map(drop)
}

/// Formats `time` for the name of a rotated file.
fn stamp_of(time: SystemTime) -> String {
    let mut stamp = String::new();
    push_timestamp(&mut stamp, time);
    stamp.truncate(STAMP.len());
    stamp.replace(':', "-")
}

/// Returns `true` if `text` matches `STAMP`. This tells rotated files from unrelated files that
/// begin with the log's name.
fn is_stamp(text: &str) -> bool {
    let fits = |(byte, form): (u8, u8)| match form {
        b'0' => byte.is_ascii_digit(),
        _ => byte == form,
    };
    text.len() == STAMP.len() && text.bytes().zip(STAMP.bytes()).all(fits)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn open(path: &Path, rules: &Rotation) -> RotatedFile {
        RotatedFile::open(path.to_str().expect("UTF-8"), rules, BY_UMASK).expect("opened")
    }

    /// Names of files that etcd has rotated. The older file is compressed.
    const OF_ETCD: [&str; 2] =
        ["x-2001-02-03T04-05-06.007.log.gz", "x-2002-02-03T04-05-06.007.log"];

    #[test]
    fn a_full_file_is_set_aside_and_the_oldest_goes() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        for name in OF_ETCD.iter().chain(&["x-notes.log"]) {
            fs::write(folder.join(name), "old").expect("an old file");
        }
        let path = folder.join("x.log");
        let rules = Rotation { maxsize: 1, maxbackups: 2, ..Rotation::default() };
        let mut file = open(&path, &rules);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("ours");
        let half = vec![b'x'; 600 << 10];
        file.write(&half).expect("written");
        file.write(&half).expect("written");
        let mut names: Vec<String> = fs::read_dir(folder)
            .expect("listed")
            .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
            .collect();
        names.sort();
        assert_eq!(names.len(), 4, "{names:?}");
        assert_eq!(names[0], OF_ETCD[1], "the oldest is gone");
        let stamp = names[1].strip_prefix("x-").and_then(|name| name.strip_suffix(".log"));
        assert!(stamp.is_some_and(is_stamp), "{names:?}");
        assert_eq!(names[2..], ["x-notes.log", "x.log"]);
        let new = fs::metadata(&path).expect("there");
        assert_eq!(new.len(), half.len() as u64);
        assert_eq!(new.permissions().mode() & 0o777, 0o640, "who could read the log still can");
    }

    #[test]
    fn a_full_file_is_packed_if_asked_for() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        let rules = Rotation { maxsize: 1, compress: true, ..Rotation::default() };
        let mut file = open(&folder.join("x.log"), &rules);
        let half = vec![b'x'; 600 << 10];
        file.write(&half).expect("written");
        file.write(&half).expect("written");
        file.packing.take().expect("a thread").join().expect("no panic");
        let kept = file.remove_old(SystemTime::now()).expect("listed");
        assert_eq!(kept.len(), 1, "{kept:?}");
        assert!(kept[0].extension().is_some_and(|it| it == "gz"), "{kept:?}");
        let mut text = Vec::new();
        let packed = File::open(&kept[0]).expect("there");
        flate2::read::GzDecoder::new(packed).read_to_end(&mut text).expect("gzip");
        assert!(text == half, "{} bytes", text.len());
    }

    #[test]
    fn of_what_cannot_be_packed_no_part_stays() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        // A directory can be opened but not read, so compression fails after creating the `.gz`
        // file.
        pack(folder).expect_err("a folder is no log");
        assert!(folder.exists() && !folder.with_extension("gz").exists());
    }

    /// A partial `.gz` file must not count against `maxbackups` in addition to its original.
    #[test]
    fn a_file_that_was_being_packed_counts_once() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        let file = open(&folder.join("x.log"), &Rotation { maxbackups: 2, ..Rotation::default() });
        let now = SystemTime::now();
        let whole = folder.join(OF_ETCD[1]);
        let half = folder.join(format!("{}.gz", OF_ETCD[1]));
        let newer = file.aside(now);
        for path in [&whole, &half, &newer] {
            fs::write(path, "old").expect("an old file");
        }
        let mut kept = file.remove_old(now).expect("listed");
        kept.sort();
        assert_eq!(kept, [whole, half, newer]);
    }

    #[test]
    fn a_file_that_has_gone_by_itself_is_no_trouble() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        remove(&folder.join(OF_ETCD[1])).expect("nothing to do");
        remove(folder).expect_err("a folder is no file");
    }

    #[test]
    fn files_that_are_too_old_go() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        let path = folder.join("x.log");
        let file = open(&path, &Rotation { maxage: 2, ..Rotation::default() });
        let now = SystemTime::now();
        let [young, old] = [1, 3].map(|days| file.aside(now - Duration::from_secs(days * 86_400)));
        let kept = [young];
        let gone = [old, folder.join(OF_ETCD[0])];
        for path in kept.iter().chain(&gone) {
            fs::write(path, "old").expect("an old file");
        }
        file.remove_old(now).expect("removed");
        assert!(kept.iter().all(|path| path.exists()), "{kept:?}");
        assert!(!gone.iter().any(|path| path.exists()), "{gone:?}");
    }

    #[test]
    fn trouble_with_old_files_loses_no_line() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        // A directory with the name of a rotated file makes the deletion of old files fail.
        fs::create_dir_all(folder.join(OF_ETCD[1])).expect("a folder");
        let path = folder.join("x.log");
        let rules = Rotation { maxsize: 1, maxbackups: 1, ..Rotation::default() };
        let mut file = open(&path, &rules);
        let half = vec![b'x'; 600 << 10];
        file.write(&half).expect("written");
        assert!(file.trouble().is_ok());
        file.write(&half).expect("written");
        assert_eq!(fs::metadata(&path).expect("there").len(), half.len() as u64);
        assert!(file.trouble().is_err());
        assert!(file.trouble().is_ok(), "it is told once");
    }

    #[test]
    fn a_file_that_was_renamed_is_let_go() {
        let temp = tempfile::tempdir().expect("a directory");
        let folder = temp.path();
        let path = folder.join("x.log");
        let aside = folder.join("x.log.1");
        let mut file = open(&path, &Rotation::default());
        let read = |path| fs::read_to_string(path).expect("a file");
        for (line, moved) in [("1", false), ("2", true), ("3", false)] {
            if moved {
                fs::rename(&path, &aside).expect("renamed");
            }
            file.follow_name().expect("opened");
            file.write(line.as_bytes()).expect("written");
        }
        assert_eq!((read(&aside), read(&path)), ("1".to_owned(), "23".to_owned()));
    }
}
