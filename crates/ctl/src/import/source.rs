//! The source of an import: an export file, or a directory whose files are the keys.

use std::collections::BTreeSet;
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
    /// A directory, and the relative paths of its files.
    Directory(PathBuf, Vec<PathBuf>),
}

/// What a valid source contains.
pub struct Summary {
    /// The hashes of the keys, so that memory use does not depend on the key length.
    pub keys: BTreeSet<[u8; 16]>,
    /// The number of keys that had a lease.
    pub leased: u64,
    pub header: Header,
}

/// Returns the form in which [`Summary`] stores a key.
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
        let mut files = Vec::new();
        list(&mut vec![root.clone()], Path::new(""), &mut files)?;
        files.sort();
        Ok(Self::Directory(root, files))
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
            Self::Directory(root, files) => {
                for path in files {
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
        let mut keys = BTreeSet::new();
        let mut leased = 0;
        let header = self.read(prefix, |record| {
            progress.add(1);
            leased += u64::from(record.has_lease);
            ensure!(keys.insert(hash(&record.key)), "the key {} is repeated", visible(&record.key));
            Ok(())
        })?;
        Ok(Summary { keys, leased, header })
    }
}

fn at(path: &Path, why: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("{}: {why}", visible(path.as_os_str().as_bytes()))
}

/// Adds the files below the directory `relative` that are not hidden. `parents` has the real paths
/// from the imported directory down to that directory.
fn list(
    parents: &mut Vec<PathBuf>,
    relative: &Path,
    files: &mut Vec<PathBuf>,
) -> anyhow::Result<()> {
    for entry in fs::read_dir(parents[0].join(relative)).map_err(|why| at(relative, why))? {
        let name = entry.map_err(|why| at(relative, why))?.file_name();
        if name.as_bytes().starts_with(b".") {
            continue;
        }
        let path = relative.join(name);
        match resolve(parents, &path).map_err(|why| at(&path, why))? {
            None => files.push(path),
            Some(directory) => {
                parents.push(directory);
                list(parents, &path, files)?;
                parents.pop();
            }
        }
    }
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
