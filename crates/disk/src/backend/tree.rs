//! Merges sorted writes into one bucket's tree. Each affected page is read once, and written once
//! to a new location.
//!
//! A merge descends recursively with the writes, and returns the modified nodes. The leaves below
//! one branch are finished together: small ones are merged with a neighbour, then split into pages
//! and written. Branches stay in memory until the whole tree is finished, because a branch that has
//! lost its children may have to be merged, and a branch with a single child must not be written.

use std::io;

use super::checksum::{SUM, TRAILER, Trailer};
use super::damage::{Damage, Findings};
use super::output::{Item, OVERHEAD, Output, node_size};
use super::page::{ELEMENT, IS_BUCKET, MAX_DEPTH, Page, View, damaged};

/// An operation on a key.
#[derive(Clone, Copy)]
pub(super) enum Action<'a> {
    /// Sets the key to this value, with these element flags.
    Put(u32, &'a [u8]),
    /// Removes the key.
    Delete,
    /// Rewrites the pages on the path to the key at new locations, without changing their content.
    Move,
}

/// One write to a tree.
#[derive(Clone, Copy)]
pub(super) struct Op<'a> {
    pub key: &'a [u8],
    pub act: Action<'a>,
}

/// The root of a bucket's tree before a merge.
#[derive(Clone, Copy)]
pub(super) enum Root<'a> {
    Page(u64),
    Inline(Page<'a>),
    Missing,
}

/// The root of a bucket's tree after a merge.
pub(super) enum NewRoot {
    /// The writes did not change the bucket's tree.
    Same,
    Page(u64),
    /// The bucket is small enough to be stored inline in its parent. The value is its encoded leaf page.
    Inline(Vec<u8>),
}

/// A child of a branch: either a page that is already written, or a modified node in memory.
enum Child<'a> {
    Kept(Item<'a>),
    New(Node<'a>),
}

/// A changed page, not written yet.
struct Node<'a> {
    body: Body<'a>,
    /// Whether the node has lost elements, and so may need merging with a sibling.
    shrunk: bool,
    fit: Fit,
}

/// How a node is split into pages. A leaf that is rewritten only to add checksums must not take
/// much more space than before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    /// Split at the bucket's fill target.
    Usual,
    /// Do not split, because the checksums fit into the leaf's existing pages.
    Whole,
    /// Merge with the next leaf before splitting, because the checksums do not fit.
    Overfull,
}

enum Body<'a> {
    Leaf(Vec<Item<'a>>),
    Branch(Vec<Child<'a>>),
}

impl<'a> Child<'a> {
    fn key(&self) -> &'a [u8] {
        match self {
            Child::Kept(item) => item.key,
            Child::New(node) => match &node.body {
                Body::Leaf(items) => items.first().map_or(&[], |item| item.key),
                Body::Branch(children) => children.first().map_or(&[], Child::key),
            },
        }
    }
}

impl<'a> Node<'a> {
    fn new(body: Body<'a>, shrunk: bool) -> Self {
        Self { body, shrunk, fit: Fit::Usual }
    }

    fn len(&self) -> usize {
        match &self.body {
            Body::Leaf(items) => items.len(),
            Body::Branch(children) => children.len(),
        }
    }

    fn size(&self) -> usize {
        match &self.body {
            Body::Leaf(items) => node_size(true, items),
            Body::Branch(children) => {
                OVERHEAD + children.iter().map(|c| ELEMENT + c.key().len()).sum::<usize>()
            }
        }
    }
}

/// Merges sorted writes into trees of one file.
pub(super) struct Merge<'a, 'o, 'w> {
    pub view: View<'a>,
    pub findings: &'a Findings,
    pub out: &'o mut Output<'w>,
    /// How many bytes to put in each page when a node is split.
    pub fill: usize,
}

impl<'a> Merge<'a, '_, '_> {
    /// Applies `ops`, which must be sorted by key, to the tree at `root`.
    pub fn run(&mut self, root: Root<'a>, ops: &[Op<'a>], may_inline: bool) -> io::Result<NewRoot> {
        let page = match root {
            Root::Page(id) => Some(self.view.page(id)?),
            Root::Inline(page) => Some(page),
            Root::Missing => None,
        };
        let mut node = match page {
            None => self.new_leaf(ops)?,
            Some(page) => match self.merge(page, ops, 0)? {
                None => return Ok(NewRoot::Same),
                Some(node) => node,
            },
        };
        if let (Some(page), Root::Page(_)) = (&page, root) {
            self.out.give(page);
        }
        // Replace a root that has a single child with that child.
        loop {
            match &mut node.body {
                Body::Branch(children) if children.len() == 1 => match children.pop() {
                    Some(Child::Kept(item)) => return Ok(NewRoot::Page(item.word)),
                    Some(Child::New(child)) => node = child,
                    None => break,
                },
                Body::Branch(children) if children.is_empty() => node.body = Body::Leaf(Vec::new()),
                _ => break,
            }
        }
        if may_inline && let Some(inline) = self.inline(&node) {
            return Ok(NewRoot::Inline(inline));
        }
        let mut refs = self.write(node)?;
        while refs.len() > 1 {
            let level = std::mem::take(&mut refs);
            self.cut(false, &level, &mut refs)?;
        }
        Ok(NewRoot::Page(refs[0].word))
    }

    /// Encodes the node as an inline page, if it is a small leaf without nested buckets.
    fn inline(&self, node: &Node<'a>) -> Option<Vec<u8>> {
        let Body::Leaf(items) = &node.body else { return None };
        let plain = items.iter().all(|item| item.word & u64::from(IS_BUCKET) == 0);
        if !plain || node.size() > self.out.page_size / 4 {
            return None;
        }
        let mut bytes = Vec::with_capacity(node.size());
        super::page::write(&mut bytes, 0, true, 0, items.iter().map(|i| (i.word, i.key, i.value)));
        Some(bytes)
    }

    /// Applies `ops` to the subtree at `page`, and returns the new node, or `None` if nothing
    /// changed. The caller must free `page`.
    fn merge(
        &mut self,
        page: Page<'a>,
        ops: &[Op<'a>],
        depth: usize,
    ) -> io::Result<Option<Node<'a>>> {
        if page.leaf {
            let (items, changed, shrunk) = self.merge_leaf(Some(page), ops)?;
            let fit = Self::fit(&page, ops, &items);
            return Ok(changed.then_some(Node { body: Body::Leaf(items), shrunk, fit }));
        }
        if depth >= MAX_DEPTH {
            return Err(damaged(page.id, "branches nested too deep"));
        }
        let mut children = Vec::with_capacity(page.count);
        let mut at = 0;
        let mut changed = false;
        let mut rest = ops;
        while let Some(op) = rest.first() {
            let i = page.child_index(op.key, at)?;
            keep(&page, at..i, &mut children)?;
            let mine = if i + 1 < page.count {
                let end = page.key(i + 1)?;
                rest.partition_point(|op| op.key < end)
            } else {
                rest.len()
            };
            if mine == 0 {
                return Err(damaged(page.id, "keys out of order"));
            }
            let (now, later) = rest.split_at(mine);
            let below = self.view.page(page.child(i)?)?;
            if self.follows_full_leaf(&below, op)? {
                changed = true;
                keep(&page, i..i + 1, &mut children)?;
                children.push(Child::New(self.new_leaf(now)?));
            } else if let Some(node) = self.merge(below, now, depth + 1)? {
                changed = true;
                self.out.give(&below);
                children.push(Child::New(node));
            } else {
                keep(&page, i..i + 1, &mut children)?;
            }
            (at, rest) = (i + 1, later);
        }
        if !changed {
            return Ok(None);
        }
        keep(&page, at..page.count, &mut children)?;
        let children = self.settle(children)?;
        let shrunk = children.len() < page.count;
        Ok(Some(Node::new(Body::Branch(self.write_leaves(children)?), shrunk)))
    }

    fn new_leaf(&self, ops: &[Op<'a>]) -> io::Result<Node<'a>> {
        Ok(Node::new(Body::Leaf(self.merge_leaf(None, ops)?.0), false))
    }

    /// Whether `first` appends a row to a leaf that has no room for the row, in a bucket whose
    /// pages are filled completely. A split would only write the same leaf again.
    fn follows_full_leaf(&self, page: &Page<'a>, first: &Op<'a>) -> io::Result<bool> {
        let Op { key, act: Action::Put(_, value) } = *first else { return Ok(false) };
        if !page.leaf || page.count == 0 || self.fill < self.out.page_size {
            return Ok(false);
        }
        let row = Item { key, value, word: 0, sum: None }.size(true);
        let size = page.used()? + page.count * SUM + TRAILER + row;
        Ok(size > page.bytes.len() && page.key(page.count - 1)? < key)
    }

    fn fit(leaf: &Page<'a>, ops: &[Op<'a>], items: &[Item<'a>]) -> Fit {
        if !ops.iter().all(|op| matches!(op.act, Action::Move)) || Trailer::of(leaf).is_some() {
            Fit::Usual
        } else if node_size(true, items) <= leaf.bytes.len() {
            Fit::Whole
        } else {
            Fit::Overfull
        }
    }

    /// Drops empty children, and joins those that are too small with a neighbour.
    fn settle(&mut self, children: Vec<Child<'a>>) -> io::Result<Vec<Child<'a>>> {
        let mut done: Vec<Child<'a>> = Vec::with_capacity(children.len());
        for mut child in children {
            if matches!(&child, Child::New(node) if node.len() == 0) {
                continue;
            }
            loop {
                match (done.last(), &child) {
                    // Both nodes are rewritten anyway, so merge them more eagerly.
                    (Some(Child::New(a)), Child::New(_)) if a.fit == Fit::Overfull => {}
                    (Some(Child::New(a)), Child::New(b)) if self.sparse(a) || self.sparse(b) => {}
                    (Some(Child::New(a)), Child::Kept(_)) if self.too_small(a) => {}
                    (Some(Child::Kept(_)), Child::New(b)) if self.too_small(b) => {}
                    _ => break,
                }
                let left = done.pop().expect("matched");
                let left = self.open(left)?;
                let right = self.open(child)?;
                child = Child::New(self.join(left, right)?);
            }
            done.push(child);
        }
        Ok(done)
    }

    fn too_small(&self, node: &Node<'a>) -> bool {
        match &node.body {
            Body::Branch(children) if children.len() < 2 => true,
            _ => node.shrunk && node.size() <= self.fill / 2,
        }
    }

    fn sparse(&self, node: &Node<'a>) -> bool {
        self.too_small(node) || (node.shrunk && node.size() <= self.fill / 5 * 4)
    }

    /// Returns the child as a modifiable node. A child that is on disk is loaded, and its pages are
    /// freed.
    fn open(&mut self, child: Child<'a>) -> io::Result<Node<'a>> {
        let item = match child {
            Child::New(node) => return Ok(node),
            Child::Kept(item) => item,
        };
        let page = self.view.page(item.word)?;
        let body = if page.leaf {
            Body::Leaf(self.merge_leaf(Some(page), &[])?.0)
        } else {
            let mut children = Vec::with_capacity(page.count);
            keep(&page, 0..page.count, &mut children)?;
            Body::Branch(children)
        };
        self.out.give(&page);
        Ok(Node::new(body, false))
    }

    /// Merges two adjacent nodes. For branches, undersized children are then merged as well.
    fn join(&mut self, left: Node<'a>, right: Node<'a>) -> io::Result<Node<'a>> {
        let shrunk = left.shrunk || right.shrunk;
        let fit = if left.fit == Fit::Overfull { Fit::Overfull } else { Fit::Usual };
        let body = match (left.body, right.body) {
            (Body::Leaf(mut a), Body::Leaf(b)) => {
                a.extend(b);
                Body::Leaf(a)
            }
            (Body::Branch(mut a), Body::Branch(b)) => {
                a.extend(b);
                Body::Branch(self.settle(a)?)
            }
            _ => return Err(damaged(0, "leaves at different depths")),
        };
        Ok(Node { body, shrunk, fit })
    }

    /// Writes the children that are modified leaves, since they need no further merging.
    fn write_leaves(&mut self, children: Vec<Child<'a>>) -> io::Result<Vec<Child<'a>>> {
        let leaf =
            |child: &Child<'a>| matches!(child, Child::New(Node { body: Body::Leaf(_), .. }));
        if !children.iter().any(leaf) {
            return Ok(children);
        }
        let mut written = Vec::with_capacity(children.len());
        for child in children {
            match child {
                Child::New(node @ Node { body: Body::Leaf(_), .. }) => {
                    written.extend(self.write(node)?.into_iter().map(Child::Kept));
                }
                other => written.push(other),
            }
        }
        Ok(written)
    }

    /// Writes a node and its modified descendants, splitting them as needed. Returns the elements
    /// for the parent.
    fn write(&mut self, node: Node<'a>) -> io::Result<Vec<Item<'a>>> {
        let mut refs = Vec::new();
        match node.body {
            Body::Leaf(items) if node.fit == Fit::Whole => refs.push(self.page(true, &items)?),
            Body::Leaf(items) => self.cut(true, &items, &mut refs)?,
            Body::Branch(children) => {
                let mut items = Vec::with_capacity(children.len());
                for child in children {
                    match child {
                        Child::Kept(item) => items.push(item),
                        Child::New(node) => items.extend(self.write(node)?),
                    }
                }
                self.cut(false, &items, &mut refs)?;
            }
        }
        Ok(refs)
    }

    /// Writes `items` as one or more nodes, and appends their parent elements to `refs`. If the
    /// items do not fit into one page, each node is filled to `fill`, and the last node gets the
    /// rest.
    fn cut(&mut self, leaf: bool, items: &[Item<'a>], refs: &mut Vec<Item<'a>>) -> io::Result<()> {
        let page_size = self.out.page_size;
        let least = if leaf { 1 } else { 2 };
        let mut rest = items;
        let mut left = node_size(leaf, items);
        loop {
            let mut count = rest.len();
            if left > page_size && rest.len() >= 2 * least {
                let mut size = OVERHEAD;
                for (i, item) in rest.iter().enumerate() {
                    // Once a node exceeds the fill target, fill its last page, which is allocated
                    // anyway.
                    let full = if size <= self.fill {
                        self.fill
                    } else {
                        size.next_multiple_of(page_size)
                    };
                    if i >= least && size + item.size(leaf) > full {
                        count = i.min(rest.len() - least);
                        break;
                    }
                    size += item.size(leaf);
                }
            }
            let (now, later) = rest.split_at(count);
            refs.push(self.page(leaf, now)?);
            left -= node_size(leaf, now) - OVERHEAD;
            if later.is_empty() {
                return Ok(());
            }
            rest = later;
        }
    }

    /// Writes one node, and returns the item for its parent.
    fn page(&mut self, leaf: bool, items: &[Item<'a>]) -> io::Result<Item<'a>> {
        Ok(Item::child(items.first().map_or(&[], |item| item.key), self.out.page(leaf, items)?))
    }

    /// Applies `ops` to a leaf. Returns the new items, whether anything changed, and whether any
    /// item was deleted.
    fn merge_leaf(
        &self,
        page: Option<Page<'a>>,
        ops: &[Op<'a>],
    ) -> io::Result<(Vec<Item<'a>>, bool, bool)> {
        let count = page.map_or(0, |page| page.count);
        let mut items = Vec::with_capacity(count + ops.len());
        let mut at = 0;
        let mut changed = false;
        let mut shrunk = false;
        for op in ops {
            let mut old = None;
            if let Some(page) = page.filter(|page| at < page.count) {
                let (i, found) = if page.key(count - 1)? < op.key {
                    (count, false)
                } else {
                    page.search(op.key, at)?
                };
                self.take(&page, at..i, &mut items)?;
                at = i;
                if found && !matches!(op.act, Action::Move) {
                    old = Some(page.entry(i)?);
                    at += 1;
                }
            }
            match op.act {
                Action::Move => changed = true,
                Action::Delete => {
                    // A bucket cannot be deleted like a key, and no caller does that.
                    check_kind(page, old.map(|e| e.flags), 0)?;
                    shrunk |= old.is_some();
                    changed |= old.is_some();
                }
                Action::Put(flags, value) => {
                    check_kind(page, old.map(|e| e.flags), flags)?;
                    changed = true;
                    items.push(Item { key: op.key, value, word: u64::from(flags), sum: None });
                }
            }
        }
        if let Some(page) = page {
            self.take(&page, at..count, &mut items)?;
        }
        Ok((items, changed, shrunk))
    }

    /// Copies rows of a leaf unchanged. A damaged value in the `key` bucket is recorded and copied
    /// with its old checksum, because it must not block writes on a member that has no other copy.
    fn take(
        &self,
        page: &Page<'a>,
        range: std::ops::Range<usize>,
        to: &mut Vec<Item<'a>>,
    ) -> io::Result<()> {
        let trailer = Trailer::of(page);
        for i in range {
            let entry = match self.findings.note(self.view.require.row(page, i)) {
                Err(e) if Damage::of(&e).is_some_and(|damage| damage.row.is_some()) => {
                    page.entry(i)?
                }
                entry => entry?,
            };
            let sum = trailer.and_then(|trailer| trailer.row(i));
            to.push(Item { key: entry.key, value: entry.value, word: u64::from(entry.flags), sum });
        }
        Ok(())
    }
}

/// Copies a range of a branch's children unchanged.
fn keep<'a>(
    page: &Page<'a>,
    range: std::ops::Range<usize>,
    to: &mut Vec<Child<'a>>,
) -> io::Result<()> {
    for i in range {
        to.push(Child::Kept(Item::child(page.key(i)?, page.child(i)?)));
    }
    Ok(())
}

fn check_kind(page: Option<Page<'_>>, old: Option<u32>, new: u32) -> io::Result<()> {
    match old {
        Some(old) if old & IS_BUCKET != new & IS_BUCKET => {
            Err(damaged(page.map_or(0, |p| p.id), "a key and a bucket of the same name"))
        }
        _ => Ok(()),
    }
}
