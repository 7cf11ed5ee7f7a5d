//! Adds checksums to *bare* nodes by rewriting them. A bare node is a B+tree node without
//! checksums, such as those that etcd has written.
//!
//! The caller decides when it is safe to assume that the content of those nodes is intact.

use std::io;

use super::Batch;
use super::bolt::{Bolt, Writer};
use super::commit::{BucketOps, Moves};
use super::shrink::{add_move, owner};
use super::snapshot::Root;

/// No checksums are added while a reader is more than this many commits behind. The reader pins the
/// old pages, so the file would grow by every rewritten page.
const READER_LAG_MAX: u64 = 32;

impl Bolt {
    /// Adds checksums to about `pages` pages, in a separate commit. The commit that rewrites the
    /// last node without checksums [seals](Bolt::is_sealed) the file.
    pub fn add_checksums(&self, pages: usize) -> io::Result<()> {
        let mut writer = self.lock()?;
        let meta = self.root().meta;
        if meta.is_sealed || writer.readers().0 + READER_LAG_MAX < meta.txid {
            return Ok(());
        }
        self.write(&mut writer, &mut Batch::new(), Moves::Backfill(pages)).map(drop)
    }

    /// Returns the number of B+tree nodes that have checksums, and the total number of nodes.
    pub fn checksum_progress(&self) -> (u64, u64) {
        let root = self.root();
        let all = root.census.heads.ones();
        (all - root.census.bare, all)
    }

    /// Returns whether the file is sealed: every node has checksums, so a node without them is
    /// damaged.
    pub fn is_sealed(&self) -> bool {
        self.root().meta.is_sealed
    }
}

impl Writer {
    /// Adds to `work` the rewrite of one node without checksums, and of its siblings without
    /// checksums. Returns the number of pages to rewrite.
    ///
    /// Siblings are repacked together, because each full leaf would otherwise split into two pages
    /// to make room for its checksums.
    pub fn plan_backfill<'a>(
        &self,
        base: &'a Root,
        work: &mut Vec<BucketOps<'a>>,
        budget: u64,
    ) -> io::Result<u64> {
        let view = base.view();
        let bare = self.space.bare();
        for id in bare.within(0..bare.len()) {
            let page = view.page(id)?;
            let Some(path) = owner(view, base.meta.root, &page)? else { continue };
            let Some(parent) = path.parent.filter(|_| page.leaf) else {
                add_move(work, path.bucket, path.key);
                return Ok(page.pages());
            };
            let mut moved = 0;
            for i in 0..parent.count {
                if moved < budget && bare.get(parent.child(i)?) {
                    moved += view.page(parent.child(i)?)?.pages();
                    add_move(work, path.bucket, parent.key(i)?);
                }
            }
            return Ok(moved);
        }
        match bare.ones() {
            0 => Ok(0),
            left => Err(io::Error::other(format!("{left} nodes are in nested buckets"))),
        }
    }
}
