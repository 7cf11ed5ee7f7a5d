//! Gives checksums to *bare* nodes, which etcd or an older etch has written, by moving them. Not here: the move
//! (`tree`), and when it is safe to take their content for intact.

use std::io;

use super::Batch;
use super::bolt::{Bolt, Writer};
use super::commit::{BucketOps, Moves};
use super::shrink::{add_move, owner};
use super::snapshot::Root;

/// No step is taken while a reader is this many commits behind: the file would grow by all that is moved.
const READER_LAG_MAX: u64 = 32;

impl Bolt {
    /// Gives checksums to at most about `pages` pages, in a commit of its own. The commit that leaves no bare node
    /// seals the file.
    pub fn add_checksums(&self, pages: usize) -> io::Result<()> {
        let mut writer = self.lock()?;
        let meta = self.root().meta;
        if meta.is_sealed || writer.readers().0 + READER_LAG_MAX < meta.txid {
            return Ok(());
        }
        self.write(&mut writer, &mut Batch::new(), Moves::Backfill(pages)).map(drop)
    }

    /// The number of nodes that have checksums, and that of all nodes.
    pub fn checksum_progress(&self) -> (u64, u64) {
        let root = self.root();
        let all = root.census.heads.ones();
        (all - root.census.bare, all)
    }

    /// Whether each node has checksums, so that one without counts as damaged.
    pub fn is_sealed(&self) -> bool {
        self.root().meta.is_sealed
    }
}

impl Writer {
    /// Adds the moves of a bare node and of its bare siblings: neighbours that have no room for their trailers must be
    /// packed together, or each would become two pages. Returns the number of pages.
    pub fn plan_backfill<'a>(
        &self,
        base: &'a Root,
        work: &mut Vec<BucketOps<'a>>,
        budget: u64,
    ) -> io::Result<u64> {
        let (view, bare) = (base.view(), self.space.bare());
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
