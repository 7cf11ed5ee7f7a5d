//! The space used by the keys of a prefix, and its largest groups.

use bytes::Bytes;
use etch_api::range::KeyRange;

use super::index::{Group, Groups, Longest, Usage};
use super::store::{Store, WALK};
use etch_api::levels::Levels;

/// The limit for the total length of the prefixes in a response.
const PREFIX_BYTES_MAX: usize = 1 << 20;

/// The measure by which groups of keys are ranked in a report of space usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// Bytes of all versions.
    #[default]
    Bytes,
    /// Bytes of the latest versions.
    LiveBytes,
    /// The number of stored versions.
    Versions,
    /// The number of live keys.
    Keys,
}

impl Order {
    fn of(self, usage: &Usage) -> u64 {
        match self {
            Self::Bytes => usage.bytes,
            Self::LiveBytes => usage.live_bytes,
            Self::Versions => usage.versions,
            Self::Keys => usage.keys,
        }
    }
}

/// The largest groups below a prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Largest {
    /// The groups in descending order of size. Ties are ordered by prefix.
    pub groups: Vec<Group>,
    /// The space used by all other groups.
    pub others: Usage,
}

impl Largest {
    /// The space used by all keys with the prefix.
    pub fn total(&self) -> Usage {
        self.groups.iter().map(|group| group.usage).sum::<Usage>() + self.others
    }

    /// Keeps the `limit` largest groups.
    fn cut(&mut self, order: Order, limit: usize) {
        self.groups.sort_by(|a, b| {
            let by_size = order.of(&b.usage).cmp(&order.of(&a.usage));
            by_size.then_with(|| (&a.prefix, a.is_rest).cmp(&(&b.prefix, b.is_rest)))
        });
        let mut named = 0;
        let mut text = 0;
        let is_other = |group: &mut Group| {
            // A prefix that does not fit is counted among the others; shorter ones may follow.
            let is_other = named == limit || text + group.prefix.len() > PREFIX_BYTES_MAX;
            if !is_other {
                (named, text) = (named + 1, text + group.prefix.len());
            }
            is_other
        };
        self.others += self.groups.extract_if(.., is_other).map(|group| group.usage).sum();
    }
}

impl Store {
    /// The space used by the keys of a range, including old versions. What a running compaction has dropped may still
    /// be in the B+tree.
    pub fn usage(&self, range: &KeyRange) -> Usage {
        self.index().usage(range)
    }

    /// Upper bounds for the length of any key and of any version.
    pub fn longest(&self) -> Longest {
        self.index().longest()
    }

    /// The largest groups of a prefix; `None` if canceled. It may visit many keys: do not call it on an event loop.
    pub fn largest(
        &self,
        prefix: Bytes,
        levels: Levels,
        order: Order,
        limit: usize,
        is_wanted: impl Fn() -> bool,
    ) -> Option<Largest> {
        let mut pass = Groups::new(prefix, levels);
        let mut largest = Largest::default();
        let mut text = 0;
        while is_wanted() {
            let take = |group: Group| {
                text += group.prefix.len();
                largest.groups.push(group);
            };
            if self.index().groups_step(&mut pass, WALK, take) {
                largest.cut(order, limit);
                return Some(largest);
            }
            if largest.groups.len() / 2 > limit || text > 4 * PREFIX_BYTES_MAX {
                largest.cut(order, limit);
                text = 0;
            }
        }
        None
    }
}
