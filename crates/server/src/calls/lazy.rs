//! Large range and watch responses, encoded while they are sent, as flow control allows. Each pins
//! a root of the B+tree, whose pages cannot be reused meanwhile. If the client stops reading, the
//! response releases its root, and later its permits for large ranges too.

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::replace;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use etch_api::{Code, Error};
use etch_member::defrag::ROOT_AGE;
use etch_rpc::{Payload, PayloadSource, Status};
use etch_state::mvcc::{RangeReply, Store};
use etch_state::watch::EventReader;

use super::backlog::lanes::Place;
use super::cold::run_blocking;
use super::{NetThreadState, internal};
use crate::memory::Reservation;
use crate::usage::budgets::Permit;

/// If a compaction has removed part of a response from the newest root, the unsent rest is copied to memory. The copies
/// of one network thread are limited to this many bytes, and to the memory limit divided by the second number.
const COPY_BYTES_MAX: (u64, u64) = (64 << 20, 16);
/// Replaces [`COPY_BYTES_MAX`] during a defragmentation, which cannot free pages while an old
/// B+tree root is pinned. Responses that exceed this limit fail.
const DEFRAG_COPY_BYTES_MAX: (u64, u64) = (1 << 30, 8);
/// A response whose remainder is too large to copy keeps its B+tree root pinned until the database
/// file has grown by this many bytes and by this multiple of the response. A client that reads a
/// byte now and then must not fill the disk.
const GROWTH_MAX: (u64, u64) = (256 << 20, 2);

/// A response whose client reads nothing for this long releases its permits, since others need them.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A response whose client reads nothing for this long fails if it still needs an old B+tree root.
/// Large socket buffers can make a slow client appear idle for a minute.
const ROOT_STALL_TIMEOUT: Duration = Duration::from_secs(300);

/// The number of response bytes to read from the disk at once after a page cache miss.
const COLD_PIECE_BYTES: usize = 256 << 10;

/// The reader that produces the data of a large response: the keys of a range, or watch events.
enum Body {
    Range(RangeReply),
    Events(EventReader),
}

impl Body {
    fn remaining(&self) -> usize {
        match self {
            Self::Range(range) => range.remaining(),
            Self::Events(events) => events.remaining(),
        }
    }

    fn fill(&mut self, out: &mut BytesMut, max: usize) -> io::Result<bool> {
        match self {
            Self::Range(range) => range.fill(out, max),
            Self::Events(events) => events.fill(out, max),
        }
    }

    fn fill_cached(&mut self, out: &mut BytesMut, max: usize) -> io::Result<bool> {
        match self {
            Self::Range(range) => range.fill_cached(out, max),
            Self::Events(events) => events.fill_cached(out, max),
        }
    }

    fn renew(&mut self, store: &Store) -> bool {
        match self {
            Self::Range(range) => range.renew(store),
            Self::Events(events) => events.renew(store),
        }
    }

    fn detach(&mut self) -> io::Result<()> {
        match self {
            Self::Range(range) => range.detach(),
            Self::Events(events) => events.detach(),
        }
    }

    /// Returns the error for a response whose unsent data was compacted. For events, the error ends
    /// all watchers of the stream, with a code that makes clients recreate them.
    fn compacted_error(&self) -> Status {
        const WHY: &str = "etcdserver: previous values were compacted while they were being sent";
        match self {
            Self::Range(_) => Error::Compacted.into(),
            Self::Events(_) => Status::new(Code::Unavailable, WHY),
        }
    }
}

/// The state of one response that is being sent.
struct SendState {
    /// Encoded bytes that come before the rest of the body: at first the header.
    ready: Bytes,
    /// The pieces that follow `ready` in a message that is already encoded.
    encoded: std::vec::IntoIter<Bytes>,
    total: usize,
    /// The part that is not encoded yet. `None` after the last byte or a failure, and while a
    /// blocking thread reads or copies the body.
    body: Option<Body>,
    /// The task to wake when a blocking thread has finished reading or copying the body.
    waiting: Option<Waker>,
    /// The bytes that were not handed to the connection yet.
    unsent: usize,
    /// Whether the unsent part of the response has been copied to memory, or is being copied.
    copied: bool,
    /// The database file size when the response first had to keep an old B+tree root pinned.
    pinned_at_size: Option<u64>,
    /// A callback that receives the response's final status code.
    on_end: Option<Box<dyn FnOnce(Code)>>,
    buffer: BytesMut,
    failed: Option<Status>,
    /// Permits held against the client's limit of large ranges.
    permits: Vec<Permit>,
    /// Memory reserved for converting the response to JSON.
    reservation: Option<Rc<Reservation>>,
    /// The number of [`ROOT_AGE`] intervals since the client last read from the response.
    idle_ticks: u32,
}

impl SendState {
    fn new(
        header: Bytes,
        body: Option<Body>,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Self {
        let total = header.len() + body.as_ref().map_or(0, Body::remaining);
        Self {
            total,
            unsent: total,
            ready: header,
            encoded: Default::default(),
            body,
            waiting: None,
            copied: false,
            pinned_at_size: None,
            on_end: None,
            buffer: BytesMut::new(),
            failed: None,
            permits,
            reservation,
            idle_ticks: 0,
        }
    }

    /// Creates the state of a message that is already encoded, in these pieces.
    fn of_pieces(
        mut pieces: Vec<Bytes>,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Self {
        pieces.retain(|piece| !piece.is_empty());
        let total = pieces.iter().map(Bytes::len).sum();
        let mut encoded = pieces.into_iter();
        let mut state = Self::new(encoded.next().unwrap_or_default(), None, permits, reservation);
        (state.total, state.unsent, state.encoded) = (total, total, encoded);
        state
    }

    fn next(&mut self, max: usize) -> Option<Result<Bytes, Status>> {
        self.idle_ticks = 0;
        if let (true, Some(body)) = (self.ready.is_empty(), &mut self.body) {
            let more = body.fill(&mut self.buffer, max.max(1));
            self.take_piece(more);
        }
        if let Some(status) = self.failed.take() {
            return Some(Err(status));
        }
        let len = self.ready.len().min(max.max(1));
        // `split_to` would keep the allocation alive after its last byte.
        let piece = if len == self.ready.len() {
            replace(&mut self.ready, self.encoded.next().unwrap_or_default())
        } else {
            self.ready.split_to(len)
        };
        self.unsent -= len;
        if self.unsent == 0 {
            self.end(Code::Ok);
        }
        (len > 0).then_some(Ok(piece))
    }

    /// Passes `code` to the `on_end` callback, unless the callback has already run.
    fn end(&mut self, code: Code) {
        if let Some(on_end) = self.on_end.take() {
            on_end(code);
        }
    }

    fn fail(&mut self, status: Status) {
        self.end(status.code);
        (self.failed, self.body, self.copied) = (Some(status), None, false);
    }

    /// Encodes the next piece from the page cache. If none of its data is cached, returns the body,
    /// which the caller must read on a blocking thread.
    fn prepare(&mut self, max: usize) -> Option<Body> {
        let (true, Some(body)) = (self.ready.is_empty(), &mut self.body) else {
            return None;
        };
        let more = body.fill_cached(&mut self.buffer, max.max(1));
        let is_cold = more.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        self.take_piece(if is_cold { Ok(true) } else { more });
        self.body.take_if(|_| is_cold && self.ready.is_empty())
    }

    /// Makes the buffer's content the next piece. `more` is the result of filling it.
    fn take_piece(&mut self, more: io::Result<bool>) {
        self.ready = self.buffer.split().freeze();
        if !matches!(more, Ok(true)) {
            // The buffer would keep the allocation of the sent pieces alive.
            (self.body, self.buffer) = (None, BytesMut::new());
        }
        if let Err(error) = more {
            self.fail(internal(&error));
        }
    }

    fn copied_bytes(&self) -> usize {
        if self.copied { self.unsent } else { 0 }
    }

    fn idle_time(&self) -> Duration {
        ROOT_AGE * self.idle_ticks
    }

    /// Releases the memory reservation and the permits of an idle response. Call it once every [`ROOT_AGE`].
    fn release_if_idle(&mut self) {
        self.idle_ticks += u32::from(self.waiting.is_none());
        if self.idle_ticks > 1 && self.body.is_none() && self.ready.is_empty() {
            // The conversion to JSON is done, and the measured memory use now includes its result.
            self.reservation = None;
        }
        if self.idle_time() > STALL_TIMEOUT {
            self.permits.clear();
        }
    }

    /// Switches the response to the newest B+tree root. If the unsent data was compacted and is at
    /// most `copy_max` bytes, it is copied to memory instead. A range body is returned for the
    /// caller to copy. Events are copied here, since JSON streams do not wait for readiness.
    fn release_root(&mut self, store: &Store, copy_max: usize, is_urgent: bool) -> Option<Body> {
        let body = self.body.as_mut()?;
        if self.copied || body.renew(store) {
            return None;
        }
        if self.unsent <= copy_max {
            self.copied = true;
            if matches!(body, Body::Range(_)) {
                self.waiting = Some(Waker::noop().clone());
                return self.body.take();
            }
            if let Err(error) = body.detach() {
                self.fail(internal(&error));
            }
            return None;
        }
        let error = body.compacted_error();
        if is_urgent || !self.may_keep_root(store.backend().size()) {
            self.fail(error);
        }
        None
    }

    fn may_keep_root(&mut self, file_size: u64) -> bool {
        let growth = file_size.saturating_sub(*self.pinned_at_size.get_or_insert(file_size));
        self.idle_time() <= ROOT_STALL_TIMEOUT
            && growth <= GROWTH_MAX.0.max(GROWTH_MAX.1 * self.total as u64)
    }

    fn wake(&mut self) {
        if let Some(task) = self.waiting.take() {
            task.wake();
        }
    }
}

impl Drop for SendState {
    fn drop(&mut self) {
        self.end(Code::Canceled);
    }
}

/// A large response: its header, then the keys and values. It holds its permits while it is being sent.
pub struct LazyAnswer {
    sending: Rc<RefCell<SendState>>,
    /// The network thread's state, used to start disk reads after a page cache miss.
    net: Weak<NetThreadState>,
    /// The place of a large read, for which each piece of the response is a step.
    place: Option<Rc<Place>>,
}

impl LazyAnswer {
    /// A range response, registered with its network thread.
    pub fn new(
        net: &NetThreadState,
        range: RangeReply,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Self {
        let mut header = BytesMut::new();
        net.shared.header.encode(range.revision, net.member.view.term(), &mut header, 1);
        Self::of(
            net,
            SendState::new(header.freeze(), Some(Body::Range(range)), permits, reservation),
        )
    }

    /// A watch response: `head` is the encoded part before the events.
    pub fn events(net: &NetThreadState, head: Bytes, events: EventReader) -> Self {
        Self::of(net, SendState::new(head, Some(Body::Events(events)), Vec::new(), None))
    }

    /// Keeps the place of a large read until the response is produced.
    pub fn with_place(self, place: Option<Rc<Place>>) -> Self {
        Self { place, ..self }
    }

    /// Calls `on_end` once: when the last byte is sent, the response fails, or its client has gone.
    pub fn on_end(&self, on_end: impl FnOnce(Code) + 'static) {
        self.sending.borrow_mut().on_end = Some(Box::new(on_end));
    }

    fn of(net: &NetThreadState, sending: SendState) -> Self {
        net.large_answers.memory_limit.set(net.shared.memory.limit());
        Self { net: Weak::clone(&net.me), ..net.large_answers.add(sending) }
    }

    /// A response that is already encoded, wrapped to hold its permits and reservation while it is sent.
    pub fn whole(
        net: &NetThreadState,
        message: Payload,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Result<Self, Status> {
        Ok(net.large_answers.add(SendState::of_pieces(
            message.into_pieces()?,
            permits,
            reservation,
        )))
    }
}

impl PayloadSource for LazyAnswer {
    fn total_len(&self) -> usize {
        self.sending.borrow().total
    }

    fn next(&mut self, max: usize) -> Option<Result<Bytes, Status>> {
        let settle = |status: Status| match self.net.upgrade() {
            Some(net) if status.is_damage && net.member.may_be_relieved() => Status::NOT_PROCESSED,
            Some(net) => net.settle(status),
            None => status,
        };
        if let Some(place) = &self.place {
            place.step();
        }
        self.sending.borrow_mut().next(max).map(|piece| piece.map_err(settle))
    }

    fn converted(&mut self) {
        self.place = None;
    }

    fn poll_ready(&mut self, max: usize, cx: &Context<'_>) -> Poll<()> {
        let mut sending = self.sending.borrow_mut();
        sending.idle_ticks = 0;
        if sending.waiting.is_none() {
            let Some(net) = self.net.upgrade() else { return Poll::Ready(()) };
            let Some(body) = sending.prepare(max) else { return Poll::Ready(()) };
            tokio::task::spawn_local(read_cold(net, body, Rc::downgrade(&self.sending)));
        }
        sending.waiting = Some(cx.waker().clone());
        Poll::Pending
    }
}

/// Reads the next piece of a response from the disk, unless its call has ended.
async fn read_cold(net: Rc<NetThreadState>, mut body: Body, sending: Weak<RefCell<SendState>>) {
    let cold = net.cold_read().await;
    if sending.strong_count() == 0 {
        return;
    }
    let mut buffer = BytesMut::new();
    let read = cold.run(move || (body.fill(&mut buffer, COLD_PIECE_BYTES), buffer, body)).await;
    let Some(sending) = sending.upgrade() else { return };
    let mut sending = sending.borrow_mut();
    match read {
        Ok((more, buffer, body)) => {
            (sending.body, sending.buffer) = (Some(body), buffer);
            sending.take_piece(more);
        }
        Err(status) => sending.fail(status),
    }
    sending.wake();
}

/// Copies the rest of a response to memory, which may wait for the disk.
async fn copy_rest(mut body: Body, sending: Weak<RefCell<SendState>>) {
    let copied = run_blocking(move |_| body.detach().map(|()| body)).await;
    let Some(sending) = sending.upgrade() else { return };
    let mut sending = sending.borrow_mut();
    match copied {
        Ok(Ok(body)) => sending.body = Some(body),
        Ok(Err(error)) => sending.fail(internal(&error)),
        Err(error) => sending.fail(error.into()),
    }
    sending.wake();
}

/// The large responses that a network thread is sending.
#[derive(Default)]
pub struct LargeAnswers {
    answers: RefCell<Vec<Weak<RefCell<SendState>>>>,
    /// The memory limit when the latest response began; 0 means no limit.
    memory_limit: Cell<u64>,
}

impl LargeAnswers {
    fn add(&self, sending: SendState) -> LazyAnswer {
        let sending = Rc::new(RefCell::new(sending));
        self.answers.borrow_mut().push(Rc::downgrade(&sending));
        LazyAnswer { sending, net: Weak::new(), place: None }
    }

    /// Makes every response release the B+tree root that it reads from. Call it once every
    /// [`ROOT_AGE`].
    pub fn release_roots(&self, store: &Store, is_defragmenting: bool) {
        let (bytes, share) = if is_defragmenting { DEFRAG_COPY_BYTES_MAX } else { COPY_BYTES_MAX };
        let copies = match self.memory_limit.get() {
            0 => bytes,
            limit => bytes.min(limit / share),
        };
        let mut answers = self.answers.borrow_mut();
        answers.retain(|answer| answer.strong_count() > 0);
        let active: Vec<_> = answers.iter().filter_map(Weak::upgrade).collect();
        let mut copied_bytes: usize =
            active.iter().map(|answer| answer.borrow().copied_bytes()).sum();
        for answer in active {
            let mut sending = answer.borrow_mut();
            sending.release_if_idle();
            let others = copied_bytes - sending.copied_bytes();
            let copy_max = (copies as usize).saturating_sub(others);
            if let Some(body) = sending.release_root(store, copy_max, is_defragmenting) {
                tokio::task::spawn_local(copy_rest(body, Rc::downgrade(&answer)));
            }
            copied_bytes = others + sending.copied_bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stalled_response_releases_its_permits() {
        let answers = LargeAnswers::default();
        let mut answer =
            answers.add(SendState::new("abc".into(), None, vec![Permit::detached()], None));
        let seconds =
            |count| (0..count).for_each(|_| answer.sending.borrow_mut().release_if_idle());
        seconds(10);
        assert_eq!(answer.sending.borrow_mut().next(2), Some(Ok("ab".into())));
        seconds(10);
        assert_eq!(answer.sending.borrow().permits.len(), 1, "it goes on");
        seconds(1);
        assert!(answer.sending.borrow().permits.is_empty());
        assert_eq!((answer.next(2), answer.next(2)), (Some(Ok("c".into())), None));
    }

    #[test]
    fn the_pieces_of_an_encoded_message_are_sent_in_order() {
        let pieces = ["abc", "", "de"].map(Bytes::from).to_vec();
        let mut answer =
            LargeAnswers::default().add(SendState::of_pieces(pieces, Vec::new(), None));
        assert_eq!(answer.total_len(), 5);
        let sent: Result<Vec<Bytes>, _> = std::iter::from_fn(|| answer.next(2)).collect();
        assert_eq!(sent, Ok(["ab", "c", "de"].map(Bytes::from).to_vec()));
    }

    #[test]
    fn a_root_is_kept_until_the_client_stalls_or_the_file_has_grown() {
        let mut sending = SendState::new(vec![0; 100].into(), None, Vec::new(), None);
        for _ in 0..50 {
            sending.release_if_idle();
            sending.next(1);
            assert!(sending.may_keep_root(1 << 30));
        }
        assert!(!sending.may_keep_root(2 << 30));
        (0..300).for_each(|_| sending.release_if_idle());
        assert!(sending.may_keep_root(1 << 30));
        sending.release_if_idle();
        assert!(!sending.may_keep_root(1 << 30));
    }

    /// The message is still being converted to JSON, which needs memory of its own.
    #[test]
    fn a_response_keeps_its_reservation_while_it_is_polled() {
        let answers = LargeAnswers::default();
        let reservation = crate::memory::Memory::new(u64::MAX).try_reserve(1).map(Rc::new);
        let mut answer = answers.add(SendState::new("a".into(), None, Vec::new(), reservation));
        assert_eq!(answer.next(1), Some(Ok("a".into())));
        for _ in 0..5 {
            answer.sending.borrow_mut().release_if_idle();
            assert_eq!(answer.next(1), None);
        }
        assert!(answer.sending.borrow().reservation.is_some());
        (0..2).for_each(|_| answer.sending.borrow_mut().release_if_idle());
        assert!(answer.sending.borrow().reservation.is_none());
    }
}
