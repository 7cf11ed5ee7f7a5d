//! Who fills the store: what the keys of a prefix take, and the groups among them that take the most. Not here: the
//! sums, which the index keeps.

use bytes::Bytes;
use etch_api::range::KeyRange;

use super::index::{Group, Groups, Longest, Usage};
use super::store::{Store, WALK};
use etch_api::levels::Levels;

/// Bytes of the prefixes in an answer, so that long keys do not make it long.
const TEXT: usize = 1 << 20;

/// By which number groups are compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Order {
    /// Bytes of all versions.
    #[default]
    Bytes,
    /// Bytes of the latest versions.
    LiveBytes,
    /// Versions.
    Versions,
    /// Keys.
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
    /// The largest first; equals in the order of keys.
    pub groups: Vec<Group>,
    /// What all others take together.
    pub others: Usage,
}

impl Largest {
    /// What all keys below the prefix take.
    pub fn total(&self) -> Usage {
        self.groups.iter().map(|group| group.usage).sum::<Usage>() + self.others
    }

    /// Keeps the first of them.
    fn cut(&mut self, order: Order, limit: usize) {
        self.groups.sort_by(|a, b| {
            let by_size = order.of(&b.usage).cmp(&order.of(&a.usage));
            by_size.then_with(|| (&a.prefix, a.is_rest).cmp(&(&b.prefix, b.is_rest)))
        });
        let (mut named, mut text) = (0, 0);
        let is_other = |group: &mut Group| {
            // One that is too long for the rest of the text is passed over alone.
            let is_other = named == limit || text + group.prefix.len() > TEXT;
            if !is_other {
                (named, text) = (named + 1, text + group.prefix.len());
            }
            is_other
        };
        self.others += self.groups.extract_if(.., is_other).map(|group| group.usage).sum();
    }
}

impl Store {
    /// What the keys of a range take, with all that is not compacted. While a compaction is under way, what it drops
    /// may still be in the B+tree.
    pub fn usage(&self, range: &KeyRange) -> Usage {
        self.index().usage(range)
    }

    /// Upper bounds for the length of any key and of any version.
    pub fn longest(&self) -> Longest {
        self.index().longest()
    }

    /// The groups of a prefix that take the most. It may look at many keys: not for a thread that serves. None if it is
    /// not wanted any more before it is done.
    pub fn largest(
        &self,
        prefix: Bytes,
        levels: Levels,
        order: Order,
        limit: usize,
        is_wanted: impl Fn() -> bool,
    ) -> Option<Largest> {
        let mut pass = Groups::new(prefix, levels);
        let (mut largest, mut text) = (Largest::default(), 0);
        while is_wanted() {
            let take = |group: Group| {
                text += group.prefix.len();
                largest.groups.push(group);
            };
            if self.index().groups_step(&mut pass, WALK, take) {
                largest.cut(order, limit);
                return Some(largest);
            }
            if largest.groups.len() / 2 > limit || text > 4 * TEXT {
                largest.cut(order, limit);
                text = 0;
            }
        }
        None
    }
}
