//! Writers for the tar and ar archives that packages and images are made of.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, Write};
use std::ops::Range;

use flate2::Compression;
use flate2::write::GzEncoder;
use sha2::{Digest as _, Sha256};

/// Bytes of a tar archive's block.
const BLOCK: usize = 512;

/// A file of at least this size is compressed once, however many archives have it.
const LARGE: usize = 1 << 20;

/// A tar archive that is being written. All entries have the same owner and modification time, so
/// the output is reproducible.
pub struct Tar {
    bytes: Vec<u8>,
    /// The byte ranges of the files of at least [`LARGE`] bytes.
    large: Vec<Range<usize>>,
    time: u64,
    dirs: Vec<String>,
}

impl Tar {
    /// Creates an empty archive whose entries get the modification time `time`, in seconds since
    /// 1970.
    pub fn new(time: u64) -> Self {
        Self { bytes: Vec::new(), large: Vec::new(), time, dirs: Vec::new() }
    }

    /// Adds a directory with a mode of its own; `path` ends with a slash.
    pub fn dir(&mut self, path: &str, mode: u32) -> io::Result<()> {
        self.parents(path.trim_end_matches('/'))?;
        self.header(path, mode, b'5', 0, "")?;
        self.dirs.push(path.to_owned());
        Ok(())
    }

    /// Adds a file and any missing parent directories.
    pub fn file(&mut self, path: &str, mode: u32, content: &[u8]) -> io::Result<()> {
        self.parents(path)?;
        self.header(path, mode, b'0', content.len(), "")?;
        let begins = self.bytes.len();
        self.bytes.extend_from_slice(content);
        if content.len() >= LARGE {
            self.large.push(begins..self.bytes.len());
        }
        self.bytes.resize(self.bytes.len().next_multiple_of(BLOCK), 0);
        Ok(())
    }

    /// Adds a hard link to `file`, which must already be in the archive with the same `mode`.
    pub fn name(&mut self, path: &str, mode: u32, file: &str) -> io::Result<()> {
        self.parents(path)?;
        self.header(path, mode, b'1', 0, file)
    }

    /// Adds a symbolic link.
    pub fn link(&mut self, path: &str, target: &str) -> io::Result<()> {
        self.parents(path)?;
        self.header(path, 0o777, b'2', 0, target)
    }

    /// Ends the archive.
    pub fn finish(mut self) -> Archive {
        self.bytes.resize(self.bytes.len() + 2 * BLOCK, 0);
        Archive { bytes: self.bytes, large: self.large }
    }

    fn parents(&mut self, path: &str) -> io::Result<()> {
        let ends: Vec<usize> = path.match_indices('/').map(|(at, _)| at + 1).collect();
        for end in ends {
            let dir = &path[..end];
            if !self.dirs.iter().any(|known| known == dir) {
                self.header(dir, 0o755, b'5', 0, "")?;
                self.dirs.push(dir.to_owned());
            }
        }
        Ok(())
    }

    fn header(
        &mut self,
        path: &str,
        mode: u32,
        kind: u8,
        size: usize,
        target: &str,
    ) -> io::Result<()> {
        let mut block = [0; BLOCK];
        let mut put = |at: usize, room: usize, bytes: &[u8]| {
            if bytes.len() > room {
                let why = format!("{path}: too long for a tar archive");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            block[at..at + bytes.len()].copy_from_slice(bytes);
            Ok(())
        };
        put(0, 100, path.as_bytes())?;
        put(100, 8, format!("{mode:07o}").as_bytes())?;
        put(108, 8, b"0000000")?;
        put(116, 8, b"0000000")?;
        put(124, 12, format!("{size:011o}").as_bytes())?;
        put(136, 12, format!("{:011o}", self.time).as_bytes())?;
        // The checksum is computed with its own field filled with spaces.
        put(148, 8, b"        ")?;
        put(156, 1, &[kind])?;
        put(157, 100, target.as_bytes())?;
        put(257, 8, b"ustar\x0000")?;
        put(265, 32, b"root")?;
        put(297, 32, b"root")?;
        let sum: u32 = block.iter().map(|b| u32::from(*b)).sum();
        block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        self.bytes.extend_from_slice(&block);
        Ok(())
    }
}

/// A whole tar archive.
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
    // Debian wants the highest level for documents. For the program it would take much longer, and gain little.
    let level = if bytes.len() < 1 << 20 { Compression::best() } else { Compression::default() };
    let mut out = GzEncoder::new(Vec::new(), level);
    out.write_all(bytes)?;
    out.finish()
}

/// An ar archive of these files.
pub fn ar(files: &[(&str, &[u8])], time: u64) -> Vec<u8> {
    let mut out = b"!<arch>\n".to_vec();
    for (name, content) in files {
        let size = content.len();
        out.extend_from_slice(
            format!("{name:<16}{time:<12}{:<6}{:<6}{:<8}{size:<10}`\n", 0, 0, "100644").as_bytes(),
        );
        out.extend_from_slice(content);
        if size % 2 == 1 {
            out.push(b'\n');
        }
    }
    out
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
        tar.link("a/l", "d").expect("room");
        tar.dir("tmp/", 0o1777).expect("room");
        tar.name("a/n", 0o755, "a/d").expect("room");
        assert!(tar.file(&"x".repeat(101), 0o644, b"").is_err());
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path();
        let path = dir.join("t.tar.gz");
        std::fs::write(&path, Packer::default().pack(&tar.finish()).expect("packed"))
            .expect("written");
        let out = Command::new("tar").args(["--utc", "-tvzf"]).arg(&path).output().expect("tar");
        let listing = String::from_utf8(out.stdout).expect("text");
        assert!(out.status.success(), "{listing}");
        let lines: Vec<Vec<&str>> =
            listing.lines().map(|line| line.split_whitespace().collect()).collect();
        let names: Vec<String> = lines.iter().map(|words| words[5..].join(" ")).collect();
        assert_eq!(
            names,
            ["a/", "a/b/", "a/b/c.txt", "a/d", "a/l -> d", "tmp/", "a/n link to a/d"]
        );
        assert_eq!(lines[2][..4], ["-rw-r--r--", "root/root", "700", "2001-09-09"]);
        assert_eq!(lines[5][0], "drwxrwxrwt");
    }

    #[test]
    fn ar_has_files_at_even_places() {
        let bytes = ar(&[("odd", b"xyz"), ("even", b"12")], 7);
        let text = String::from_utf8(bytes).expect("text");
        let head = |name: &str, size: u32| {
            format!("{name:<16}7           0     0     100644  {size:<10}`\n")
        };
        assert_eq!(text, format!("!<arch>\n{}xyz\n{}12", head("odd", 3), head("even", 2)));
    }
}
