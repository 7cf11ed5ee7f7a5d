//! The combined permissions of a user's roles, and whether they cover a request.
//!
//! Apply refuses requests by these verdicts, so the members of a mixed cluster must agree in all of them,
//! also for ranges that end before they begin and contain no key. For such a range etcd's verdict depends on
//! how its red-black tree of intervals is searched. So this is the same tree, filled in the same order and
//! searched in the same way.

use std::cmp::Ordering;

use bytes::{BufMut, Bytes, BytesMut};

/// The `range_end` of a range without an end.
const OPEN: &[u8] = b"\0";
/// The null link.
const NONE: u32 = u32::MAX;

/// The keys from `start` up to, but not including, `end`. As in etcd, the empty key sorts last and means no end.
#[derive(Clone, Copy, Debug)]
struct Span<'a> {
    start: &'a [u8],
    end: &'a [u8],
}

/// A node of the interval tree, with the key range of one permission.
#[derive(Clone, Debug)]
struct Node {
    start: Bytes,
    end: Bytes,
    /// The greatest end in this subtree.
    max_end: Bytes,
    /// The left and the right child.
    children: [u32; 2],
    red: bool,
}

/// The union of the key ranges on which a user has read access, or write access, as an interval tree.
#[derive(Clone, Debug)]
pub(super) struct Ranges {
    nodes: Vec<Node>,
    root: u32,
}

impl Default for Ranges {
    fn default() -> Self {
        Self { nodes: Vec::new(), root: NONE }
    }
}

/// Compares keys, with the empty key as the largest.
fn order(a: &[u8], b: &[u8]) -> Ordering {
    (a.is_empty(), a).cmp(&(b.is_empty(), b))
}

impl Span<'_> {
    /// Whether this span is before the other, after it, or overlaps it (`Equal`).
    fn side_of(self, other: Span<'_>) -> Ordering {
        if order(self.start, other.start).is_lt() && order(self.end, other.start).is_le() {
            Ordering::Less
        } else if order(self.start, other.end).is_ge() {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    }
}

impl Node {
    fn span(&self) -> Span<'_> {
        Span { start: &self.start, end: &self.end }
    }
}

/// The contiguous union of the spans that a search has visited.
struct VisitedSpan<'a>(Option<Span<'a>>);

impl<'a> VisitedSpan<'a> {
    /// Extends the union by `next`. Returns `false` if there is a gap before `next`.
    fn add(&mut self, next: Span<'a>) -> bool {
        let Some(seen) = &mut self.0 else {
            self.0 = Some(next);
            return true;
        };
        if order(seen.end, next.start).is_lt() {
            return false;
        }
        if order(next.end, seen.end).is_gt() {
            seen.end = next.end;
        }
        true
    }
}

impl Ranges {
    /// Builds the union from keys and range ends. Their order affects the result.
    pub fn merge<'a>(grants: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Self {
        let mut ranges = Self::default();
        for (key, range_end) in grants {
            let end = match &range_end[..] {
                b"" => successor(key),
                OPEN => Bytes::new(),
                _ => range_end.clone(),
            };
            ranges.insert(key.clone(), end);
        }
        ranges.update_max_end(ranges.root);
        ranges
    }

    /// Whether all keys of a request's range were granted.
    pub fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
        let end = match range_end {
            b"" => return self.holds(key),
            OPEN => b"",
            end => end,
        };
        let asked = Span { start: key, end };
        let mut seen = VisitedSpan(None);
        let whole = self.search(self.root, asked, &mut seen);
        let reaches =
            |seen: Span<'_>| order(seen.end, end).is_ge() && order(seen.start, key).is_le();
        whole && seen.0.is_some_and(reaches)
    }

    /// Whether one key was granted.
    fn holds(&self, key: &[u8]) -> bool {
        let mut at = self.root;
        while let Some(node) = self.nodes.get(at as usize) {
            let is_before = order(key, &node.start).is_lt();
            if !is_before && order(key, &node.end).is_lt() {
                return true;
            }
            let left = self.nodes.get(node.children[0] as usize);
            let goes_left = left.is_some_and(|left| order(&left.max_end, key).is_gt());
            at = node.children[usize::from(!goes_left)];
        }
        false
    }

    /// Visits the spans that overlap `asked`, in order, until there is a gap.
    fn search<'s>(&'s self, at: u32, asked: Span<'_>, seen: &mut VisitedSpan<'s>) -> bool {
        let Some(node) = self.nodes.get(at as usize) else { return true };
        let [left, right] = node.children;
        match asked.side_of(node.span()) {
            Ordering::Less => self.search(left, asked, seen),
            Ordering::Greater => {
                let below = Span { start: &node.start, end: &node.max_end };
                below.side_of(asked).is_ne()
                    || (self.search(left, asked, seen) && self.search(right, asked, seen))
            }
            Ordering::Equal => {
                self.search(left, asked, seen)
                    && seen.add(node.span())
                    && self.search(right, asked, seen)
            }
        }
    }

    /// Computes the greatest end of each subtree.
    fn update_max_end(&mut self, at: u32) {
        let Some(node) = self.nodes.get(at as usize) else { return };
        let mut max_end = node.end.clone();
        let children = node.children;
        for child in children {
            self.update_max_end(child);
            if let Some(child) = self.nodes.get(child as usize)
                && order(&child.max_end, &max_end).is_gt()
            {
                max_end = child.max_end.clone();
            }
        }
        self.nodes[at as usize].max_end = max_end;
    }

    /// Adds a node where it belongs by start and end, and balances the tree above it.
    fn insert(&mut self, start: Bytes, end: Bytes) {
        // The path from the root: each node, and the side taken there.
        let mut path = Vec::new();
        let mut at = self.root;
        while let Some(node) = self.nodes.get(at as usize) {
            let here = order(&start, &node.start).then_with(|| order(&end, &node.end));
            let side = usize::from(here.is_ge());
            path.push((at, side));
            at = node.children[side];
        }
        let new = self.nodes.len() as u32;
        let max_end = Bytes::new();
        self.nodes.push(Node { start, end, max_end, children: [NONE; 2], red: true });
        self.link(path.last(), new);
        self.balance(path);
        self.nodes[self.root as usize].red = false;
    }

    /// Restores the red-black rules after the last node of the path has got a red child.
    fn balance(&mut self, mut path: Vec<(u32, usize)>) {
        while let Some((parent, side)) = path.pop()
            && self.is_red(parent)
            && let Some((above, outer)) = path.pop()
        {
            let uncle = self.nodes[above as usize].children[1 - outer];
            if self.is_red(uncle) {
                for (node, red) in [(parent, false), (uncle, false), (above, true)] {
                    self.nodes[node as usize].red = red;
                }
                continue;
            }
            if side != outer {
                let inner = self.rotate(parent, outer);
                self.nodes[above as usize].children[outer] = inner;
            }
            let top = self.rotate(above, 1 - outer);
            self.link(path.last(), top);
            self.nodes[top as usize].red = false;
            self.nodes[above as usize].red = true;
            return;
        }
    }

    fn is_red(&self, at: u32) -> bool {
        self.nodes.get(at as usize).is_some_and(|node| node.red)
    }

    /// Makes `node` the given child of its parent, or the root.
    fn link(&mut self, above: Option<&(u32, usize)>, node: u32) {
        match above {
            Some(&(above, side)) => self.nodes[above as usize].children[side] = node,
            None => self.root = node,
        }
    }

    /// Rotates a node down to one side, and returns the child that replaces it.
    fn rotate(&mut self, at: u32, side: usize) -> u32 {
        let child = self.nodes[at as usize].children[1 - side];
        self.nodes[at as usize].children[1 - side] = self.nodes[child as usize].children[side];
        self.nodes[child as usize].children[side] = at;
        child
    }
}

/// The smallest key after this one.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// Whether the range is valid for a permission: it must not be empty.
pub(super) fn is_grantable(key: &Bytes, range_end: &Bytes) -> bool {
    !key.is_empty() && (range_end.is_empty() || key < range_end || &range_end[..] == OPEN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranges(grants: &[(&'static str, &'static str)]) -> Ranges {
        let grants: Vec<(Bytes, Bytes)> = grants
            .iter()
            .map(|(k, e)| (Bytes::from_static(k.as_bytes()), Bytes::from_static(e.as_bytes())))
            .collect();
        Ranges::merge(grants.iter().map(|(k, e)| (k, e)))
    }

    fn covers(ranges: &Ranges, key: &str, end: &str) -> bool {
        ranges.cover(key.as_bytes(), end.as_bytes())
    }

    #[test]
    fn intervals_that_touch_cover_what_spans_them() {
        let set = ranges(&[("c", "e"), ("a", "c"), ("g", ""), ("g\0", "h"), ("b", "d")]);
        for (key, end) in
            [("a", "e"), ("b", "d"), ("a", ""), ("d\u{7f}", ""), ("g", "h"), ("g", "g\0")]
        {
            assert!(covers(&set, key, end), "{key}..{end}");
        }
        for (key, end) in
            [("a", "f"), ("e", ""), ("f", "h"), ("a", "h"), ("g", "\0"), ("0", "b"), ("h", "")]
        {
            assert!(!covers(&set, key, end), "{key}..{end}");
        }
    }

    #[test]
    fn one_key_is_not_all_that_follow_it() {
        let one = ranges(&[("k", "")]);
        assert!(covers(&one, "k", "") && covers(&one, "k", "k\0"));
        assert!(!covers(&one, "k", "\0") && !covers(&one, "k", "l") && !covers(&one, "k\0", ""));
        let from = ranges(&[("k", "\0"), ("a", "l")]);
        assert!(covers(&from, "a", "\0") && covers(&from, "z", "\0"));
        assert!(!covers(&from, "Z", "\0"));
        assert!(covers(&ranges(&[("\0", "\0")]), "\0", "\0"));
    }

    #[test]
    fn what_holds_no_key_is_not_granted() {
        for (key, end) in [("", ""), ("", "\0"), ("", "z"), ("b", "a"), ("b", "b")] {
            assert!(!is_grantable(
                &Bytes::from_static(key.as_bytes()),
                &Bytes::from_static(end.as_bytes())
            ));
        }
    }

    /// Checks every pair of small permissions against every small range, key by key.
    #[test]
    fn agrees_with_a_set_of_keys() {
        let names = ["", "\0", "a", "a\0", "b", "c", "d"];
        let universe = ["a", "a\0", "a\0\0", "aa", "b", "b\0", "bb", "c", "c\0", "d", "d\0", "e"];
        let within = |key: &str, from: &str, end: &str| match end {
            "" => key == from,
            "\0" => key >= from,
            end => key >= from && key < end,
        };
        let grants: Vec<(&'static str, &'static str)> = names[2..]
            .iter()
            .flat_map(|&k| names.iter().map(move |&e| (k, e)))
            .filter(|&(k, e)| e.is_empty() || e == "\0" || e > k)
            .collect();
        for first in &grants {
            for second in &grants {
                let set = ranges(&[*first, *second]);
                let has =
                    |key: &str| within(key, first.0, first.1) || within(key, second.0, second.1);
                for &(key, end) in &grants {
                    let all = universe.iter().filter(|k| within(k, key, end)).all(|k| has(k));
                    // For ranges only the implication is checked, because a range also has keys
                    // that are not in `universe`.
                    let got = covers(&set, key, end);
                    assert!(!got || all, "{first:?} {second:?}: {key}..{end}");
                    if end.is_empty() {
                        assert_eq!(got, has(key));
                    }
                }
            }
        }
    }

    /// Compares with results recorded from etcd 3.7.1. Each line has the permissions in order, then
    /// one digit for each combination of key and range end. A dot stands for an open range end.
    #[test]
    fn says_what_etcd_says_also_of_ranges_that_end_before_they_begin() {
        let bytes = |text: &str| match text {
            "." => Bytes::from_static(OPEN),
            text => Bytes::copy_from_slice(text.as_bytes()),
        };
        let letters: Vec<String> = ('a'..='l').map(String::from).collect();
        let mut lines = 0;
        for line in include_str!("../../testdata/range-verdicts.txt").lines() {
            let (grants, verdicts) = line.split_once(' ').expect("two columns");
            let grants: Vec<_> = grants
                .split(',')
                .map(|grant| grant.split_once('-').expect("key and end"))
                .map(|(key, end)| (bytes(key), bytes(end)))
                .collect();
            let set = Ranges::merge(grants.iter().map(|(key, end)| (key, end)));
            let asked = letters.iter().flat_map(|key| {
                let ends = letters.iter().map(String::as_str).chain(["", "."]);
                ends.map(move |end| (bytes(key), bytes(end)))
            });
            let ours: String =
                asked.map(|(key, end)| if set.cover(&key, &end) { '1' } else { '0' }).collect();
            assert_eq!(ours, verdicts, "{grants:?}");
            lines += 1;
        }
        assert_eq!(lines, 400);
    }
}
