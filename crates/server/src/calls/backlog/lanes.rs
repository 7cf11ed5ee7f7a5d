//! Decides when a large read may start: when the reads before it do not keep the thread busy.
//!
//! A read counts as busy while it takes a step in each round of the event loop, or waits for a processor. A read
//! that waits for its client or for the disk does not count, so a slow reader holds up nobody. Reads of different
//! sizes have their own lanes, so small reads pass large ones, and the largest reads still get a turn.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use etch_api::KeyRange;
use etch_api::pb::etcdserverpb::request_op::Request;
use etch_api::pb::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use etch_overload::{Order, Queue};
use etch_state::mvcc::Store;
use etch_state::txn::stops_at_limit;
use tokio::sync::Notify;

use super::WaitingRead;

/// The lowest cost of a read in each lane. A cheaper read never waits.
const LANES: [u64; 3] = [64 << 10, 1 << 20, 16 << 20];
/// A lane starts reads until the busy ones have this total cost. One read counts for at most half of it.
const BUSY_COST_MAX: u64 = 1 << 20;
/// The cost of visiting one key in the index, in bytes of a response.
const KEY_COST: u64 = 64;

/// Estimates the work of a range from the sums in the index, in bytes of a response. Returns `None` if the range is
/// too small to wait.
#[inline]
pub fn cost(store: &Store, request: &RangeRequest) -> Option<u64> {
    Some(range_cost(store, request)).filter(|cost| *cost >= LANES[0])
}

/// Like [`cost`], for the ranges of a transaction.
pub fn txn_cost(store: &Store, request: &TxnRequest) -> Option<u64> {
    Some(branches_cost(store, request)).filter(|cost| *cost >= LANES[0])
}

/// Like [`cost`], for the history of a range from the revision `from` on.
pub fn history_cost(store: &Store, range: &KeyRange, from: i64) -> Option<u64> {
    let (usage, revision) = (store.usage(range), store.revision());
    // The range's versions were written in at most this many revisions. Assume that those were the latest ones.
    let revisions = usage.versions.min(revision.cast_unsigned()).max(1);
    let unread = u64::try_from(revision + 1 - from).ok()?.min(revisions);
    let cost = (usage.bytes + usage.versions * KEY_COST) / revisions * unread;
    Some(cost).filter(|cost| *cost >= LANES[0])
}

#[inline]
fn range_cost(store: &Store, request: &RangeRequest) -> u64 {
    if request.range_end.is_empty() || request.count_only {
        return 0;
    }
    let usage = store.usage(&KeyRange::new(request.key.clone(), request.range_end.clone()));
    let limit = u64::try_from(request.limit).ok().filter(|limit| *limit > 0);
    let answered = limit.map_or(usage.keys, |limit| limit.min(usage.keys));
    let visited = if stops_at_limit(request) { answered } else { usage.keys };
    let each = if request.keys_only { 0 } else { usage.live_bytes / usage.keys.max(1) };
    visited * KEY_COST + answered * each
}

fn branches_cost(store: &Store, request: &TxnRequest) -> u64 {
    let of = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => range_cost(store, range),
        Some(Request::RequestTxn(txn)) => branches_cost(store, txn),
        _ => 0,
    };
    let branch = |ops: &[RequestOp]| ops.iter().map(of).fold(0, u64::saturating_add);
    branch(&request.success).max(branch(&request.failure))
}

/// The lanes of one network thread. The last lane is for watches, so that a storm of lists does not hold them up.
pub struct Lanes([Rc<Lane>; LANES.len() + 1]);

impl Lanes {
    /// Creates the lanes. `changed` is notified when a read no longer holds its place.
    pub fn new(changed: &Rc<Notify>) -> Self {
        Self(std::array::from_fn(|_| {
            Rc::new(Lane {
                queue: RefCell::new(Queue::new(Order::NewestFirst)),
                round: Cell::new(1),
                stepped: Cell::new([0; 2]),
                held: Cell::new(0),
                changed: Rc::clone(changed),
            })
        }))
    }

    /// The lane for a read with this cost.
    pub fn of(&self, cost: u64) -> &Rc<Lane> {
        &self.0[LANES.iter().rposition(|lowest| cost >= *lowest).unwrap_or(0)]
    }

    /// The lane for the watch streams that are behind.
    pub fn watches(&self) -> &Rc<Lane> {
        &self.0[LANES.len()]
    }

    pub fn iter(&self) -> impl Iterator<Item = &Rc<Lane>> {
        self.0.iter()
    }
}

/// The waiting and the busy reads of about one size.
pub struct Lane {
    pub queue: RefCell<Queue<WaitingRead>>,
    /// The number of the current round. Rounds are counted only while a read waits.
    round: Cell<u64>,
    /// The weight of the reads that have taken a step in this round, and in the previous round. One round would not
    /// do, because the order of the tasks differs between rounds.
    stepped: Cell<[u64; 2]>,
    /// The weight of the reads that [hold](Place::hold) their places.
    held: Cell<u64>,
    changed: Rc<Notify>,
}

impl Lane {
    /// Whether a new read may start at once.
    pub fn is_open(&self) -> bool {
        self.has_room() && !self.queue.borrow().has_next()
    }

    /// Whether the next waiting read may start.
    pub fn has_room(&self) -> bool {
        let [current, previous] = self.stepped.get();
        current.max(previous) + self.held.get() < BUSY_COST_MAX
    }

    /// Whether the end of a round may make room for a waiting read.
    pub fn needs_round(&self) -> bool {
        self.stepped.get() != [0; 2] && self.queue.borrow().has_next()
    }

    pub fn end_round(&self) {
        self.round.update(|round| round + 1);
        self.stepped.update(|[current, _]| [0, current]);
    }

    /// Starts a read with this cost.
    pub fn place(self: &Rc<Self>, cost: u64) -> Rc<Place> {
        let place = Rc::new(Place {
            lane: Rc::clone(self),
            weight: cost.min(BUSY_COST_MAX / 2),
            began: Instant::now(),
            round: Cell::new(0),
            is_held: Cell::new(false),
        });
        place.step();
        place
    }
}

/// A large read that has started. Keep it until the response is produced.
pub struct Place {
    lane: Rc<Lane>,
    weight: u64,
    pub began: Instant,
    /// The last round in which the read has taken a step.
    round: Cell<u64>,
    is_held: Cell<bool>,
}

impl Place {
    /// Records that the read uses the thread in this round.
    pub fn step(&self) {
        let round = self.lane.round.get();
        if self.round.replace(round) != round {
            self.lane.stepped.update(|[current, previous]| [current + self.weight, previous]);
        }
    }

    /// Counts the read as busy without steps, while it is in the queue of searches or on a blocking thread.
    pub fn hold(&self) {
        if !self.is_held.replace(true) {
            self.lane.held.update(|weight| weight + self.weight);
        }
    }

    /// Ends a hold.
    pub fn release(&self) {
        if self.is_held.replace(false) {
            self.lane.held.update(|weight| weight - self.weight);
            self.lane.changed.notify_one();
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let now = Instant::now();
        self.lane.queue.borrow_mut().record(now, now - self.began);
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: u64 = 5 << 20;

    #[test]
    fn only_reads_that_work_hold_up_reads_of_their_size() {
        let lanes = Lanes::new(&Rc::default());
        let lane = lanes.of(LIST);
        let (fast, slow) = (lane.place(LIST), lane.place(LIST));
        let rounds = |working: &[&Rc<Place>]| {
            for _ in 0..3 {
                lane.end_round();
                working.iter().for_each(|place| place.step());
            }
        };
        rounds(&[&fast, &slow]);
        assert!(!lane.is_open());
        assert!(lanes.of(LIST / 10).is_open() && lanes.of(LIST * 10).is_open());
        rounds(&[&fast, &fast]);
        assert!(lane.is_open(), "one client has stopped reading");
        slow.hold();
        rounds(&[&fast]);
        assert!(!lane.is_open());
        drop(slow);
        assert!(lane.is_open());
    }
}
