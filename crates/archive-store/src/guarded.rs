//! A [`Store`] wrapper that refuses writes with `--archive-read-only`, and refuses all calls while
//! the volume of a `file://` archive is not mounted.

use std::io::{self, Read};

use bytes::Bytes;
use etch_archive::{Listed, Store};

use crate::directory::Directory;

pub(crate) struct Guarded {
    pub store: Box<dyn Store>,
    pub is_read_only: bool,
    pub directory: Option<Directory>,
}

impl Guarded {
    fn call<T>(&self, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let check = || self.directory.as_ref().map_or(Ok(()), Directory::check_mounted);
        check()?;
        let result = call()?;
        check().map(|()| result)
    }

    fn write<T>(&self, write: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        match self.is_read_only {
            true => Err(io::Error::other("--archive-read-only allows no change")),
            false => self.call(write),
        }
    }
}

impl Store for Guarded {
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool> {
        self.write(|| self.store.create(name, content))
    }

    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>> {
        self.call(|| self.store.get(names))
    }

    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>> {
        self.call(|| self.store.list(dir, after, limit))
    }

    fn directories(&self) -> io::Result<Vec<String>> {
        self.call(|| self.store.directories())
    }

    fn delete(&self, names: &[String]) -> io::Result<()> {
        self.write(|| self.store.delete(names))
    }

    fn upload(&self, name: &str, content: &mut dyn Read, size: u64) -> io::Result<()> {
        self.write(|| self.store.upload(name, content, size))
    }

    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>> {
        self.call(|| self.store.download(name))
    }
}
