//! The object store interface that the archive uses. It is implemented in `file_store` and in
//! `etch_archive_store`.

use std::io::{self, Read};

use bytes::Bytes;

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Listed {
    /// The object's full name.
    pub name: String,
    /// The object's size in bytes, if the listing has it. A directory would need a call for each file.
    pub size: Option<u64>,
}

/// A store of named objects. Names are paths separated by `/`. A failed call may still have taken
/// effect. A call that the store denies fails with [`io::ErrorKind::PermissionDenied`].
pub trait Store {
    /// Atomically writes a small object, unless the name exists. Returns whether the object was
    /// written.
    fn create(&self, name: &str, content: Bytes) -> io::Result<bool>;

    /// Reads small objects, and returns them in the order of `names`. A missing object is `None`.
    fn get(&self, names: &[String]) -> io::Result<Vec<Option<Bytes>>>;

    /// Lists up to `limit` objects below `dir`, at any depth, whose names sort after `after`.
    /// The result is sorted by name.
    fn list(&self, dir: &str, after: &str, limit: usize) -> io::Result<Vec<Listed>>;

    /// Returns the sorted names of the top-level directories, which may include empty directories.
    /// Names that do not begin with `0` may be left out, because no timeline has such a name.
    fn directories(&self) -> io::Result<Vec<String>>;

    /// Deletes objects. A missing object is not an error.
    fn delete(&self, names: &[String]) -> io::Result<()>;

    /// Writes a large object under a new name. A failure may leave a partial object.
    fn upload(&self, name: &str, content: &mut dyn Read, size: u64) -> io::Result<()>;

    /// Opens a large object; `None` if it does not exist.
    fn download(&self, name: &str) -> io::Result<Option<Box<dyn Read + '_>>>;
}
