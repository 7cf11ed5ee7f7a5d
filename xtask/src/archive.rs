//! Builds the reproducible tar, ar and gzip files that packages and images consist of.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use std::ops::Range;

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest as _, Sha256};
use tar::{EntryType, Header};

/// A file of at least this size is compressed once, however many archives have it.
const LARGE: usize = 1 << 20;

/// A tar archive that is being written. All entries have the same owner and modification time, so
/// the output is reproducible.
pub struct Tar {
    builder: tar::Builder<Vec<u8>>,
    /// The byte ranges of the files of at least [`LARGE`] bytes.
    large: Vec<Range<usize>>,
    time: u64,
    /// The directories that already have an entry.
    dirs: HashSet<String>,
}

impl Tar {
    /// Creates an empty archive whose entries get the modification time `time`, in seconds since
    /// 1970.
    pub fn new(time: u64) -> Self {
        let builder = tar::Builder::new(Vec::new());
        Self { builder, large: Vec::new(), time, dirs: HashSet::new() }
    }

    /// Adds a directory and any missing parent directories. `path` must end with a slash.
    pub fn dir(&mut self, path: &str, mode: u32) -> io::Result<()> {
        let header = self.begin_entry(path, mode, EntryType::Directory)?;
        self.dirs.insert(path.to_owned());
        self.append(header, &[])
    }

    /// Adds a file and any missing parent directories.
    pub fn file(&mut self, path: &str, mode: u32, content: &[u8]) -> io::Result<()> {
        let header = self.begin_entry(path, mode, EntryType::Regular)?;
        if content.len() >= LARGE {
            let start = self.builder.get_ref().len() + header.as_bytes().len();
            self.large.push(start..start + content.len());
        }
        self.append(header, content)
    }

    /// Adds a hard link to `file`, which must already be in the archive with the same `mode`.
    pub fn hard_link(&mut self, path: &str, mode: u32, file: &str) -> io::Result<()> {
        let mut header = self.begin_entry(path, mode, EntryType::Link)?;
        header.set_link_name_literal(file)?;
        self.append(header, &[])
    }

    /// Adds a symbolic link.
    pub fn symlink(&mut self, path: &str, target: &str) -> io::Result<()> {
        let mut header = self.begin_entry(path, 0o777, EntryType::Symlink)?;
        header.set_link_name_literal(target)?;
        self.append(header, &[])
    }

    /// Writes the end-of-archive marker and returns the archive.
    pub fn finish(self) -> io::Result<Archive> {
        Ok(Archive { bytes: self.builder.into_inner()?, large: self.large })
    }

    /// Adds the parent directories of `path` if they are missing, and returns the header for `path`.
    fn begin_entry(&mut self, path: &str, mode: u32, kind: EntryType) -> io::Result<Header> {
        let parent = path.trim_end_matches('/').rfind('/').map(|slash| &path[..=slash]);
        if let Some(parent) = parent.filter(|parent| !self.dirs.contains(*parent)) {
            self.dir(parent, 0o755)?;
        }
        let mut header = Header::new_ustar();
        // `Header::set_path` would remove the leading `./` that paths have in a Debian package.
        let Some(name) = header.as_old_mut().name.get_mut(..path.len()) else {
            let why = format!("{path}: too long for a tar archive");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        };
        name.copy_from_slice(path.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_mtime(self.time);
        header.set_uid(0);
        header.set_gid(0);
        header.set_username("root")?;
        header.set_groupname("root")?;
        Ok(header)
    }

    fn append(&mut self, mut header: Header, content: &[u8]) -> io::Result<()> {
        header.set_size(content.len() as u64);
        header.set_cksum();
        self.builder.append(&header, content)
    }
}

/// A finished, uncompressed tar archive.
pub struct Archive {
    pub bytes: Vec<u8>,
    large: Vec<Range<usize>>,
}

/// Compresses archives with gzip, reproducibly.
#[derive(Default)]
pub struct Packer {
    /// A cache of compressed large files, keyed by the SHA-256 of their contents.
    known: HashMap<[u8; 32], Vec<u8>>,
}

impl Packer {
    /// Compresses an archive as concatenated gzip streams. Each large file gets a separate stream,
    /// which can be cached.
    pub fn pack(&mut self, archive: &Archive) -> io::Result<Vec<u8>> {
        let mut packed = Vec::new();
        let mut at = 0;
        for large in &archive.large {
            packed.extend(gzip(&archive.bytes[at..large.start])?);
            let content = &archive.bytes[large.clone()];
            packed.extend_from_slice(match self.known.entry(Sha256::digest(content).into()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(gzip(content)?),
            });
            at = large.end;
        }
        packed.extend(gzip(&archive.bytes[at..])?);
        Ok(packed)
    }
}

/// Compresses `bytes` with gzip.
pub fn gzip(bytes: &[u8]) -> io::Result<Vec<u8>> {
    // Debian policy requires the highest compression level for documents. For the binary, that level
    // would take much longer and gain little.
    let level = if bytes.len() < 1 << 20 { Compression::best() } else { Compression::default() };
    let mut out = GzEncoder::new(Vec::new(), level);
    out.write_all(bytes)?;
    out.finish()
}

/// Builds an ar archive from pairs of file name and content. All files belong to root and have the
/// modification time `time`.
pub fn ar(files: &[(&str, &[u8])], time: u64) -> io::Result<Vec<u8>> {
    let mut builder = ar::Builder::new(Vec::new());
    for (name, content) in files {
        let mut header = ar::Header::new(name.as_bytes().to_vec(), content.len() as u64);
        header.set_mtime(time);
        header.set_mode(0o100_644);
        builder.append(&header, *content)?;
    }
    builder.into_inner()
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn tar_reads_what_was_written() {
        let mut tar = Tar::new(1_000_000_000);
        tar.file("a/b/c.txt", 0o644, &[b'x'; 700]).expect("room");
        tar.file("a/d", 0o755, &[b'y'; LARGE]).expect("room");
        tar.symlink("a/l", "d").expect("room");
        tar.dir("./tmp/", 0o1777).expect("room");
        tar.hard_link("a/n", 0o755, "a/d").expect("room");
        assert!(tar.file(&"x".repeat(101), 0o644, b"").is_err());
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let path = dir.join("t.tar.gz");
        std::fs::write(
            &path,
            Packer::default().pack(&tar.finish().expect("finished")).expect("packed"),
        )
        .expect("written");
        let out = Command::new("tar").args(["--utc", "-tvzf"]).arg(&path).output().expect("tar");
        let listing = String::from_utf8(out.stdout).expect("text");
        assert!(out.status.success(), "{listing}");
        let lines: Vec<Vec<&str>> =
            listing.lines().map(|line| line.split_whitespace().collect()).collect();
        let names: Vec<String> = lines.iter().map(|words| words[5..].join(" ")).collect();
        assert_eq!(
            names,
            ["a/", "a/b/", "a/b/c.txt", "a/d", "a/l -> d", "./", "./tmp/", "a/n link to a/d"]
        );
        assert_eq!(lines[2][..4], ["-rw-r--r--", "root/root", "700", "2001-09-09"]);
        assert_eq!(lines[6][0], "drwxrwxrwt");
    }

    #[test]
    fn ar_has_files_at_even_places() {
        let bytes = ar(&[("odd", b"xyz"), ("even", b"12")], 7).expect("written");
        let text = String::from_utf8(bytes).expect("text");
        let head = |name: &str, size: u32| {
            format!("{name:<16}7           0     0     100644  {size:<10}`\n")
        };
        assert_eq!(text, format!("!<arch>\n{}xyz\n{}12", head("odd", 3), head("even", 2)));
    }
}
