//! Removes deleted rows from the file, by overwriting its unused pages with zeros.
//!
//! A commit writes each node whole, so a deleted row remains only in the pages that a commit has
//! freed. An [`Erasure`] covers the pages that were freed up to one transaction. It waits until no
//! snapshot reads them, and then passes over the file once, in steps. Each of those pages is then
//! still unused and gets zeros, or a later commit has overwritten it.
//!
//! A step holds the writer's lock, so no commit takes a page while the step writes to it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::Batch;
use super::bolt::{Bolt, Writer};
use super::commit::Moves;
use super::snapshot::SharedFile;

/// The size of one write. A larger write would make the kernel cache the file in larger folios, and
/// a later write of one page marks its whole folio as dirty.
const WRITE_BYTES: usize = 128 << 10;

/// The progress of an erasure. It pins no snapshot.
pub struct Erasure {
    /// Identifies the file, which a received database may replace between two steps.
    file: Arc<SharedFile>,
    /// The last transaction whose deleted rows are erased.
    txid: u64,
    /// The pages that are left to visit. `None` before the first step.
    rest: Option<Range<u64>>,
}

/// The result of one [`Bolt::erase`] step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Erased {
    /// Nothing was written, because a snapshot can still read the deleted rows.
    Held,
    /// This many bytes were overwritten, and another step is needed.
    Part(u64),
    /// The file has none of the deleted rows, also after a crash.
    All,
}

impl Bolt {
    /// Begins an erasure of the rows that have been deleted or replaced up to the latest commit.
    pub fn begin_erasure(&self) -> Erasure {
        let root = self.root();
        Erasure { file: Arc::clone(&root.shared), txid: root.meta.txid, rest: None }
    }

    /// Returns whether a snapshot can still read the rows that `erasure` removes.
    pub fn is_held(&self, erasure: &mut Erasure) -> io::Result<bool> {
        Ok(self.has_older_reader(&mut *self.lock()?, erasure))
    }

    /// Overwrites up to `pages` unused pages with zeros, and syncs the file. Repeat the call until it
    /// returns [`Erased::All`]. Shrink the file first, so that few unused pages are left.
    ///
    /// After an error, the step can be repeated.
    pub fn erase(&self, erasure: &mut Erasure, pages: usize) -> io::Result<Erased> {
        let mut writer = self.lock()?;
        writer.check_intact()?;
        if self.has_older_reader(&mut writer, erasure) {
            return Ok(Erased::Held);
        }
        if !writer.space.has_released(erasure.txid) {
            // An empty commit releases the pages, and replaces the meta page that leads to them.
            self.write(&mut writer, &mut Batch::new(), Moves::Shrink(0))?;
        }
        assert!(writer.space.has_released(erasure.txid), "invariant I20: a free page is in reach");
        let mut rest = match erasure.rest.clone() {
            Some(rest) => rest,
            None => {
                // A failed commit may have written past the length that the writer knows.
                writer.file_len = writer.file.len()?;
                writer.cut(1)?;
                0..u64::MAX
            }
        };
        rest.end = rest.end.min(writer.file_len.div_ceil(writer.page_size as u64));
        let written = writer.zero_unused(&mut rest, pages as u64)?;
        // Unlike in a commit, a failure does not break the writer: no tree depends on these writes.
        writer.file.sync()?;
        let erased = if rest.is_empty() { Erased::All } else { Erased::Part(written) };
        erasure.rest = Some(rest);
        Ok(erased)
    }

    /// Like [`Bolt::is_held`]. Begins the erasure again if the file was replaced, because a database
    /// from etcd also has deleted rows.
    fn has_older_reader(&self, writer: &mut Writer, erasure: &mut Erasure) -> bool {
        if !Arc::ptr_eq(&erasure.file, &self.root().shared) {
            *erasure = self.begin_erasure();
        }
        writer.readers().0 < erasure.txid
    }
}

impl Writer {
    /// Writes zeros to the first `limit` unused pages of `rest`, and advances `rest`. Returns the
    /// number of bytes written.
    ///
    /// Pages that already read as zeros are written too: after a failed sync, only the page cache
    /// may have those zeros.
    fn zero_unused(&self, rest: &mut Range<u64>, limit: u64) -> io::Result<u64> {
        let size = self.page_size as u64;
        let zeros = vec![0; WRITE_BYTES.max(self.page_size)];
        let mut pages = 0;
        while pages < limit && !rest.is_empty() {
            let run = self.space.unused_run(rest.start);
            let longest = (limit - pages).min(zeros.len() as u64 / size);
            let start = run.start.min(rest.end);
            let end = run.end.min(rest.end).min(start + longest);
            if start < end {
                self.file.write_at(&zeros[..((end - start) * size) as usize], start * size)?;
            }
            pages += end - start;
            rest.start = end;
        }
        Ok(pages * size)
    }
}
