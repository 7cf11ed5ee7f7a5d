//! State that a connection shares with its responders and streams: the streams, the number of calls, the
//! counters.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::task::Waker;

use crate::admission::Admission;
use crate::call::{Handler, Peer};
use crate::codec::Mux;
use crate::codec::streams::remember;
use crate::deadline::Deadlines;
use crate::limits::Limits;
use crate::stats::Stats;
use crate::status::{Code, Status};

/// The shared state of a connection.
pub(crate) struct Shared {
    pub(crate) limits: Rc<Limits>,
    pub(crate) peer: Rc<Peer>,
    pub(crate) admission: Admission,
    handler: Rc<dyn Handler>,
    mux: RefCell<Mux>,
    /// The unary calls that have a deadline.
    pub(crate) deadlines: RefCell<Deadlines>,
    calls: Cell<u32>,
    /// The number of calls that only wait, such as watches.
    waiting: Cell<u32>,
    /// The number of open HTTP requests that are not gRPC.
    pages: Cell<u32>,
    partial: Cell<usize>,
    /// A graceful shutdown has begun.
    is_draining: Cell<bool>,
    /// The waker of the task that runs the connection.
    task: RefCell<Option<Waker>>,
    /// The task is running or scheduled, so it needs no wake-up.
    awake: Cell<bool>,
}

impl Shared {
    pub(crate) fn new<H: Handler>(limits: Rc<Limits>, peer: Peer, handler: Rc<H>) -> Shared {
        Shared {
            mux: RefCell::new(Mux::new(limits.clone())),
            admission: Admission::new(&limits),
            limits,
            peer: Rc::new(peer),
            handler,
            deadlines: RefCell::default(),
            calls: Cell::new(0),
            waiting: Cell::new(0),
            pages: Cell::new(0),
            partial: Cell::new(0),
            is_draining: Cell::new(false),
            task: RefCell::default(),
            awake: Cell::new(true),
        }
    }

    /// Runs `ask` on the codec, and wakes the connection if that produced output. `ask` must not call the handler.
    pub(crate) fn mux<T>(&self, ask: impl FnOnce(&mut Mux) -> T) -> T {
        let mut mux = self.mux.borrow_mut();
        let (pending_before, ring_before) = mux.work();
        let answer = ask(&mut mux);
        let (pending, ring) = mux.work();
        let has_more_output = pending > pending_before || ring > ring_before;
        if has_more_output && !self.awake.replace(true) {
            drop(mux);
            if let Some(task) = &*self.task.borrow() {
                task.wake_by_ref();
            }
        }
        answer
    }

    /// Runs `ask` on the codec without waking the connection's task, for use by that task itself.
    pub(crate) fn mux_no_wake<T>(&self, ask: impl FnOnce(&mut Mux) -> T) -> T {
        ask(&mut self.mux.borrow_mut())
    }

    /// Marks the task as running: no wake-up is needed until [`Shared::sleep`].
    pub(crate) fn run(&self, task: &Waker) {
        remember(&mut self.task.borrow_mut(), task);
        self.awake.set(true);
    }

    /// Marks the connection's task as idle, so that new output wakes it. Called just before the
    /// task writes.
    pub(crate) fn sleep(&self) {
        self.awake.set(false);
    }

    /// Returns the number of gRPC calls whose response is not finished.
    pub(crate) fn calls(&self) -> u32 {
        self.calls.get()
    }

    /// Returns the number of open requests, not counting the gRPC streams that only wait for events,
    /// such as watches.
    pub(crate) fn requests(&self) -> u32 {
        self.calls.get() - self.waiting.get() + self.pages.get()
    }

    /// Returns whether any gRPC stream is open that only waits for events.
    pub(crate) fn has_waiting_streams(&self) -> bool {
        self.waiting.get() > 0
    }

    pub(crate) fn stats(&self) -> &Stats {
        self.handler.stats()
    }

    /// Counts a message of `len` bytes that was accepted for sending.
    pub(crate) fn count_sent(&self, len: usize) {
        self.stats().count_sent(len);
        self.mux.borrow_mut().sent.messages += 1;
    }

    pub(crate) fn call_began(&self) {
        self.calls.set(self.calls.get() + 1);
        self.stats().calls.add(1);
        self.stats().calls_in_flight.add(1);
    }

    /// Records that an open call is a stream that only waits for events, such as a watch.
    pub(crate) fn call_waits(&self) {
        self.waiting.set(self.waiting.get() + 1);
    }

    pub(crate) fn call_ended(&self, only_waited: bool) {
        self.calls.set(self.calls.get() - 1);
        self.waiting.set(self.waiting.get() - u32::from(only_waited));
        self.stats().calls_in_flight.sub(1);
        self.wake_for_drain();
    }

    pub(crate) fn page_began(&self) {
        self.pages.set(self.pages.get() + 1);
    }

    pub(crate) fn page_ended(&self) {
        self.pages.set(self.pages.get() - 1);
        self.wake_for_drain();
    }

    /// Begins a graceful shutdown.
    pub(crate) fn drain(&self) {
        self.is_draining.set(true);
        self.mux(|mux| mux.drain());
    }

    /// Wakes the connection's task during a graceful shutdown, so that it reports the end of a
    /// request. A canceled call produces no output that would wake the task.
    fn wake_for_drain(&self) {
        if self.is_draining.get()
            && let Some(task) = &*self.task.borrow()
        {
            task.wake_by_ref();
        }
    }

    /// Whether incomplete messages exceed their memory limit.
    fn partial_is_full(&self) -> bool {
        let ours = self.partial.get();
        let limits = &self.limits;
        let all = self.stats().partial_bytes.get() as usize;
        ours > limits.max_partial_bytes
            || (all > limits.max_partial_bytes_all && ours > limits.fair_partial_bytes)
            || all > 2 * limits.max_partial_bytes_all
    }
}

/// A guard that counts the buffered bytes of one call's incomplete message against the memory
/// limits.
pub(crate) struct Held {
    shared: Rc<Shared>,
    bytes: usize,
}

impl Held {
    pub(crate) fn new(shared: Rc<Shared>) -> Held {
        Held { shared, bytes: 0 }
    }

    /// Sets the number of buffered bytes; fails if that exceeds the limit.
    pub(crate) fn set(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes == self.bytes {
            return Ok(());
        }
        let before = self.bytes;
        let grows = bytes > self.bytes;
        self.bytes = bytes;
        self.shared.partial.set(self.shared.partial.get() - before + bytes);
        let stats = self.shared.stats();
        stats.partial_bytes.sub(before as u64);
        stats.partial_bytes.add(bytes as u64);
        if grows && self.shared.partial_is_full() {
            let text = "too many bytes of unfinished requests";
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        Ok(())
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        // Release the counted bytes. This cannot fail, because only growth is checked against the
        // limit.
        let _ = self.set(0);
    }
}

/// A guard that counts the connection as open in the metrics. Dropping the guard closes all streams
/// and wakes the tasks that wait for them.
pub(crate) struct Open(Rc<Shared>);

impl Open {
    pub(crate) fn new(shared: Rc<Shared>) -> Open {
        shared.stats().connections_opened.add(1);
        shared.stats().connections.add(1);
        Open(shared)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        // Responders and streams may outlive the connection; their output is discarded.
        self.0.mux.borrow_mut().close();
        self.0.stats().connections.sub(1);
    }
}
