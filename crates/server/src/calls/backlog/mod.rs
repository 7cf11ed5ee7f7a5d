//! The large reads and writes that wait unstarted on one network thread. [`etch_overload`] decides their order.
//! [`lanes`] decides when a read may start, and [`window`] when a write may start. Small calls do not wait.

pub mod lanes;
mod watches;
pub mod window;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use etch_api::{Error, Method, Status};
use etch_member::serving::Serving;
use etch_overload::{Order, PATIENCE_MIN, Queue};
use etch_rpc::{CallInfo, input_lag};
use tokio::sync::{Notify, oneshot};

use self::lanes::{Lane, Lanes, Place};
use self::watches::Watches;
use self::window::{Sent, Window};
use super::NetThreadState;
use super::unary::Call;

/// A write of at least this many bytes is large. A smaller write costs nearly as much to refuse as to serve.
const LARGE_WRITE_BYTES: usize = 1 << 10;
/// The most bytes of writes that start in one round of the event loop.
const ROUND_BYTES: u64 = 256 << 10;
/// A thread is behind with its input if requests wait longer than this in its sockets. Writes then start only in one
/// of [`ROUNDS_PER_START`] rounds, so that the backlog moves from the sockets to the queue, which knows the deadlines.
const INPUT_LAG_MAX: Duration = Duration::from_millis(20);
const ROUNDS_PER_START: u32 = 8;
/// The bytes of all waiting writes are limited to the memory limit divided by this number, within [`WAITING_BYTES`].
/// The node has the same bound for its proposals.
const WAITING_SHARE: u64 = 8;
const WAITING_BYTES: (u64, u64) = (8 << 20, 256 << 20);
/// How often the waiting calls are checked for their deadlines.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);
/// One of this many checks also looks for callers who have left, which costs much more.
const SWEEPS_PER_FULL_SWEEP: u64 = 5;
/// While writes are lost to an overload, a thread logs at most one slow call in this time.
const SLOW_LOG_INTERVAL: Duration = Duration::from_millis(200);

/// A call that waits, and the function that starts it.
pub struct Parked {
    call: Call,
    start: Box<Start>,
}

type Start = dyn FnOnce(&Rc<NetThreadState>, Call);

impl Parked {
    fn has_left(&mut self, waited: Duration) -> bool {
        // A client that closes only its sending side, and still reads, does so right after its request.
        let has_hung_up =
            || self.call.reply.asked().is_some_and(|asked| asked.peer.stop.has_hung_up());
        waited >= PATIENCE_MIN && has_hung_up() || self.call.reply.lost().is_some()
    }
}

/// A read that waits, with its cost.
pub enum WaitingRead {
    /// A range or a transaction.
    Call(Box<Parked>, u64),
    /// A `RangeStream`, which is refused by dropping the sender.
    Stream(oneshot::Sender<Rc<Place>>, u64),
    /// The token of a watch stream that is behind. It is never refused, and leaves the queue when it ends.
    Watch(u64, u64),
}

impl WaitingRead {
    fn has_left(&mut self, waited: Duration) -> bool {
        match self {
            Self::Call(parked, _) => parked.has_left(waited),
            Self::Stream(sender, _) => sender.is_closed(),
            Self::Watch(..) => false,
        }
    }
}

/// A write that waits. Its bytes count towards the total of the process until it is dropped.
struct WaitingWrite(Parked, HeldBytes);

struct HeldBytes {
    total: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The waiting calls of one network thread. The limit of each connection's calls bounds the number of reads.
pub struct Backlog {
    lanes: Lanes,
    watches: Watches,
    writes: RefCell<Queue<WaitingWrite>>,
    window: RefCell<Window>,
    /// When a slow call may be logged again during an overload.
    log_at: Cell<Instant>,
    /// Wakes [`NetThreadState::backlog_task`].
    changed: Rc<Notify>,
}

impl Default for Backlog {
    fn default() -> Self {
        let changed = Rc::default();
        let writes = RefCell::new(Queue::new(Order::Arrival));
        let log_at = Cell::new(Instant::now());
        Self {
            lanes: Lanes::new(&changed),
            watches: Watches::default(),
            writes,
            log_at,
            window: RefCell::default(),
            changed,
        }
    }
}

impl Backlog {
    /// Drops all waiting calls.
    pub fn clear(&self) {
        drop(self.writes.replace(Queue::new(Order::Arrival)));
        self.lanes.iter().for_each(|lane| drop(lane.queue.replace(Queue::new(Order::NewestFirst))));
    }

    /// Records that a request of this length is proposed. Pass the result to [`Backlog::write_ended`].
    #[inline]
    pub fn write_began(&self, len: usize) -> Option<Sent> {
        (len >= LARGE_WRITE_BYTES)
            .then(|| self.window.borrow_mut().send(Instant::now(), len as u64))
    }

    /// Records that the node has answered a large write.
    pub fn write_ended(&self, sent: Sent, has_succeeded: bool) {
        let now = Instant::now();
        let took = self.window.borrow_mut().end(now, sent, has_succeeded);
        let mut writes = self.writes.borrow_mut();
        writes.record(now, took);
        if writes.has_next() {
            self.changed.notify_one();
        }
    }

    /// Whether to log a slow call. In an overload nearly all calls are slow, and a line costs a fifth of a call.
    pub fn may_log_slow_call(&self) -> bool {
        let now = Instant::now();
        let may_log = now >= self.log_at.get() || !self.writes.borrow().is_overloaded(now);
        if may_log {
            self.log_at.set(now + SLOW_LOG_INTERVAL);
        }
        may_log
    }

    fn is_empty(&self) -> bool {
        self.writes.borrow().is_empty()
            && self.lanes.iter().all(|lane| lane.queue.borrow().is_empty())
    }
}

/// Identifies the connection of a call.
fn connection(info: &CallInfo) -> u64 {
    Rc::as_ptr(info.peer()).addr() as u64
}

/// The deadline of a call, less the time that the call has probably spent in its socket. That time is an estimate, so
/// it takes at most half of the timeout.
fn deadline(info: &CallInfo, now: Instant) -> Option<Instant> {
    info.deadline().map(|at| at - input_lag(now).min((at - now) / 2))
}

impl NetThreadState {
    /// Whether a request, which is not decoded yet, must wait in [`NetThreadState::park_write`]. A small write
    /// waits only behind the writes of its own connection.
    #[inline]
    pub fn write_must_wait(&self, call: &Call, info: &CallInfo, len: usize) -> bool {
        // invariant I13: a write may be passed only if this member would notice that its client has left.
        if !matches!(call.method, Method::Put | Method::Txn | Method::DeleteRange)
            || call.may_hang_up
        {
            return false;
        }
        let writes = self.backlog.writes.borrow();
        if len < LARGE_WRITE_BYTES {
            return writes.has_next() && writes.has_client(connection(info));
        }
        let now = Instant::now();
        writes.has_next() || input_lag(now) > INPUT_LAG_MAX || !self.has_room_for_write(now)
    }

    /// Writes wait only at a member that is ready. Otherwise they go on to the checks and timeouts for its state.
    fn has_room_for_write(&self, now: Instant) -> bool {
        self.backlog.window.borrow().has_room(now) || self.member.serving() != Serving::Ready
    }

    /// Lets a write of `len` bytes wait for its turn.
    #[cold]
    pub fn park_write(
        &self,
        call: Call,
        info: &CallInfo,
        len: usize,
        start: impl FnOnce(&Rc<Self>, Call) + 'static,
    ) {
        let bytes = len.max(LARGE_WRITE_BYTES) as u64;
        let held = HeldBytes { total: Arc::clone(&self.shared.waiting_write_bytes), bytes };
        let bytes_max = match self.shared.memory.limit() {
            0 => WAITING_BYTES.1,
            limit => (limit / WAITING_SHARE).clamp(WAITING_BYTES.0, WAITING_BYTES.1),
        };
        if held.total.fetch_add(bytes, Ordering::Relaxed) >= bytes_max {
            return self.refuse(call, Error::TooManyRequests.into());
        }
        let write = WaitingWrite(Parked { call, start: Box::new(start) }, held);
        let mut writes = self.backlog.writes.borrow_mut();
        let now = Instant::now();
        writes.push(now, connection(info), deadline(info, now), write);
        self.backlog.changed.notify_one();
    }

    /// Starts a large read with this [cost](lanes::cost) now, or when its turn has come.
    #[inline(never)]
    pub fn start_read(
        &self,
        mut call: Call,
        info: &CallInfo,
        cost: u64,
        start: impl FnOnce(&Self, Call) + 'static,
    ) {
        let lane = self.backlog.lanes.of(cost);
        if lane.is_open() {
            call.place = Some(lane.place(cost));
            return start(self, call);
        }
        let start = Box::new(move |net: &Rc<Self>, call| start(net, call));
        self.park_read(lane, info, WaitingRead::Call(Box::new(Parked { call, start }), cost));
    }

    /// Waits for the turn of a large `RangeStream`.
    pub async fn start_stream(&self, info: &CallInfo, cost: u64) -> Result<Rc<Place>, Status> {
        let lane = self.backlog.lanes.of(cost);
        if lane.is_open() {
            return Ok(lane.place(cost));
        }
        let (sender, place) = oneshot::channel();
        self.park_read(lane, info, WaitingRead::Stream(sender, cost));
        place.await.map_err(|_| Error::TooManyRequests.into())
    }

    fn park_read(&self, lane: &Lane, info: &CallInfo, read: WaitingRead) {
        let now = Instant::now();
        lane.queue.borrow_mut().push(now, connection(info), deadline(info, now), read);
        self.backlog.changed.notify_one();
    }

    /// The task that starts and refuses the waiting calls.
    pub async fn backlog_task(self: &Rc<Self>) {
        let Backlog { lanes, changed, .. } = &self.backlog;
        let mut sweep_at = Instant::now();
        let mut sweeps = 0_u64;
        let mut skipped_rounds = 0;
        loop {
            while self.backlog.is_empty() {
                changed.notified().await;
            }
            let now = Instant::now();
            if now >= sweep_at {
                sweeps += 1;
                self.sweep(now, sweeps.is_multiple_of(SWEEPS_PER_FULL_SWEEP));
                sweep_at = Instant::now() + SWEEP_INTERVAL;
            }
            let skips = input_lag(now) > INPUT_LAG_MAX && skipped_rounds + 1 < ROUNDS_PER_START;
            skipped_rounds = if skips { skipped_rounds + 1 } else { 0 };
            let has_more_writes = skips || self.start_writes(now);
            lanes.iter().for_each(|lane| self.start_reads(lane, now));
            self.flush();
            if has_more_writes || lanes.iter().any(|lane| lane.needs_round()) {
                // The runtime polls the sockets and runs all ready tasks before it resumes this task.
                tokio::task::yield_now().await;
                lanes.iter().for_each(|lane| lane.end_round());
            } else {
                let _ = tokio::time::timeout_at(sweep_at.into(), changed.notified()).await;
            }
        }
    }

    /// Whether a write's caller has left, or the write has reached the request timeout.
    fn is_write_over(&self, write: &mut WaitingWrite, waited: Duration) -> bool {
        waited >= Duration::from_millis(self.member.request_timeout_ms)
            || write.0.call.is_hung_up_write()
            || write.0.has_left(waited)
    }

    /// Starts the writes for which there is room. Returns whether more can start in the next round.
    fn start_writes(self: &Rc<Self>, now: Instant) -> bool {
        let mut started = 0;
        while started < ROUND_BYTES && self.has_room_for_write(now) {
            let is_over = |write: &mut _, waited| self.is_write_over(write, waited);
            let next = self.backlog.writes.borrow_mut().pop(now, is_over);
            let Some(WaitingWrite(Parked { call, start }, held)) = next else { break };
            started += held.bytes;
            start(self, call);
        }
        started >= ROUND_BYTES
    }

    fn start_reads(self: &Rc<Self>, lane: &Rc<Lane>, now: Instant) {
        while lane.has_room() {
            let next = lane.queue.borrow_mut().pop(now, WaitingRead::has_left);
            match next {
                None => return,
                Some(WaitingRead::Stream(sender, cost)) => drop(sender.send(lane.place(cost))),
                Some(WaitingRead::Watch(stream, cost)) => {
                    self.start_watch(stream, lane.place(cost))
                }
                Some(WaitingRead::Call(parked, cost)) => {
                    let Parked { mut call, start } = *parked;
                    call.place = Some(lane.place(cost));
                    start(self, call);
                }
            }
        }
    }

    /// Ends the calls that will not start. Only a full sweep notices that a caller has left.
    fn sweep(&self, now: Instant, is_full: bool) {
        let is_over = |write: &mut _, waited| is_full && self.is_write_over(write, waited);
        let writes = self.backlog.writes.borrow_mut().sweep(now, is_over);
        let timed_out_ms =
            self.member.clock.ms_at(now).saturating_sub(self.member.request_timeout_ms);
        for WaitingWrite(Parked { call, .. }, _) in writes {
            let why =
                if call.began_ms <= timed_out_ms { Error::Timeout } else { Error::TooManyRequests };
            self.refuse(call, why.into());
        }
        for lane in self.backlog.lanes.iter() {
            let reads =
                lane.queue.borrow_mut().sweep(now, |read, waited| is_full && read.has_left(waited));
            for read in reads {
                match read {
                    WaitingRead::Call(parked, _) => {
                        self.refuse(parked.call, Error::TooManyRequests.into())
                    }
                    // A stream that its client has canceled says nothing about the member, unless others are lost too.
                    WaitingRead::Stream(..) if lane.queue.borrow().is_overloaded(now) => {
                        self.member.metrics.server.overload_failures.inc();
                    }
                    WaitingRead::Stream(..) | WaitingRead::Watch(..) => {}
                }
            }
        }
    }
}
