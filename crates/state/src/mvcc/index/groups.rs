//! The space used by groups of keys, computed in steps. Inner nodes have the sums of their
//! subtrees, so the cost does not depend on a group's size.

use std::ops::ControlFlow;

use bytes::Bytes;
use etch_api::range::KeyRange;

use super::range::{End, Span};
use super::types::Walked;
use super::{Index, Usage};
use etch_api::levels::Levels;

/// The cost of summing one group, in visited keys.
const GROUP_COST_KEYS: usize = 16;

/// A group of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The common prefix of its keys.
    pub prefix: Vec<u8>,
    /// Whether the group has only the leftover keys of its prefix, which have too few path levels
    /// for a deeper group.
    pub is_rest: bool,
    /// The space that the group's keys use.
    pub usage: Usage,
}

/// A pass over the keys of a prefix that reports their groups. Begin one with [`Groups::new`] and hand it to
/// `Index::groups_step` until that says it is done.
#[derive(Debug)]
pub struct Groups {
    levels: Levels,
    base: usize,
    /// The keys not visited yet.
    range: KeyRange,
    /// The groups of leftover keys (see `Group::is_rest`) that may still get more keys. Each group's prefix extends the
    /// prefix of the group before it.
    open: Vec<Group>,
}

impl Groups {
    /// A pass over the keys with this prefix. Levels are counted after it.
    pub fn new(prefix: Bytes, levels: Levels) -> Self {
        Self { levels, base: prefix.len(), range: KeyRange::prefix(prefix), open: Vec::new() }
    }

    /// Makes the pass continue at `key`. Returns false if no key of the range can remain.
    fn resume_from(&mut self, key: Bytes) -> bool {
        self.range = match &self.range {
            KeyRange::HalfOpen(_, end) => KeyRange::HalfOpen(key, end.clone()),
            _ => KeyRange::From(key),
        };
        !self.range.is_empty()
    }

    /// Reports and closes the open groups that do not contain `key`.
    fn close(&mut self, key: &[u8], name: &mut impl FnMut(Group)) {
        while let Some(group) = self.open.pop_if(|group| !key.starts_with(&group.prefix)) {
            name(group);
        }
    }

    fn add_to_rest(&mut self, prefix: &[u8], usage: Usage) {
        match self.open.last_mut().filter(|group| group.prefix == prefix) {
            Some(group) => group.usage += usage,
            None => self.open.push(Group { prefix: prefix.to_vec(), is_rest: true, usage }),
        }
    }
}

impl Index {
    /// The space used by the keys of a range.
    pub fn usage(&self, range: &KeyRange) -> Usage {
        let span = Span::of(range);
        let below = |key: &[u8]| match key.is_empty() {
            true => Usage::default(),
            false => self.tree.usage_below(key, &self.overflow),
        };
        match span.end {
            End::Single => {
                self.record(span.start).map_or_else(Usage::default, |r| r.usage(&self.overflow))
            }
            End::Before(end) if end <= span.start => Usage::default(),
            End::Before(end) => below(end) - below(span.start),
            End::Never => self.tree.total() - below(span.start),
        }
    }

    /// Continues summing the space used by each group of keys, and calls `name` with each complete group. Does about as
    /// much work as visiting `budget` keys. Returns true when all groups are reported.
    pub fn groups_step(
        &self,
        pass: &mut Groups,
        mut budget: usize,
        mut name: impl FnMut(Group),
    ) -> bool {
        loop {
            let range = pass.range.clone();
            let mut key = Vec::new();
            let mut found = None;
            let walked = self.pass(&Span::of(&range), None, budget, |leaf, i, record| {
                key.clear();
                key.extend_from_slice(leaf.keys.prefix());
                key.extend_from_slice(leaf.keys.rest(i));
                budget = budget.saturating_sub(1);
                pass.close(&key, &mut name);
                match pass.levels.prefix_len(&key, pass.base) {
                    Ok(end) => {
                        found = Some(Bytes::copy_from_slice(&key[..end]));
                        ControlFlow::Break(())
                    }
                    Err(end) => {
                        pass.add_to_rest(&key[..end], record.usage(&self.overflow));
                        ControlFlow::Continue(())
                    }
                }
            });
            let next = match (walked, found) {
                (Walked::More(mut last), _) => {
                    last.push(0);
                    last.into()
                }
                (_, Some(prefix)) => {
                    let range = KeyRange::prefix(prefix.clone());
                    let usage = self.usage(&range);
                    name(Group { prefix: prefix.into(), is_rest: false, usage });
                    budget = budget.saturating_sub(GROUP_COST_KEYS);
                    match range {
                        KeyRange::HalfOpen(_, end) => end,
                        // A prefix of only 0xff bytes has no successor.
                        _ => return end(pass, name),
                    }
                }
                (Walked::End | Walked::Stopped, None) => return end(pass, name),
            };
            if !pass.resume_from(next) {
                return end(pass, name);
            }
            if budget == 0 {
                return false;
            }
        }
    }
}

fn end(pass: &mut Groups, name: impl FnMut(Group)) -> bool {
    pass.open.drain(..).rev().for_each(name);
    true
}
