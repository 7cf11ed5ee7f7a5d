//! Large range and watch responses, encoded while they are sent, as flow control allows. Each pins a root of the
//! B+tree, whose pages cannot be reused meanwhile. If the client stops reading, the response releases its root, and
//! later its permits for large ranges too. Not here: the contents (`etch_state`).

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use etch_api::{Code, Error};
use etch_member::defrag::ROOT_AGE;
use etch_rpc::{Payload, PayloadSource, Status};
use etch_state::mvcc::{RangeReply, Store};
use etch_state::watch::EventReader;

use super::{Net, internal};
use crate::account::budgets::Permit;
use crate::memory::Reservation;

/// If a compaction has removed part of a response from the newest root, the unsent rest is copied to memory. The copies
/// of one network thread are limited to this many bytes, and to the memory limit divided by the second number.
const COPY_BYTES_MAX: (u64, u64) = (64 << 20, 16);

/// A response whose client reads nothing for this long releases its permits, since other requests need them.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The source of a large response.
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

    /// The error for a response whose rest has been compacted for the time `pinned_for` and is too large to copy.
    /// Events keep their root for a while, since an error ends all watchers of the stream; its code makes clients
    /// recreate them.
    fn compacted_error(&self, pinned_for: Duration) -> Option<Status> {
        const WHY: &str = "etcdserver: previous values were compacted while they were being sent";
        match self {
            Self::Range(_) => Some(Error::Compacted.into()),
            Self::Events(_) => {
                (pinned_for > STALL_TIMEOUT).then(|| Status::new(Code::Unavailable, WHY))
            }
        }
    }
}

/// The state of one response that is being sent.
struct Sending {
    /// The header, or the whole message if it is already encoded.
    header: Bytes,
    total: usize,
    /// `None` once it is fully read or has failed.
    body: Option<Body>,
    /// Whether the rest has been copied to memory.
    copied: bool,
    /// How long it has pinned a root that it cannot exchange for the newest.
    pinned_for: Duration,
    buffer: BytesMut,
    failed: Option<Status>,
    /// Permits held against the client's limit of large ranges.
    permits: Vec<Permit>,
    /// Memory reserved for its conversion to JSON.
    reservation: Option<Rc<Reservation>>,
    /// The number of [`ROOT_AGE`] intervals since the client last read from it.
    idle_ticks: u32,
}

impl Sending {
    fn new(
        header: Bytes,
        body: Option<Body>,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Self {
        Self {
            total: header.len() + body.as_ref().map_or(0, Body::remaining),
            header,
            body,
            copied: false,
            pinned_for: Duration::ZERO,
            buffer: BytesMut::new(),
            failed: None,
            permits,
            reservation,
            idle_ticks: 0,
        }
    }

    fn next(&mut self, max: usize) -> Option<Result<Bytes, Status>> {
        self.idle_ticks = 0;
        if let Some(status) = self.failed.take() {
            return Some(Err(status));
        }
        if !self.header.is_empty() {
            let len = self.header.len().min(max.max(1));
            return Some(Ok(self.header.split_to(len)));
        }
        let body = self.body.as_mut()?;
        match body.fill(&mut self.buffer, max.max(1)) {
            Ok(more) => {
                if !more {
                    self.body = None;
                }
                let piece = self.buffer.split().freeze();
                if self.body.is_none() {
                    // The buffer would keep the allocation of the sent pieces alive.
                    self.buffer = BytesMut::new();
                }
                if piece.is_empty() { None } else { Some(Ok(piece)) }
            }
            Err(error) => {
                self.body = None;
                Some(Err(internal(&error)))
            }
        }
    }

    fn copied_bytes(&self) -> usize {
        match &self.body {
            Some(body) if self.copied => body.remaining(),
            _ => 0,
        }
    }

    /// Releases the memory reservation and the permits of an idle response. Call it once every [`ROOT_AGE`].
    fn release_if_idle(&mut self) {
        self.idle_ticks += 1;
        if self.idle_ticks > 1 && self.body.is_none() && self.header.is_empty() {
            // The conversion is done, and its memory has been measured.
            self.reservation = None;
        }
        if ROOT_AGE * self.idle_ticks > STALL_TIMEOUT {
            self.permits.clear();
        }
    }

    /// Releases the root: moves to the newest one, or else copies the rest if that is at most `copy_max` bytes, or else
    /// fails.
    fn release_root(&mut self, store: &Store, copy_max: usize) {
        let Some(body) = &mut self.body else { return };
        if self.copied || body.renew(store) {
            return;
        }
        self.pinned_for += ROOT_AGE;
        self.failed = if body.remaining() <= copy_max {
            self.copied = true;
            body.detach().err().map(|error| internal(&error))
        } else {
            body.compacted_error(self.pinned_for)
        };
        if self.failed.is_some() {
            self.body = None;
        }
    }
}

/// A large response: its header, then the keys and values. It holds its permits while it is being sent.
pub struct LazyAnswer(Rc<RefCell<Sending>>);

impl LazyAnswer {
    /// A range response, registered with its network thread.
    pub fn new(
        net: &Net,
        range: RangeReply,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Self {
        let mut header = BytesMut::new();
        net.shared.header.encode(range.revision, net.member.view.term(), &mut header, 1);
        Self::of(net, Sending::new(header.freeze(), Some(Body::Range(range)), permits, reservation))
    }

    /// A watch response: `head` is the encoded part before the events.
    pub fn events(net: &Net, head: Bytes, events: EventReader) -> Self {
        Self::of(net, Sending::new(head, Some(Body::Events(events)), Vec::new(), None))
    }

    fn of(net: &Net, sending: Sending) -> Self {
        net.large_answers.memory_limit.set(net.shared.memory.limit());
        net.large_answers.add(sending)
    }

    /// A response that is already encoded, wrapped to hold its permits and reservation while it is sent.
    pub fn whole(
        net: &Net,
        message: Payload,
        permits: Vec<Permit>,
        reservation: Option<Rc<Reservation>>,
    ) -> Result<Self, Status> {
        Ok(net.large_answers.add(Sending::new(message.into_bytes()?, None, permits, reservation)))
    }
}

impl PayloadSource for LazyAnswer {
    fn total_len(&self) -> usize {
        self.0.borrow().total
    }

    fn next(&mut self, max: usize) -> Option<Result<Bytes, Status>> {
        self.0.borrow_mut().next(max)
    }
}

/// The large responses that a network thread is sending.
#[derive(Default)]
pub struct LargeAnswers {
    answers: RefCell<Vec<Weak<RefCell<Sending>>>>,
    /// The memory limit when the latest response began; 0 means no limit.
    memory_limit: Cell<u64>,
}

impl LargeAnswers {
    fn add(&self, sending: Sending) -> LazyAnswer {
        let sending = Rc::new(RefCell::new(sending));
        self.answers.borrow_mut().push(Rc::downgrade(&sending));
        LazyAnswer(sending)
    }

    /// Makes every response release the root that it reads from. Call it once every [`ROOT_AGE`].
    pub fn release_roots(&self, store: &Store) {
        let copies = match self.memory_limit.get() {
            0 => COPY_BYTES_MAX.0,
            limit => COPY_BYTES_MAX.0.min(limit / COPY_BYTES_MAX.1),
        };
        let mut answers = self.answers.borrow_mut();
        answers.retain(|answer| answer.strong_count() > 0);
        let active: Vec<_> = answers.iter().filter_map(Weak::upgrade).collect();
        let mut copied_bytes: usize =
            active.iter().map(|answer| answer.borrow().copied_bytes()).sum();
        for answer in active {
            let mut answer = answer.borrow_mut();
            answer.release_if_idle();
            let before = answer.copied_bytes();
            answer.release_root(store, (copies as usize).saturating_sub(copied_bytes));
            copied_bytes += answer.copied_bytes() - before;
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
            answers.add(Sending::new("abc".into(), None, vec![Permit::detached()], None));
        let seconds = |count| (0..count).for_each(|_| answer.0.borrow_mut().release_if_idle());
        seconds(10);
        assert_eq!(answer.0.borrow_mut().next(2), Some(Ok("ab".into())));
        seconds(10);
        assert_eq!(answer.0.borrow().permits.len(), 1, "it goes on");
        seconds(1);
        assert!(answer.0.borrow().permits.is_empty());
        assert_eq!((answer.next(2), answer.next(2)), (Some(Ok("c".into())), None));
    }

    /// The message is still being converted to JSON, which needs memory of its own.
    #[test]
    fn a_response_keeps_its_reservation_while_it_is_polled() {
        let answers = LargeAnswers::default();
        let reservation = crate::memory::Memory::new(u64::MAX).try_reserve(1).map(Rc::new);
        let mut answer = answers.add(Sending::new("a".into(), None, Vec::new(), reservation));
        assert_eq!(answer.next(1), Some(Ok("a".into())));
        for _ in 0..5 {
            answer.0.borrow_mut().release_if_idle();
            assert_eq!(answer.next(1), None);
        }
        assert!(answer.0.borrow().reservation.is_some());
        (0..2).for_each(|_| answer.0.borrow_mut().release_if_idle());
        assert!(answer.0.borrow().reservation.is_none());
    }
}
