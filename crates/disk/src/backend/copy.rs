//! Reads a [`Snapshot`] as a standalone database file, for raft snapshots and backups.

use std::io;
use std::ops::Range;

use etch_mutant::mutant;

use super::Snapshot;
use super::meta::Meta;

/// The file is read ahead in steps of this many bytes.
const STEP_BYTES: u64 = 1 << 20;
/// The number of steps that are requested beyond the step that is being read. More would only
/// delay the WAL's syncs.
const STEPS_AHEAD: u64 = 2;

impl Snapshot {
    /// Reads from this snapshot as if it were a standalone database file of [`Snapshot::size`]
    /// bytes. Returns the number of bytes read, which is 0 at the end.
    ///
    /// The nodes that are read are verified, unless the file was opened with `open_read_only`.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let meta = &self.root.meta;
        let view = self.root.view();
        let metas = 2 * meta.page_size as u64;
        if offset >= metas {
            let end = meta.len().min(offset + buf.len() as u64);
            self.fetch_ahead(offset..end);
            let piece = view.bytes.get(offset as usize..end as usize).unwrap_or_default();
            buf[..piece.len()].copy_from_slice(piece);
            mutant!(SendUnchecked, return Ok(piece.len()));
            // Verify after copying, so that corruption that occurs during the copy is detected too.
            self.findings().note(self.check_nodes(offset..end))?;
            return Ok(piece.len());
        }
        // Generate both meta pages for this root. The newer one goes into the slot that the next
        // commit does not overwrite.
        let slot = offset / meta.page_size as u64;
        let txid = if meta.txid % 2 == slot { meta.txid } else { meta.txid.saturating_sub(1) };
        let page = Meta { txid, ..*meta }.page(slot);
        let piece = &page[(offset % meta.page_size as u64) as usize..];
        let len = piece.len().min(buf.len());
        buf[..len].copy_from_slice(&piece[..len]);
        Ok(len)
    }

    /// Starts to load the steps that follow, if a read of these bytes reaches a new step. Page
    /// faults alone would wait for the disk every few hundred kilobytes.
    fn fetch_ahead(&self, bytes: Range<u64>) {
        let view = self.root.view();
        let step_pages = STEP_BYTES / view.page_size as u64;
        for step in bytes.start.div_ceil(STEP_BYTES)..bytes.end.div_ceil(STEP_BYTES) {
            for ahead in step..=step + STEPS_AHEAD {
                view.fetch(ahead * step_pages..(ahead + 1) * step_pages);
            }
        }
    }

    /// Checks the nodes that begin or end in these bytes.
    fn check_nodes(&self, bytes: Range<u64>) -> io::Result<()> {
        let view = self.root.view().rows_only();
        let heads = &self.root.census.heads;
        let size = view.page_size as u64;
        let pages = bytes.start.div_ceil(size)..bytes.end.div_ceil(size);
        for id in heads.last_set(pages.start).into_iter().chain(heads.within(pages.clone())) {
            let page = view.page(id)?;
            if pages.contains(&id) || bytes.contains(&((id + page.pages()) * size - 1)) {
                view.require.errors(page).next().map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }
}
