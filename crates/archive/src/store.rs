//! The operations that the archive needs of an object store. Not here: implementations (`file_store`, `etch_archive_store`).

use std::io::{self, Read};

use bytes::Bytes;

/// Objects by name. Names have `/` between their parts. A call that fails may have taken effect.
pub trait Store {
    /// Writes a small object as a whole, unless the name exists. Returns whether it was written.
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool>;

    /// Reads small objects, in the order of their names; `None` for one that does not exist.
    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>>;

    /// The first `limit` names below `dir`, at any depth, that sort after `after`. They are whole names, in order.
    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<String>>;

    /// The names of the directories at the root, in order. One may be empty.
    fn directories(&self) -> io::Result<Vec<String>>;

    /// Deletes objects. One that does not exist is no error.
    fn delete(&self, names: &[String]) -> io::Result<()>;

    /// Writes a large object under a new name. After a failure a part of it may be there.
    fn upload(&self, name: &str, content: &mut dyn Read, size: u64) -> io::Result<()>;

    /// Opens a large object; `None` if it does not exist.
    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>>;
}
