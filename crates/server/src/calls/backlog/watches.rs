//! Lets watch streams that are far behind wait like large reads, but only during an overload.
//!
//! A watcher keeps what it has received, and streams that advance together share their reads of history. So all
//! streams normally advance together. Once clients give up streams that are behind, only a few streams advance at a
//! time, and these streams catch up before their clients leave.

use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use etch_overload::Ticket;
use etch_rpc::CallInfo;
use etch_state::watch::StreamState;

use super::lanes::{self, Place};
use super::{WaitingRead, connection};
use crate::calls::NetThreadState;

/// A stream asks for a new place after this time, because heavy writes can keep a watcher behind for ever.
const PLACE_TIME: Duration = Duration::from_secs(1);

/// The watch streams of one thread that are behind, by their tokens.
#[derive(Default)]
pub struct Watches(RefCell<HashMap<u64, Behind>>);

struct Behind {
    since: Instant,
    ticket: Option<Ticket>,
    place: Option<Rc<Place>>,
}

impl NetThreadState {
    /// Wakes a stream that is behind when it may read history. Call [`Self::watch_woken`] after each wait.
    pub fn watch_is_behind(&self, stream: u64, info: &CallInfo, state: &StreamState) {
        let now = Instant::now();
        let lane = self.backlog.lanes.watches();
        let mut all = self.backlog.watches.0.borrow_mut();
        let behind = all.entry(stream).or_insert(Behind { since: now, ticket: None, place: None });
        if behind.ticket.is_some() {
            return;
        }
        behind.place.take_if(|place| now - place.began >= PLACE_TIME);
        if behind.place.is_none()
            && lane.queue.borrow().is_overloaded(now)
            && let Some((range, from)) = state.next_behind()
            && let Some(cost) = lanes::history_cost(&self.member.store, range, from)
        {
            if !lane.is_open() {
                let read = WaitingRead::Watch(stream, cost);
                behind.ticket =
                    Some(lane.queue.borrow_mut().push(now, connection(info), None, read));
                return self.backlog.changed.notify_one();
            }
            behind.place = Some(lane.place(cost));
        }
        behind.place.iter().for_each(|place| place.hold());
        self.catch_ups.join(stream);
    }

    /// Ends the wait of a stream. The stream does not hold its place yet, because it may be waiting for its client.
    pub(super) fn start_watch(&self, stream: u64, place: Rc<Place>) {
        if let Some(behind) = self.backlog.watches.0.borrow_mut().get_mut(&stream) {
            (behind.ticket, behind.place) = (None, Some(place));
            self.catch_ups.join(stream);
        }
    }

    /// Records that a stream that is behind uses the thread, and may then wait for its client or for the disk.
    pub fn watch_woken(&self, stream: u64) {
        if let Some(Behind { place: Some(place), .. }) =
            self.backlog.watches.0.borrow().get(&stream)
        {
            place.step();
            place.release();
        }
    }

    /// Forgets a stream that is no longer behind: it has caught up, or else its client has given up.
    pub fn watch_ended(&self, stream: u64, has_caught_up: bool) {
        let Some(behind) = self.backlog.watches.0.borrow_mut().remove(&stream) else { return };
        let now = Instant::now();
        let mut queue = self.backlog.lanes.watches().queue.borrow_mut();
        if let Some(ticket) = behind.ticket {
            if queue.is_overloaded(now) {
                self.member.metrics.server.overload_failures.inc();
            }
            queue.remove(now, ticket);
        } else if !has_caught_up {
            queue.record_abandoned(now, now - behind.since);
        }
        // Dropping the place borrows the queue.
        drop(queue);
    }
}
