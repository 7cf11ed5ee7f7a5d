//! Commits a batch. A commit updates the bucket trees and the root bucket, writes and syncs the new
//! pages, and then writes and syncs the meta page.

use std::io;
use std::sync::Arc;

use super::batch::Write;
use super::bolt::Writer;
use super::meta::{Meta, NO_FREELIST};
use super::output::Output;
use super::page::{BUCKET_HEAD, BucketRoot, IS_BUCKET, bucket_place, damaged};
use super::snapshot::{Root, find};
use super::tree::{Action, Merge, NewRoot, Op, Root as TreeRoot};
use super::walk::freelist_pages;
use super::{Batch, Bucket, Committed};

/// Longest key that bbolt accepts.
const MAX_KEY: usize = 32_768;
/// Longest value that bbolt accepts.
const MAX_VALUE: usize = (1 << 31) - 2;

/// The writes for one bucket, by its name in the file.
pub(super) struct BucketOps<'a> {
    pub name: &'a [u8],
    pub ops: Vec<Op<'a>>,
}

/// The pages that a commit relocates in addition to writing its batch.
#[derive(Clone, Copy)]
pub(super) enum Moves {
    /// No pages.
    None,
    /// Up to this number of pages from the end of the file.
    Shrink(usize),
    /// Up to this number of pages without checksums.
    Backfill(usize),
}

impl Writer {
    /// Commits `batch` on top of the root `base`. After an error, either nothing has changed or
    /// `broken` is set.
    pub fn commit(
        &mut self,
        base: &Arc<Root>,
        batch: &mut Batch,
        moves: Moves,
    ) -> io::Result<(Root, Committed)> {
        batch.sort();
        let stamp = batch.stamp.unwrap_or(base.meta.stamp);
        let mut work = gather(batch)?;
        let (oldest, _) = self.readers();
        let expected = (batch.bytes() / self.page_size) as u64;
        let is_shrinking = matches!(moves, Moves::Shrink(_));
        self.space.begin(oldest, expected, is_shrinking);
        let limit = if is_shrinking { self.space.move_limit() } else { None };
        let mut moved = match moves {
            Moves::Backfill(pages) => self.plan_backfill(base, &mut work, pages as u64)?,
            Moves::Shrink(pages) => self.plan_moves(base, &mut work, pages as u64)?,
            Moves::None => 0,
        };
        let mut buf = std::mem::take(&mut self.buf);
        let mut result = self.write_pages(base, &work, &mut buf);
        if result.is_ok() && limit.is_some_and(|page| self.space.has_taken_after(page)) {
            // A move also rewrites other nodes, and one of them has not fitted. The batch of a
            // shrink step is empty, so the commit only loses its moves.
            self.space.rollback();
            self.space.begin(oldest, expected, true);
            moved = 0;
            result = self.write_pages(base, &[], &mut buf);
        }
        self.buf = buf;
        let (meta, pages) = result.inspect_err(|_| self.space.rollback())?;
        let meta = Meta { stamp, ..meta };
        // From here on, an error leaves the file in an unknown state.
        self.file.sync().inspect_err(|e| self.broken = Some(e.into()))?;
        self.write_meta(base, meta)?;
        let root = self.finish(base, meta).inspect_err(|e| self.broken = Some(e.into()))?;
        base.shared.findings.forget(|key| deletes_revision(&work, key));
        Ok((root, Committed { txid: meta.txid, pages, moved }))
    }

    /// Writes the pages of the new root, and returns its meta and the number of pages. Nothing
    /// takes effect until `write_meta` writes the meta page.
    fn write_pages(
        &mut self,
        base: &Root,
        work: &[BucketOps<'_>],
        buf: &mut Vec<u8>,
    ) -> io::Result<(Meta, u64)> {
        let view = base.view();
        let old = base.meta;
        let findings = &base.shared.findings;
        let mut out = Output::new(
            &*self.file,
            &mut self.space,
            buf,
            self.page_size,
            self.file_len,
            self.grow,
        );
        let mut values = Vec::with_capacity(work.len());
        for bucket in work {
            if let Some(value) = write_bucket(base, &mut out, bucket)? {
                values.push((bucket.name, value));
            }
        }
        let ops: Vec<_> = values
            .iter()
            .map(|(name, value)| Op { key: name, act: Action::Put(IS_BUCKET, value) })
            .collect();
        let fill = fill(self.page_size, b"");
        let root = Merge { view, findings, out: &mut out, fill }.run(
            TreeRoot::Page(old.root),
            &ops,
            false,
        )?;
        let root = match root {
            NewRoot::Page(id) => id,
            NewRoot::Same | NewRoot::Inline(_) => old.root,
        };
        if let Some(page) = out.space.first_invalid_freed_run() {
            return Err(damaged(page, "its pages are not those of one node in use"));
        }
        if old.freelist != NO_FREELIST {
            out.space.give(old.freelist, freelist_pages(view, old.freelist)?);
        }
        let high = out.space.settled_high();
        let is_sealed = out.space.can_seal();
        let meta = Meta { root, freelist: NO_FREELIST, high, txid: old.txid + 1, is_sealed, ..old };
        out.make_room(meta.len())?;
        out.flush()?;
        let pages = out.pages;
        let file_len = out.file_len;
        self.file_len = file_len;
        Ok((meta, pages))
    }

    /// Writes the meta page. A copy-on-write file system needs space even for this write, and the
    /// transaction is rolled back if the file still has the root `base` after a lack of space.
    fn write_meta(&mut self, base: &Root, meta: Meta) -> io::Result<()> {
        assert!(meta.len() <= self.file_len, "the meta page names pages beyond the file");
        let slot = meta.txid % 2;
        self.file.write_at(&meta.page(slot), slot * self.page_size as u64).inspect_err(|error| {
            let is_full = crate::fs::is_full(error);
            if is_full && Meta::read(&*self.file).is_ok_and(|found| found == base.meta) {
                self.space.rollback();
            } else {
                self.broken = Some(error.into());
            }
        })
    }

    /// Syncs the meta page, which commits the transaction.
    fn finish(&mut self, base: &Root, meta: Meta) -> io::Result<Root> {
        self.file.sync()?;
        self.space.commit(meta.txid);
        assert_eq!(meta.high, self.space.high(), "the meta page names another end");
        let map = self.map(Some(base.map()), meta.len())?;
        Root::new(Arc::clone(&base.shared), map, meta, self.space.census())
    }
}

fn deletes_revision(work: &[BucketOps<'_>], key: &[u8]) -> bool {
    work.iter().filter(|bucket| bucket.name == Bucket::Key.name()).any(
        |BucketOps { ops, .. }| {
            let from = &ops[ops.partition_point(|op| op.key < key)..];
            from.iter().take_while(|op| op.key == key).any(|op| matches!(op.act, Action::Delete))
        },
    )
}

/// Returns how many bytes to put in each page when a node is split. Revisions are only appended, so
/// their pages are filled completely. Other buckets leave room for inserts.
fn fill(page_size: usize, name: &[u8]) -> usize {
    if name == Bucket::Key.name() { page_size } else { page_size / 2 }
}

/// The batch as operations by bucket, in the order of the buckets' names.
fn gather(batch: &Batch) -> io::Result<Vec<BucketOps<'_>>> {
    let mut work = Vec::with_capacity(Bucket::ALL.len());
    for bucket in Bucket::ALL {
        let writes = batch.writes(bucket);
        if !writes.is_empty() {
            let ops = writes.iter().map(op).collect::<io::Result<_>>()?;
            work.push(BucketOps { name: bucket.name(), ops });
        }
    }
    work.sort_by_key(|bucket| bucket.name);
    Ok(work)
}

fn op(write: &Write) -> io::Result<Op<'_>> {
    let key = write.key.as_slice();
    let refuse = |why| Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    match &write.value {
        _ if key.is_empty() => refuse("an empty key"),
        _ if key.len() > MAX_KEY => refuse("a key longer than 32768 bytes"),
        Some(value) if value.len() > MAX_VALUE => refuse("a value of 2 GiB or more"),
        Some(value) => Ok(Op { key, act: Action::Put(0, value) }),
        None => Ok(Op { key, act: Action::Delete }),
    }
}

/// Applies the writes to one bucket's tree. Returns the bucket's new value for the root bucket, or
/// `None` if nothing changed.
fn write_bucket(
    base: &Root,
    out: &mut Output<'_>,
    bucket: &BucketOps<'_>,
) -> io::Result<Option<Vec<u8>>> {
    let view = base.view();
    let findings = &base.shared.findings;
    let (tree, sequence) = match find(view, base.meta.root, bucket.name)? {
        None => (TreeRoot::Missing, 0),
        Some((page, i)) => {
            let entry = view.require.row(&page, i)?;
            if entry.flags & IS_BUCKET == 0 {
                return Err(damaged(page.id, "a key where a bucket belongs"));
            }
            match bucket_place(entry.value, page.id)? {
                (BucketRoot::Tree(id), sequence) => (TreeRoot::Page(id), sequence),
                (BucketRoot::Inline(inline), sequence) => (TreeRoot::Inline(inline), sequence),
            }
        }
    };
    let fill = fill(out.page_size, bucket.name);
    // Never inline the `key` bucket. The rows of an inline bucket share one checksum, so one
    // damaged value would make all keys unreadable.
    let may_inline = bucket.name != Bucket::Key.name();
    let (id, inline) =
        match (Merge { view, findings, out, fill }).run(tree, &bucket.ops, may_inline)? {
            NewRoot::Same => return Ok(None),
            NewRoot::Page(id) => (id, Vec::new()),
            NewRoot::Inline(page) => (0, page),
        };
    let mut value = Vec::with_capacity(BUCKET_HEAD + inline.len());
    value.extend_from_slice(&id.to_le_bytes());
    value.extend_from_slice(&sequence.to_le_bytes());
    value.extend_from_slice(&inline);
    Ok(Some(value))
}
