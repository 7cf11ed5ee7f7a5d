//! Deadlines of unary calls. A call that the handler does not answer in time is ended here. One
//! timer serves the whole connection, and checks the calls at most once per [`CHECK_INTERVAL`].
//! Streaming calls have their own timers, in `stream`.

use std::rc::Rc;
use std::time::{Duration, Instant};

use slab::Slab;

use crate::codec::frame::Reason;
use crate::codec::streams::Key;
use crate::responder::Inner;
use crate::shared::Shared;
use crate::status::{Code, Status};

/// The minimum time between two scans for expired calls.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Tracks the deadlines of one connection's unary calls.
#[derive(Default)]
pub(crate) struct Deadlines {
    slots: Slab<Slot>,
    /// A lower bound of the earliest deadline.
    next: Option<Instant>,
    looked: Option<Instant>,
}

enum Slot {
    Open(Waits),
    /// The call has expired and was ended. The slot stays reserved until its owner releases it.
    Over,
    /// The call's response is being sent.
    Sending(Instant, Rc<Shared>, Key),
}

/// An expired call.
pub(crate) enum Open {
    /// The call has not been answered yet, and its request may be incomplete.
    Waits(Waits),
    /// The call's response is partly sent.
    Sending(Rc<Shared>, Key),
}

pub(crate) struct Waits {
    at: Instant,
    /// The request is complete, and the handler has it.
    whole: bool,
    inner: Inner,
}

impl Deadlines {
    pub(crate) fn insert(&mut self, at: Instant, inner: Inner) -> usize {
        self.put(at, Slot::Open(Waits { at, whole: false, inner }))
    }

    /// Registers a call whose response is being sent.
    pub(crate) fn sending(&mut self, at: Instant, shared: Rc<Shared>, key: Key) -> usize {
        self.put(at, Slot::Sending(at, shared, key))
    }

    /// Frees the slot of a response that was sent or abandoned.
    pub(crate) fn sent(&mut self, slot: usize) {
        self.slots.remove(slot);
    }

    fn put(&mut self, at: Instant, open: Slot) -> usize {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
        self.slots.insert(open)
    }

    /// Records that the request is complete.
    pub(crate) fn whole(&mut self, slot: usize) {
        if let Slot::Open(open) = &mut self.slots[slot] {
            open.whole = true;
        }
    }

    /// Returns the call in `slot`, or `None` if the call has expired and was ended.
    pub(crate) fn get(&mut self, slot: usize) -> Option<&mut Inner> {
        match &mut self.slots[slot] {
            Slot::Open(open) => Some(&mut open.inner),
            _ => None,
        }
    }

    /// Whether the call has expired.
    pub(crate) fn is_over(&self, slot: usize) -> bool {
        match &self.slots[slot] {
            Slot::Open(open) => open.at <= Instant::now(),
            _ => true,
        }
    }

    /// Frees `slot` and returns its call, so that the caller can answer it. Returns `None` if the
    /// call has expired and was ended.
    pub(crate) fn take(&mut self, slot: usize) -> Option<Inner> {
        match self.slots.remove(slot) {
            Slot::Open(open) => Some(open.inner),
            _ => None,
        }
    }

    /// Returns when to scan for expired calls next.
    pub(crate) fn next(&self) -> Option<Instant> {
        let next = self.next?;
        Some(self.looked.map_or(next, |looked| next.max(looked + CHECK_INTERVAL)))
    }

    /// Removes the expired calls, which the caller must end.
    pub(crate) fn over(&mut self, now: Instant) -> Vec<Open> {
        let mut over = Vec::new();
        if self.next().is_none_or(|next| next > now) {
            return over;
        }
        self.looked = Some(now);
        self.next = None;
        for (_, slot) in &mut self.slots {
            let at = match slot {
                Slot::Open(open) => open.at,
                Slot::Sending(at, ..) => *at,
                Slot::Over => continue,
            };
            if at > now {
                self.next = Some(self.next.map_or(at, |next| next.min(at)));
                continue;
            }
            match std::mem::replace(slot, Slot::Over) {
                Slot::Open(open) => over.push(Open::Waits(open)),
                Slot::Sending(_, shared, key) => over.push(Open::Sending(shared, key)),
                Slot::Over => {}
            }
        }
        over
    }
}

impl Open {
    /// Ends the expired call as Go's server does. If the request is incomplete, resets the stream
    /// and returns its key, so that the caller can free the request's buffers.
    pub(crate) fn end(self) -> Option<Key> {
        match self {
            Open::Waits(Waits { whole: true, inner, .. }) => {
                let status = Status::new(Code::DeadlineExceeded, "context deadline exceeded");
                inner.refuse(&status);
                None
            }
            Open::Waits(Waits { inner, .. }) => {
                inner.reset(Reason::CANCEL);
                Some(inner.key)
            }
            Open::Sending(shared, key) => {
                shared.mux(|mux| mux.reset(key, Reason::CANCEL));
                None
            }
        }
    }
}
