//! Reads for browsing: the versions of a key, and keys by a substring. Both need only the index.

use std::ops::ControlFlow;

use etch_api::KeyRange;
use memchr::memmem::Finder;

use super::index::{Version, Walked};
use super::store::{Store, WALK};

/// The keys that a search has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Matches {
    /// The matching keys and their versions, in ascending key order.
    pub keys: Vec<(Vec<u8>, Version)>,
    /// The key after which the search goes on; `None` at the end of the range.
    pub next: Option<Vec<u8>>,
}

impl Store {
    /// The newest `max` changes of a key up to a revision, newest first: each revision, with its version or `None` for a
    /// deletion. The version that was alive at the compact revision is the last.
    pub fn versions(&self, key: &[u8], until: i64, max: usize) -> Vec<(i64, Option<Version>)> {
        let until = until.min(self.revision());
        let compacted = self.compact_revision();
        let index = self.index();
        // A running compaction may not have removed the versions before `base` yet.
        let base = index.get(key, compacted).map(|version| version.modified.main);
        let revisions = index.revisions_of(key, until);
        let kept = revisions
            .take_while(|main| *main > compacted || base.is_some_and(|base| *main >= base));
        kept.take(max).map(|main| (main, index.get(key, main))).collect()
    }

    /// The first `max` keys of a range after `after` that contain `part`. It looks at about `budget` keys at most.
    pub fn find_keys(
        &self,
        range: &KeyRange,
        part: &[u8],
        after: Option<Vec<u8>>,
        max: usize,
        budget: usize,
    ) -> Matches {
        let finder = Finder::new(part);
        let mut found = Matches { keys: Vec::new(), next: after };
        // The lock is released between the steps, for the writer.
        for _ in 0..budget.div_ceil(WALK) {
            let keys = &mut found.keys;
            let at = self.revision();
            let walked =
                self.index().walk(range, found.next.as_deref(), at, WALK, |key, version| {
                    if finder.find(key).is_some() {
                        keys.push((key.to_vec(), *version));
                    }
                    if keys.len() < max {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    }
                });
            match walked {
                Walked::More(next) => found.next = Some(next),
                Walked::Stopped => {
                    return Matches { next: keys.last().map(|(key, _)| key.clone()), ..found };
                }
                Walked::End => return Matches { next: None, ..found },
            }
        }
        found
    }
}
