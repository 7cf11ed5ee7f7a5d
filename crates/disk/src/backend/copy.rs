//! Reads a [`Snapshot`] as a standalone database file, for raft snapshots and backups.

use std::io;
use std::ops::Range;

use super::meta::Meta;
use super::{Snapshot, live_pages};

/// The file is read ahead in steps of this many bytes.
const STEP_BYTES: u64 = 1 << 20;
/// The number of steps that are requested beyond the step that is being read. More would only
/// delay the WAL's syncs.
const STEPS_AHEAD: u64 = 2;

impl Snapshot {
    /// Reads from this snapshot as if it were a standalone database file of [`Snapshot::size`]
    /// bytes. Returns the number of bytes read, which is 0 at the end.
    ///
    /// Free pages read as zeros, and the nodes that are read are verified. Fails for a snapshot
    /// from `open_read_only`, which does not know its free pages.
    pub fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let meta = &self.root.meta;
        let metas = 2 * meta.page_size as u64;
        if offset >= metas {
            let len = meta.len().saturating_sub(offset).min(buf.len() as u64) as usize;
            if len > 0 {
                self.fetch_ahead(offset..offset + len as u64);
                self.findings().note(live_pages::copy(&self.root, offset, &mut buf[..len]))?;
            }
            return Ok(len);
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
}
