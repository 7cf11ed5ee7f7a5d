//! A [`Store`] backed by a directory, for `file://` URLs.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etch_disk::fs::{Disk, File, Open, absent_as_none, read_all, sync_dir_above};

use crate::{Listed, Store};

/// Stores each object as a file. Several processes may share the directory, including over NFS.
pub struct FileStore {
    disk: Arc<dyn Disk>,
    root: PathBuf,
    /// The temporary file to which an object is written before it is renamed into place.
    temporary: PathBuf,
}

impl FileStore {
    /// Creates a store in `root`. `writer` is a random number that makes the name of the temporary
    /// file unique among the users of the directory.
    pub fn new(disk: Arc<dyn Disk>, root: &Path, writer: u64) -> Self {
        Self { disk, root: root.into(), temporary: root.join(format!("tmp-{writer:x}")) }
    }

    fn write(&self, path: &Path, content: &mut dyn Read) -> io::Result<()> {
        let file = self.disk.open(path, Open::Create)?;
        let mut buffered =
            io::BufWriter::with_capacity(1 << 20, FileCursor::new(Arc::clone(&file)));
        io::copy(content, &mut buffered)?;
        buffered.flush()?;
        file.sync()
    }

    /// Creates and returns the parent directory of `path`. Syncs the directories above it, up to
    /// the root, so that it survives a crash.
    fn prepare(&self, path: &Path) -> io::Result<PathBuf> {
        let dir = path.parent().unwrap_or(&self.root);
        if !self.disk.exists(dir)? {
            // Fail if the root is missing. Creating it would send the backup to the wrong place if
            // the path is mistyped or the volume is not mounted.
            self.disk.list(&self.root)?;
            self.disk.create_dir_all(dir)?;
        }
        for above in dir.ancestors().skip(1).take_while(|above| above.starts_with(&self.root)) {
            sync_dir_above(&*self.disk, above)?;
        }
        Ok(dir.into())
    }

    fn open(&self, name: &str) -> io::Result<Option<Arc<dyn File>>> {
        let path = self.root.join(name);
        absent_as_none(self.disk.open(&path, Open::Read)).map_err(at(&path))
    }

    /// Lists `dir`. Returns `None` if `dir` is missing or is not a directory, such as a file that
    /// the operator has added.
    fn entries(&self, dir: &str) -> io::Result<Option<Vec<String>>> {
        match self.disk.list(&self.root.join(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => Ok(None),
            listed => absent_as_none(listed),
        }
    }

    fn walk(
        &self,
        dir: &str,
        after: &str,
        limit: usize,
        found: &mut Vec<String>,
    ) -> io::Result<()> {
        for entry in self.entries(dir)?.into_iter().flatten() {
            let name = format!("{dir}/{entry}");
            if found.len() >= limit {
                break;
            }
            // `timelines` contains only files. Elsewhere, a dot in the name tells a file from a
            // directory.
            if entry.contains('.') || dir == "timelines" {
                found.extend((name.as_str() > after && !entry.starts_with('.')).then_some(name));
            } else if name.as_str() > after || after.starts_with(&name) {
                self.walk(&name, after, limit, found)?;
            }
        }
        Ok(())
    }
}

impl Store for FileStore {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        let path = self.root.join(name);
        let create = || {
            let dir = self.prepare(&path)?;
            absent_as_none(self.disk.remove(&self.temporary))?;
            let file = self.disk.open(&self.temporary, Open::Create)?;
            FileCursor::new(Arc::clone(&file)).write_all(&content)?;
            file.sync()?;
            drop(file);
            self.disk.rename_new(&self.temporary, &path)?;
            self.disk.sync_dir(&dir)?;
            self.disk.sync_dir(&self.root)
        };
        match create().inspect_err(|_| drop(self.disk.remove(&self.temporary))) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            created => created.map(|()| true).map_err(at(&path)),
        }
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        let get =
            |name: &String| self.open(name)?.map(|file| Ok(read_all(&*file)?.into())).transpose();
        names.iter().map(get).collect()
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>> {
        let mut found = Vec::new();
        self.walk(dir, after, limit, &mut found).map_err(at(&self.root.join(dir)))?;
        if found.is_empty() {
            self.disk.list(&self.root).map_err(at(&self.root))?;
        }
        Ok(found.into_iter().map(|name| Listed { name, size: None }).collect())
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        let mut names = self.disk.list(&self.root).map_err(at(&self.root))?;
        names.retain(|name| !matches!(self.entries(name), Ok(None)));
        Ok(names)
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        let paths: Vec<PathBuf> = names.iter().map(|name| self.root.join(name)).collect();
        for paths in paths.chunk_by(|a, b| a.parent() == b.parent()) {
            let dir = paths[0].parent().unwrap_or(&self.root);
            let delete = || {
                paths
                    .iter()
                    .try_for_each(|path| absent_as_none(self.disk.remove(path)).map(drop))?;
                self.disk.sync_dir(dir)?;
                // An emptied directory can be removed, because no object is added to it later.
                if self.disk.list(dir)?.is_empty() { self.disk.remove_dir_all(dir) } else { Ok(()) }
            };
            absent_as_none(delete()).map_err(at(dir))?;
        }
        Ok(())
    }

    fn upload(&self, name: &str, content: &mut dyn Read, _: u64) -> io::Result<()> {
        let path = self.root.join(name);
        let mut upload = || {
            let dir = self.prepare(&path)?;
            self.write(&path, content).inspect_err(|_| drop(self.disk.remove(&path)))?;
            self.disk.sync_dir(&dir)
        };
        upload().map_err(at(&path))
    }

    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        Ok(self.open(name)?.map(|file| Box::new(FileCursor::new(file)) as _))
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Implements `Read` and `Write` for a [`File`], starting at offset 0.
pub(crate) struct FileCursor {
    file: Arc<dyn File>,
    offset: u64,
}

impl FileCursor {
    pub fn new(file: Arc<dyn File>) -> Self {
        Self { file, offset: 0 }
    }
}

impl Read for FileCursor {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read_at(buffer, self.offset).inspect(|read| self.offset += *read as u64)
    }
}

impl Write for FileCursor {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
