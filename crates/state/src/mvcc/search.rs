//! Range requests on the published store, answered in steps between which nothing is locked, so
//! that a thread can serve other requests. All steps read at one revision, which the search holds.

use std::io;
use std::mem::take;
use std::sync::Arc;

use etch_api::Error;
use etch_api::pb::etcdserverpb::RangeRequest;
use etch_api::range::KeyRange;

use super::holds::Hold;
use super::read::{ATTEMPTS, Pinned, ReadError, Reading, View as _, resolve};
use super::reply::{Body, Items, RangeReply, field_len};
use super::select::{Item, Query, Selection, passes};
use super::store::{Found, Store, WALK};
use super::tree::Tree;
use super::{Event, Paging};

/// The result of one step of a range request.
#[derive(Debug)]
pub enum Searched {
    /// The search is complete, with this response.
    Found(RangeReply),
    /// The range request is not complete. `Search::resume` runs its next step.
    More(Box<Search>),
}

/// The state of a range request that takes more than one step.
#[derive(Debug)]
pub struct Search {
    request: RangeRequest,
    range: KeyRange,
    at: i64,
    /// The maximum number of keys per step.
    step: usize,
    progress: Progress,
    /// How often this range request has been started, counting from 1. It restarts if its revision is removed
    /// meanwhile.
    attempt: usize,
    _hold: Hold,
}

/// The partial result of a request.
#[derive(Debug)]
struct Progress {
    selection: Selection,
    /// The selected versions that were found among the recent changes in memory, in response order.
    recent: Vec<Arc<Event>>,
    /// The last step needed a value that is not in the page cache.
    is_cold: bool,
}

impl Store {
    /// Runs a range request to completion, at the published revision or an older one. It is validated by
    /// [`check_range`](crate::txn::check_range), not here.
    pub fn range(&self, request: &RangeRequest) -> Result<RangeReply, ReadError> {
        let mut searched = self.search(request)?;
        loop {
            searched = match searched {
                Searched::Found(reply) => return Ok(reply),
                Searched::More(search) => search.resume(self)?,
            }
        }
    }

    /// Starts a range request and runs its first step. Most requests need no other.
    pub fn search(&self, request: &RangeRequest) -> Result<Searched, ReadError> {
        self.search_by(request, WALK)
    }

    /// Like [`search`](Self::search), with `step` keys per step.
    pub(super) fn search_by(
        &self,
        request: &RangeRequest,
        step: usize,
    ) -> Result<Searched, ReadError> {
        self.stats().ranges.add(1);
        self.read(Reading::Inline, |view| begin(view, request, step, 1))
    }
}

fn begin(
    view: &Pinned<'_>,
    request: &RangeRequest,
    step: usize,
    attempt: usize,
) -> Result<Searched, ReadError> {
    let at = resolve(view, request.revision)?;
    let range = KeyRange::new(request.key.clone(), request.range_end.clone());
    if let Some(reply) = single(view, request, &range, at) {
        return Ok(Searched::Found(reply));
    }
    let query = Query { step, ..Query::new(request, &range, at) };
    let mut progress =
        Progress { selection: Selection::new(view, query), recent: Vec::new(), is_cold: false };
    if let Some(reply) = progress.step(view, query)? {
        return Ok(Searched::Found(reply));
    }
    let request = request.clone();
    let _hold = view.store.holds.hold(|| at);
    Ok(Searched::More(Box::new(Search { request, range, at, step, progress, attempt, _hold })))
}

impl Search {
    /// Whether the next step may block on the disk. This happens only if a sort by value needs a
    /// version that is not cached.
    pub fn is_cold(&self) -> bool {
        self.progress.is_cold
    }

    /// Runs the next step. If the search's revision was compacted despite its hold, a request for a
    /// given revision fails, and one for the latest revision restarts.
    pub fn resume(mut self: Box<Self>, store: &Store) -> Result<Searched, ReadError> {
        let paging = if self.is_cold() { Paging::Wait } else { Paging::Refuse };
        let Self { request, range, at, step, progress, attempt, .. } = &mut *self;
        let query = Query { step: *step, ..Query::new(request, range, *at) };
        let reply = progress.step(&store.view(paging.into()), query);
        if store.holds.is_intact(*at) {
            Ok(reply
                .inspect_err(|error| store.report(error))?
                .map_or(Searched::More(self), Searched::Found))
        } else if *attempt < ATTEMPTS {
            store.read(Reading::Inline, |view| begin(view, request, *step, *attempt + 1))
        } else {
            Err(Error::Compacted.into())
        }
    }
}

impl Progress {
    /// Runs one step of a range request. The last step returns the reply, which is valid only if the caller then finds
    /// that no compaction has removed the revision that was read.
    ///
    /// A change leaves the in-memory tail only after it is committed, so a version that is not in the tail is in every
    /// later B+tree snapshot.
    fn step(&mut self, view: &Pinned<'_>, query: Query<'_>) -> io::Result<Option<RangeReply>> {
        let selection = &mut self.selection;
        let known = selection.items.len();
        let more = selection.step(view, query);
        self.is_cold = more.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        if self.is_cold {
            return Ok(None);
        }
        let more = more?;
        let mut tree = None;
        if !selection.items.is_empty() {
            let recent = view.store.recent();
            let boundary = recent.first().unwrap_or(i64::MAX);
            let new = selection.items.range(known..).flatten();
            let new = new.filter(|item| item.revision.main >= boundary);
            self.recent.extend(
                new.map(|item| recent.get(item.revision).expect("the tail has no gaps").clone()),
            );
            if !more && self.recent.len() < selection.kvs {
                tree = Some(Tree::new(view.store.backend.snapshot()));
            }
        }
        if more {
            return Ok(None);
        }
        let body = if !selection.keys.is_empty() {
            Body::Keys(take(&mut selection.keys))
        } else if !selection.items.is_empty() {
            let items = take(&mut selection.items);
            let recent = take(&mut self.recent);
            Body::Items(Box::new(Items::new(items, recent, tree)))
        } else {
            Body::Empty
        };
        let numbers = (selection.revision, selection.count as i64, selection.more);
        Ok(Some(RangeReply::new(numbers, query.at, (selection.kvs, selection.kvs_len), body)))
    }
}

/// The fast path for a plain get of one key: one lookup in the index and one in the tail.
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
        // If the version is damaged, fall back to the general path, which reports the error.
        view.store.unknown.check_numbers(&version).ok()?;
        return Some(reply(1, (0, 0), Body::Empty));
    }
    let item = Item::from(&version);
    let body = match view.store.find(item.revision) {
        Found::Recent(event) => Body::Recent(event.shared_kv()),
        Found::Tree(tree) => Body::Tree(tree, item),
    };
    Some(reply(1, (1, field_len(item.size)), body))
}
