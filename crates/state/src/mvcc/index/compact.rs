//! Compacts the in-memory index, a few leaves at a time. The caller deletes the dropped revisions
//! from the database.

use super::Index;
use super::arena::NONE;
use super::record::Record;
use super::types::Compaction;
use super::usage::Usage;
use crate::mvcc::Revision;

impl Index {
    /// One step of a compaction: goes through about `max_keys` keys, and adds the revisions (and
    /// whether they are tombstones) that are gone to `dropped`. True if the compaction is done.
    ///
    /// Each key loses all changes up to the compaction's revision except the last. The last is
    /// dropped too if it is a tombstone below that revision. A tombstone at that revision is also
    /// kept if a put followed it in the same transaction. Reads at or above that revision are
    /// correct before, between and after the steps. A tombstone must not leave the backend before
    /// the puts that it hides, or the key would reappear at the next start.
    pub fn compact_step(
        &mut self,
        compaction: &mut Compaction,
        max_keys: usize,
        dropped: &mut Vec<(Revision, bool)>,
    ) -> bool {
        let at = compaction.at;
        if compaction.from.is_none() {
            self.log.trim(at);
        }
        let mut from = compaction.from.take().unwrap_or_default();
        let mut seen = 0;
        loop {
            let (path, id) = self.tree.find_path(&from);
            let leaf = self.tree.leaf_mut(id);
            let mut before = Usage::default();
            let mut after = Usage::default();
            let compact = |record: &mut Record| {
                before += record.usage(&self.overflow);
                compaction.finds_kept =
                    compaction.finds_kept || record.kept(at, &self.overflow).is_some();
                let stays = record.compact(at, &mut self.overflow, dropped);
                if stays {
                    after += record.usage(&self.overflow);
                    compaction.finds_alive |= record.at(at, &self.overflow).is_some();
                }
                stays
            };
            let flags: Vec<bool> = leaf.records.iter_mut().map(compact).collect();
            let next = leaf.next;
            if before != after {
                self.tree.update_usage(&path, before, after);
            }
            seen += flags.len();
            let go_on = (next != NONE).then(|| self.tree.leaf(next).keys.key(0));
            if flags.contains(&false) {
                self.tree.retain(&path, id, &flags, &self.overflow);
            }
            match go_on {
                None => return true,
                Some(next) if seen >= max_keys => {
                    compaction.from = Some(next);
                    return false;
                }
                Some(next) => from = next,
            }
        }
    }
}
