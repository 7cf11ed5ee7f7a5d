//! The response to a range. Its length is known before the first byte, and it is written in pieces
//! as there is room.

use std::collections::VecDeque;
use std::io;
use std::iter::Peekable;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use etch_api::wire;
use etch_disk::backend::{AT_ONCE, Paging};

use super::Event;
use super::read::View;
use super::select::Item;
use super::store::Store;
use super::tree::{Tree, corrupt};

const KVS: u32 = 2;
const MORE: u32 = 3;
const COUNT: u32 = 4;

impl Item {
    /// Reads the stored `KeyValue`, and checks its length.
    pub(crate) fn read(&self, view: &impl View) -> io::Result<Bytes> {
        let kv = view.value(self.revision)?;
        self.check(&kv).inspect_err(|error| view.store().report(error))?;
        Ok(kv)
    }

    /// Fails if the stored `KeyValue` has another length than the index recorded, from which the response length was
    /// computed.
    fn check(&self, kv: &[u8]) -> io::Result<()> {
        if kv.len() == self.size as usize {
            return Ok(());
        }
        Err(corrupt(self.revision, "is not as long as it was"))
    }
}

/// The unsent part of a range's response.
pub(super) enum Body {
    /// No key remains to be sent.
    Empty,
    /// One encoded `KeyValue` that is already in memory.
    Recent(Bytes),
    /// One version, to be read from this B+tree snapshot.
    Tree(Tree, Item),
    /// Several versions, in response order. Boxed to keep `Body` cheap to move, since most
    /// responses have one key.
    Items(Box<Items>),
    /// `kvs` fields that are encoded already, or the rest of one.
    Encoded(Bytes),
    /// The encoded `kvs` fields of a keys-only response, in blocks.
    Keys(VecDeque<Bytes>),
}

/// The versions of a response, and the sources of their values. The B+tree snapshot stays alive
/// until the last version is sent.
pub(super) struct Items {
    items: Blocks,
    /// The items that may not be in `tree`, in the items' order.
    recent: Peekable<std::vec::IntoIter<Arc<Event>>>,
    tree: Option<Tree>,
    /// Items whose read failed because a page was not cached. They are retried before the remaining
    /// items.
    deferred: VecDeque<(Item, Option<Arc<Event>>)>,
    /// The rest of a partly sent item.
    begun: Option<Bytes>,
}

/// An iterator over the versions of a range response. They are stored in blocks, so that memory is freed as they are
/// sent.
struct Blocks {
    block: std::vec::IntoIter<Item>,
    later: VecDeque<Vec<Item>>,
}

impl Iterator for Blocks {
    type Item = Item;

    fn next(&mut self) -> Option<Item> {
        loop {
            if let Some(item) = self.block.next() {
                return Some(item);
            }
            self.block = self.later.pop_front()?.into_iter();
        }
    }
}

/// The response to a range request, without its header.
pub struct RangeReply {
    /// The store's revision at the request, for the header.
    pub revision: i64,
    /// How many keys match, whatever the limit.
    pub count: i64,
    /// Whether more keys match than the limit allows.
    pub more: bool,
    /// How many keys are in the answer.
    pub kvs: usize,
    /// The revision that is read.
    pub(super) at: i64,
    len: usize,
    filled: usize,
    body: Body,
}

impl std::fmt::Debug for RangeReply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RangeReply")
            .field("revision", &self.revision)
            .field("count", &self.count)
            .field("more", &self.more)
            .field("kvs", &self.kvs)
            .field("encoded_len", &self.len)
            .finish_non_exhaustive()
    }
}

/// How many bytes a `kvs` field takes.
pub(super) fn field_len(size: u32) -> usize {
    wire::field_bytes_len(KVS, size as usize)
}

/// Appends the start of a `kvs` field.
pub(super) fn field_head(size: usize, out: &mut BytesMut) {
    wire::field_head(KVS, size, out);
}

impl RangeReply {
    /// A response at revision `at` with `kvs` keys, whose fields take `kvs_len` bytes.
    pub(super) fn new(
        (revision, count, more): (i64, i64, bool),
        at: i64,
        (kvs, kvs_len): (usize, usize),
        body: Body,
    ) -> Self {
        let len = kvs_len
            + wire::field_varint_len(MORE, u64::from(more))
            + wire::field_varint_len(COUNT, count as u64);
        Self { revision, count, more, kvs, at, len, filled: 0, body }
    }

    /// Length of the whole body: the encoded `RangeResponse` without its header.
    pub fn encoded_len(&self) -> usize {
        self.len
    }

    /// How many bytes are still to come.
    pub fn remaining(&self) -> usize {
        self.len - self.filled
    }

    /// Appends at most `max` bytes of the body, and returns whether more follow. After an error of the B+tree the
    /// response cannot be completed.
    pub fn fill(&mut self, out: &mut BytesMut, max: usize) -> io::Result<bool> {
        let max = max.min(self.remaining());
        out.reserve(max);
        let target = out.len() + max;
        let read = self.fill_kvs(out, target);
        self.filled += max - (target - out.len());
        if let Err(error) = read {
            self.tree().inspect(|tree| tree.report(&error));
            return Err(error);
        }
        self.trailer(out, target);
        Ok(self.filled < self.len)
    }

    /// Like [`fill`](Self::fill), but it never waits for the disk. At a page that is not cached it
    /// ends with an error of the kind `WouldBlock`: the bytes appended so far are valid, and the
    /// next call continues after them.
    pub fn fill_cached(&mut self, out: &mut BytesMut, max: usize) -> io::Result<bool> {
        let set_paging =
            |reply: &mut Self, paging| reply.tree().map(|tree| tree.set_paging(paging));
        set_paging(self, Paging::Refuse);
        let more = self.fill(out, max);
        set_paging(self, Paging::Wait);
        more
    }

    fn tree(&mut self) -> Option<&mut Tree> {
        match &mut self.body {
            Body::Items(items) => items.tree.as_mut(),
            Body::Tree(tree, _) => Some(tree),
            _ => None,
        }
    }

    fn fill_kvs(&mut self, out: &mut BytesMut, target: usize) -> io::Result<()> {
        match &mut self.body {
            Body::Items(items) => items.fill(out, target)?,
            Body::Encoded(bytes) => put_part(bytes, out, target),
            Body::Keys(blocks) => {
                while out.len() < target
                    && let Some(block) = blocks.front_mut()
                {
                    put_part(block, out, target);
                    if block.is_empty() {
                        blocks.pop_front();
                    }
                }
            }
            Body::Recent(kv) => self.body = begin(kv, out, target),
            Body::Tree(tree, item) => {
                let kv = tree.get(item.revision)?;
                item.check(kv)?;
                self.body = begin(kv, out, target);
            }
            Body::Empty => {}
        }
        Ok(())
    }

    /// Appends as much of the `more` and `count` fields, which follow the last key, as fits before
    /// `target`.
    fn trailer(&mut self, out: &mut BytesMut, target: usize) {
        if out.len() == target {
            return;
        }
        if self.remaining() <= target - out.len() && self.remaining() == self.trailer_len() {
            wire::field_varint(MORE, u64::from(self.more), out);
            wire::field_varint(COUNT, self.count as u64, out);
            self.filled = self.len;
            return;
        }
        let mut rest = BytesMut::new();
        wire::field_varint(MORE, u64::from(self.more), &mut rest);
        wire::field_varint(COUNT, self.count as u64, &mut rest);
        let sent = rest.len() - self.remaining();
        let part = &rest[sent..(sent + target - out.len()).min(rest.len())];
        out.put_slice(part);
        self.filled += part.len();
    }

    fn trailer_len(&self) -> usize {
        wire::field_varint_len(MORE, u64::from(self.more))
            + wire::field_varint_len(COUNT, self.count as u64)
    }

    /// The whole body at once.
    pub fn into_bytes(mut self) -> io::Result<Bytes> {
        let mut out = BytesMut::with_capacity(self.remaining());
        while self.fill(&mut out, usize::MAX)? {}
        Ok(out.freeze())
    }

    /// Switches to the B+tree's newest root, so that a slow reader does not block the reuse of pages. Returns false,
    /// and changes nothing, if the revision is compacted.
    pub fn renew(&mut self, store: &Store) -> bool {
        let at = self.at;
        let Some(tree) = self.tree() else { return true };
        let newest = Tree::new(store.backend().snapshot());
        // Checked after taking the root, so that any version missing from it is known to be compacted.
        if at < store.compact_revision() {
            return false;
        }
        *tree = newest;
        true
    }

    /// Copies the unsent part and releases the B+tree snapshot, for when [`renew`](Self::renew)
    /// fails.
    pub fn detach(&mut self) -> io::Result<()> {
        let rest = self.remaining().saturating_sub(self.trailer_len());
        let copied = match &mut self.body {
            Body::Items(items) => {
                let mut out = BytesMut::with_capacity(rest);
                items.fill(&mut out, rest)?;
                Body::Encoded(out.freeze())
            }
            Body::Tree(tree, item) => {
                let kv = tree.get(item.revision)?;
                item.check(kv)?;
                Body::Recent(Bytes::copy_from_slice(kv))
            }
            Body::Recent(_) | Body::Encoded(_) | Body::Keys(_) | Body::Empty => return Ok(()),
        };
        self.body = copied;
        Ok(())
    }
}

/// Moves the first bytes of `bytes` to `out`, until that is `target` long.
fn put_part(bytes: &mut Bytes, out: &mut BytesMut, target: usize) {
    let room = (target - out.len()).min(bytes.len());
    out.put_slice(&bytes.split_to(room));
}

/// Appends a version's field until `out` has `target` bytes, and returns the remainder.
fn begin(kv: &[u8], out: &mut BytesMut, target: usize) -> Body {
    if wire::field_bytes_len(KVS, kv.len()) <= target - out.len() {
        wire::field_bytes(KVS, kv, out);
        return Body::Empty;
    }
    let mut field = BytesMut::with_capacity(wire::field_bytes_len(KVS, kv.len()));
    wire::field_bytes(KVS, kv, &mut field);
    let mut field = field.freeze();
    put_part(&mut field, out, target);
    Body::Encoded(field)
}

impl Items {
    /// Creates a reader of `items`. `recent` has the versions that may not be committed to `tree`
    /// yet.
    pub fn new(items: VecDeque<Vec<Item>>, recent: Vec<Arc<Event>>, tree: Option<Tree>) -> Self {
        let items = Blocks { block: Vec::new().into_iter(), later: items };
        Self {
            items,
            recent: recent.into_iter().peekable(),
            tree,
            deferred: VecDeque::new(),
            begun: None,
        }
    }

    /// Appends items until `out` is `target` bytes long or all are there.
    pub fn fill(&mut self, out: &mut BytesMut, target: usize) -> io::Result<()> {
        if self.tree.as_ref().is_none_or(|tree| tree.paging() == Paging::Refuse) {
            return self.append(out, target);
        }
        // Reading ahead looks up each item once more, so it begins only at a page that is not cached.
        loop {
            self.set_paging(Paging::Refuse);
            let cached = self.append(out, target);
            self.set_paging(Paging::Wait);
            match cached {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            let requested = self.read_ahead();
            self.append(out, target.min(out.len() + requested))?;
            if out.len() == target || requested == 0 {
                return Ok(());
            }
        }
    }

    fn set_paging(&mut self, paging: Paging) {
        if let Some(tree) = &mut self.tree {
            tree.set_paging(paging);
        }
    }

    /// Starts to read the next items from the disk. Returns the length of their fields.
    fn read_ahead(&self) -> usize {
        let Some(tree) = &self.tree else { return 0 };
        let deferred = self.deferred.iter().map(|(item, _)| item);
        let unsent =
            deferred.chain(self.items.block.as_slice()).chain(self.items.later.iter().flatten());
        let count = tree.read_ahead_versions(unsent.clone().map(|item| item.revision));
        unsent.take(count).map(|item| field_len(item.size)).sum()
    }

    /// Like [`Items::fill`], but does not read ahead.
    fn append(&mut self, out: &mut BytesMut, target: usize) -> io::Result<()> {
        if let Some(begun) = &mut self.begun {
            put_part(begun, out, target);
            if !begun.is_empty() {
                return Ok(());
            }
            self.begun = None;
        }
        let mut reader = self.tree.as_ref().map(Tree::reader).transpose()?;
        let mut group = Vec::with_capacity(AT_ONCE);
        let mut older = Vec::with_capacity(AT_ONCE);
        loop {
            // Only items that begin before `target`, so that none but the last can be cut.
            let mut end = out.len();
            while end < target
                && group.len() < AT_ONCE
                && let Some((item, event)) = self.deferred.pop_front().or_else(|| {
                    let item = self.items.next()?;
                    Some((item, self.recent.next_if(|event| event.revision == item.revision)))
                })
            {
                if event.is_none() {
                    older.push(item.revision);
                }
                end += field_len(item.size);
                group.push((item, event));
            }
            if group.is_empty() {
                return Ok(());
            }
            let stored = reader.as_mut().map(|reader| reader.get(&older)).transpose();
            let stored = stored.inspect_err(|_| {
                group.drain(..).rev().for_each(|taken| self.deferred.push_front(taken));
            })?;
            let mut stored = stored.iter().flatten();
            older.clear();
            for (item, event) in group.drain(..) {
                let kv = match &event {
                    Some(event) => event.kv(),
                    None => stored.next().expect("an older item brought a root"),
                };
                item.check(kv)?;
                if let Body::Encoded(rest) = begin(kv, out, target) {
                    self.begun = Some(rest);
                }
            }
        }
    }
}
