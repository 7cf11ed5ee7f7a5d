//! Range requests on the published store, answered in steps between which nothing is locked, so that a thread can see to
//! others. All steps read at one revision. Not here: what is selected (`select`), sending the reply (`reply`).

use std::io;
use std::mem::take;
use std::sync::Arc;

use etch_api::Error;
use etch_api::pb::etcdserverpb::RangeRequest;
use etch_api::range::KeyRange;

use super::read::{Pinned, ReadError, View as _};
use super::reply::{Body, Items, RangeReply, field_len};
use super::select::{Item, Query, Selection, passes};
use super::store::{Found, Store, WALK};
use super::tree::Tree;
use super::{Event, Paging};

/// What a step came to.
#[derive(Debug)]
pub enum Searched {
    /// The reply.
    Found(RangeReply),
    /// There is more to do.
    More(Box<Search>),
}

/// A request that takes more than one step.
#[derive(Debug)]
pub struct Search {
    request: RangeRequest,
    range: KeyRange,
    at: i64,
    /// Keys of a step, at the most.
    step: usize,
    progress: Progress,
}

/// What is found of a request so far.
#[derive(Debug)]
struct Progress {
    selection: Selection,
    /// Those of the versions that were among the newest changes, in their order.
    recent: Vec<Arc<Event>>,
}

impl Store {
    /// Answers a range request at the published revision or at an older one, in one go. The request's checks are
    /// [`check_range`](crate::txn::check_range)'s.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, ReadError> {
        self.stats().ranges.add(1);
        self.find_all(request)
    }

    /// Takes the first step of the same, which is the only one for most requests.
    pub fn search(&self, request: &RangeRequest) -> Result<Searched, ReadError> {
        self.search_by(request, WALK)
    }

    /// The same in steps of so many keys.
    pub(super) fn search_by(
        &self,
        request: &RangeRequest,
        step: usize,
    ) -> Result<Searched, ReadError> {
        self.stats().ranges.add(1);
        self.retry(request.revision, Paging::Wait, |view, at| Ok(begin(view, request, at, step)?))
    }

    fn find_all(&self, request: &RangeRequest) -> Result<RangeReply, ReadError> {
        self.retry(request.revision, Paging::Wait, |view, at| {
            let mut searched = begin(view, request, at, WALK)?;
            loop {
                searched = match searched {
                    Searched::Found(reply) => return Ok(reply),
                    Searched::More(search) => search.step(view)?,
                }
            }
        })
    }
}

fn begin(view: &Pinned<'_>, request: &RangeRequest, at: i64, step: usize) -> io::Result<Searched> {
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    if let Some(reply) = single(view, request, &range, at) {
        return Ok(Searched::Found(reply));
    }
    let query = Query { step, ..Query::new(request, &range, at) };
    let mut progress = Progress { selection: Selection::new(view, query), recent: Vec::new() };
    Ok(match progress.step(view, query)? {
        Some(reply) => Searched::Found(reply),
        None => {
            Searched::More(Box::new(Search { request: request.clone(), range, at, step, progress }))
        }
    })
}

impl Search {
    /// Takes the next step. Where a compaction has overtaken the revision that is read, a request that named it fails. One
    /// for the newest begins again, and in one go, so that this does not happen to it over and over.
    pub fn resume(self: Box<Self>, store: &Store) -> Result<Searched, ReadError> {
        let (request, at) = (self.request.clone(), self.at);
        let view =
            Pinned { store, revision: self.progress.selection.revision, paging: Paging::Wait };
        let searched = self.step(&view);
        if at >= store.compact_revision() {
            return Ok(searched?);
        }
        match request.revision {
            ..=0 => store.find_all(&request).map(Searched::Found),
            _ => Err(Error::Compacted.into()),
        }
    }

    fn step(mut self: Box<Self>, view: &Pinned<'_>) -> io::Result<Searched> {
        let Self { request, range, at, step, progress } = &mut *self;
        let query = Query { step: *step, ..Query::new(request, range, *at) };
        Ok(match progress.step(view, query)? {
            Some(reply) => Searched::Found(reply),
            None => Searched::More(self),
        })
    }
}

impl Progress {
    /// Takes a step; after the last there is the reply, which is good only if its revision is not compacted afterwards.
    ///
    /// A change is trimmed from the tail when a root of the B+tree has it: what a step does not find there is in any root
    /// that is taken later.
    fn step(&mut self, view: &Pinned<'_>, query: Query<'_>) -> io::Result<Option<RangeReply>> {
        let selection = &mut self.selection;
        let known = selection.items.len();
        let more = selection.step(view, query)?;
        let mut tree = None;
        if !selection.items.is_empty() {
            let recent = view.store.recent();
            let boundary = recent.tail.first().unwrap_or(i64::MAX);
            let new = selection.items.range(known..).flatten();
            let new = new.filter(|item| item.revision.main >= boundary);
            self.recent.extend(
                new.map(|item| {
                    recent.tail.get(item.revision).expect("the tail has no gaps").clone()
                }),
            );
            if !more && self.recent.len() < selection.kvs {
                tree = Some(Tree::new(recent.backend.snapshot()));
            }
        }
        if more {
            return Ok(None);
        }
        let body = if !selection.keys.is_empty() {
            Body::Keys(take(&mut selection.keys))
        } else if !selection.items.is_empty() {
            let (items, recent) = (take(&mut selection.items), take(&mut self.recent));
            Body::Items(Box::new(Items::new(items, recent, tree)))
        } else {
            Body::Empty
        };
        let numbers = (selection.revision, selection.count as i64, selection.more);
        Ok(Some(RangeReply::new(numbers, query.at, (selection.kvs, selection.kvs_len), body)))
    }
}

/// The reply for one key, unless the request wants it changed: one look in the index, one at the tail, and no list.
fn single(
    view: &Pinned<'_>,
    request: &RangeRequest,
    range: &KeyRange,
    at: i64,
) -> Option<RangeReply> {
    let KeyRange::Single(key) = range else { return None };
    if request.keys_only || request.count_only {
        return None;
    }
    let reply = |count, kvs, body| RangeReply::new((view.revision, count, false), at, kvs, body);
    let Some(version) = view.get(key, at) else { return Some(reply(0, (0, 0), Body::Empty)) };
    if !passes(request, &version) {
        return Some(reply(1, (0, 0), Body::Empty));
    }
    let item = Item::from(&version);
    let body = match view.store.find(item.revision) {
        Found::Recent(event) => Body::Recent(event.shared_kv()),
        Found::Tree(tree) => Body::Tree(tree, item),
    };
    Some(reply(1, (1, field_len(item.size)), body))
}
