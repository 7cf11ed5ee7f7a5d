//! The source of an import: an export file, or a directory whose files are the keys.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use etch_cli::columns::visible;
use etch_cli::progress::Progress;
use etch_piecewise::Piecewise;
use etch_values::export::{self, Header, Record};

/// Keys and values that can be read more than once.
pub enum Source {
    Export(File),
    Directory(PathBuf, Listing),
}

/// The relative paths of what a directory contains.
#[derive(Default)]
pub struct Listing {
    files: Vec<PathBuf>,
    /// The hidden files and directories, which are not imported.
    hidden: Vec<PathBuf>,
    /// The directories without any entry.
    empty: Vec<PathBuf>,
}

/// What a valid source contains.
pub struct Summary {
    /// The hash of each key, with the hash of its value and whether it had a lease. With hashes,
    /// memory use does not depend on the lengths.
    pub keys: BTreeMap<[u8; 16], ([u8; 16], bool)>,
    /// The number of keys that had a lease.
    pub leased: u64,
    pub header: Header,
}

/// Returns the form in which [`Summary`] stores a key or a value.
pub fn hash(key: &[u8]) -> [u8; 16] {
    *digest(&SHA256, key).as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

impl Source {
    /// Opens a file or standard input, or lists a directory.
    pub fn open(path: &str) -> anyhow::Result<Self> {
        let file = open(path)?;
        if !file.metadata()?.is_dir() {
            return Ok(Self::Export(file));
        }
        let root = fs::canonicalize(path)?;
        let mut listing = Listing::default();
        list(&mut vec![root.clone()], Path::new(""), &mut listing)?;
        listing.files.sort();
        Ok(Self::Directory(root, listing))
    }

    /// Returns `true` if `path`, which is a key without the prefix, belongs to a hidden file or
    /// directory that exists.
    pub fn hides(&self, path: &[u8]) -> bool {
        matches!(self, Self::Directory(_, listing) if containing(&listing.hidden, path).is_some())
    }

    /// Returns the empty directory to which `path` belongs.
    pub fn empty_directory_of(&self, path: &[u8]) -> Option<&[u8]> {
        let Self::Directory(_, listing) = self else { return None };
        containing(&listing.empty, path)
    }

    /// Calls `each` for every key. `prefix` replaces the prefix of an export, and precedes the path
    /// of a file.
    pub fn read(
        &self,
        prefix: Option<&[u8]>,
        mut each: impl FnMut(Record) -> anyhow::Result<()>,
    ) -> anyhow::Result<Header> {
        match self {
            Self::Export(file) => {
                let mut file = file;
                file.rewind()?;
                export::read_with_prefix(file, prefix, &mut each)
            }
            Self::Directory(root, listing) => {
                for path in &listing.files {
                    let key = [prefix.unwrap_or_default(), path.as_os_str().as_bytes()].concat();
                    let value = fs::read(root.join(path)).map_err(|why| at(path, why))?;
                    each(Record { key, value, has_lease: false })?;
                }
                Ok(Header::default())
            }
        }
    }

    /// Validates the whole source.
    pub fn check(&self, prefix: Option<&[u8]>) -> anyhow::Result<Summary> {
        let mut progress = Progress::counting("checking", "keys", None).or_lines();
        let mut keys = BTreeMap::new();
        let mut leased = 0;
        let header = self.read(prefix, |record| {
            progress.add(1);
            leased += u64::from(record.has_lease);
            let earlier = keys.insert(hash(&record.key), (hash(&record.value), record.has_lease));
            ensure!(earlier.is_none(), "the key {} is repeated", visible(&record.key));
            Ok(())
        })?;
        Ok(Summary { keys, leased, header })
    }
}

/// Returns the first of `parents` that is `path` or contains it.
fn containing<'p>(parents: &'p [PathBuf], path: &[u8]) -> Option<&'p [u8]> {
    let path = Path::new(OsStr::from_bytes(path));
    let parent = parents.iter().find(|parent| path.starts_with(parent))?;
    Some(parent.as_os_str().as_bytes())
}

fn at(path: &Path, why: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("{}: {why}", visible(path.as_os_str().as_bytes()))
}

/// Adds what is below the directory `relative` to `listing`. `parents` has the real paths
/// from the imported directory down to that directory.
fn list(parents: &mut Vec<PathBuf>, relative: &Path, listing: &mut Listing) -> anyhow::Result<()> {
    let mut is_empty = true;
    for entry in fs::read_dir(parents[0].join(relative)).map_err(|why| at(relative, why))? {
        let name = entry.map_err(|why| at(relative, why))?.file_name();
        let path = relative.join(&name);
        is_empty = false;
        if name.as_bytes().starts_with(b".") {
            listing.hidden.push(path);
            continue;
        }
        match resolve(parents, &path).map_err(|why| at(&path, why))? {
            None => listing.files.push(path),
            Some(directory) => {
                parents.push(directory);
                list(parents, &path, listing)?;
                parents.pop();
            }
        }
    }
    listing.empty.extend(is_empty.then(|| relative.to_owned()));
    Ok(())
}

/// Returns the real path if `path` leads to a directory, and `None` if it leads to a file. A link
/// must stay in the imported directory, because a commit could otherwise publish any local file.
fn resolve(parents: &[PathBuf], path: &Path) -> anyhow::Result<Option<PathBuf>> {
    let real = fs::canonicalize(parents[0].join(path))?;
    // The files of a mounted ConfigMap are links into a directory whose name begins with two dots.
    let is_hidden = |name: &[u8]| name.starts_with(b".") && !name.starts_with(b"..");
    let inner = real.strip_prefix(&parents[0]);
    let is_inside = inner.is_ok_and(|inner| !inner.iter().any(|name| is_hidden(name.as_bytes())));
    ensure!(is_inside, "the link leads out of the directory, or to a hidden file");
    ensure!(!parents.contains(&real), "the link leads to a directory that contains the link");
    let metadata = fs::metadata(&real)?;
    if !metadata.is_dir() && !metadata.is_file() {
        bail!("it is not a regular file");
    }
    Ok(metadata.is_dir().then_some(real))
}

/// Opens the input so that it can be read twice. A pipe or standard input is first copied to an
/// unnamed temporary file.
fn open(path: &str) -> io::Result<File> {
    let pipe: Box<dyn io::Read> = match (path != "-").then(|| File::open(path)).transpose()? {
        Some(file)
            if file.metadata().map(|metadata| metadata.is_file() || metadata.is_dir())? =>
        {
            return Ok(file);
        }
        Some(pipe) => Box::new(pipe),
        None => Box::new(etch_cli::stdio::stdin()),
    };
    copy_to_temporary_file(pipe).map_err(|why| {
        io::Error::other(format!("cannot copy it to a temporary file in $TMPDIR or /tmp: {why}"))
    })
}

fn copy_to_temporary_file(mut pipe: impl io::Read) -> io::Result<File> {
    let copy = tempfile::tempfile()?;
    let writer = Piecewise::default();
    let mut buf = vec![0; 64 << 10];
    loop {
        match pipe.read(&mut buf) {
            Ok(0) => return Ok(copy),
            Ok(len) => writer.write_all(&copy, &buf[..len])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
