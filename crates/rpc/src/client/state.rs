//! The streams of a client's connection, and the frames that it sends.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};
use std::rc::Rc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::Instant;

use bytes::{Buf, BytesMut};
use tokio::sync::Notify;

use super::headers::{self, Common, Metadata, Responses};
use super::window::{
    ConnectionWindow, EARLY_WINDOW_BYTES, LargeResponse, WINDOW_MIN, stream_window,
};
use super::{Failed, RESETS_PER_PERIOD, RetireReason};
use crate::clock::now;
use crate::codec::Output;
use crate::codec::frame::{
    DEFAULT_WINDOW, FrameHead, MAX_FRAME, MAX_WINDOW, Reason, flag, head, kind, setting,
};
use crate::payload::Chunk;
use crate::sniff::PREFACE;
use crate::status::{Code, Status};

/// No further HEADERS or DATA frames are encoded while this many bytes are waiting to be written to
/// the socket.
const OUTPUT_MAX: usize = 128 << 10;
const STREAM_ID_MAX: u32 = (1 << 31) - 1;

/// The state of one call's HTTP/2 stream.
pub(super) struct Stream {
    /// The HTTP/2 stream ID, or 0 until the request headers are sent.
    id: u32,
    path: &'static str,
    metadata: Metadata,
    pub(super) deadline: Option<Instant>,
    outbox: VecDeque<Chunk>,
    unsent: usize,
    is_finished: bool,
    pub(super) has_sent_end: bool,
    /// Whether the stream is in the connection's `opening` or `ready` queue. The stream's slot is
    /// not reused while it is queued.
    is_queued: bool,
    pub(super) send_window: i64,
    pub(super) receive_window: usize,
    /// Set if the response is a list or a download.
    pub(super) large: Option<LargeResponse>,
    pub(super) inbox: BytesMut,
    pub(super) taken: usize,
    pub(super) reader: Option<Waker>,
    /// The number of response bytes that had arrived at the last `Channel::mark_calls`. It shows
    /// whether the call has received anything since.
    pub(super) mark: Option<usize>,
    pub(super) is_interrupted: bool,
    pub(super) end: Option<Result<(), Failed>>,
}

impl Stream {
    pub(super) fn new(path: &'static str, metadata: Metadata, deadline: Option<Instant>) -> Self {
        Self {
            id: 0,
            path,
            metadata,
            deadline,
            outbox: VecDeque::new(),
            unsent: 0,
            is_finished: false,
            has_sent_end: false,
            is_queued: false,
            send_window: 0,
            receive_window: WINDOW_MIN,
            large: None,
            inbox: BytesMut::new(),
            taken: 0,
            reader: None,
            mark: None,
            is_interrupted: false,
            end: None,
        }
    }

    pub(super) fn wake(&mut self) {
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }

    /// The number of response bytes so far, without the prefixes of consumed messages.
    pub(super) fn received(&self) -> usize {
        self.taken.saturating_add(self.inbox.len())
    }

    fn can_send(&self) -> bool {
        let has_frame = if self.unsent > 0 { self.send_window > 0 } else { self.is_finished };
        has_frame && !self.has_sent_end && self.end.is_none()
    }
}

/// A fast hasher for stream IDs. This client chooses the IDs, so the hash need not resist collision
/// attacks.
#[derive(Default)]
pub(super) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = bytes.iter().rev().fold(self.0, |id, byte| id << 8 | u64::from(*byte));
    }

    fn finish(&self) -> u64 {
        (self.0 >> 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }
}

/// The HTTP/2 state of one client connection.
pub(super) struct State {
    slots: Vec<Option<Stream>>,
    free: Vec<usize>,
    /// Maps the ID of each open stream to its index in `slots`.
    pub(super) by_id: HashMap<u32, usize, BuildHasherDefault<IdHasher>>,
    opening: VecDeque<usize>,
    ready: VecDeque<usize>,
    pub(super) resets: VecDeque<u32>,
    pub(super) resets_left: usize,
    next_id: u32,
    common: Common,
    /// The buffer for the next request's header block. It may already hold an HPACK table size
    /// update.
    pub(super) block: Vec<u8>,
    pub(super) out: Output,
    pub(super) send_window: i64,
    pub(super) initial_window: i64,
    pub(super) max_streams: usize,
    pub(super) max_header_bytes: usize,
    /// Whether the server's first SETTINGS frame has arrived.
    pub(super) has_settings: bool,
    pub(super) activity: u64,
    pub(super) receive_window: ConnectionWindow,
    /// [`EARLY_WINDOW_BYTES`], unless a test has a budget of its own.
    pub(super) early_window_bytes: &'static AtomicUsize,
    pub(super) responses: Responses,
    /// A header block that awaits a CONTINUATION frame.
    pub(super) partial: Option<(FrameHead, Vec<u8>)>,
    pub(super) pongs: u64,
    pub(super) spent: Option<RetireReason>,
    /// Notified when `pongs` or `spent` change.
    pub(super) changed: Rc<Notify>,
    pub(super) driver: Option<Waker>,
}

impl State {
    pub(super) fn new(common: Common) -> Self {
        let mut state = Self {
            slots: Vec::new(),
            free: Vec::new(),
            by_id: HashMap::default(),
            opening: VecDeque::new(),
            ready: VecDeque::new(),
            resets: VecDeque::new(),
            resets_left: RESETS_PER_PERIOD,
            next_id: 1,
            common,
            block: Vec::new(),
            out: Output::default(),
            send_window: DEFAULT_WINDOW.into(),
            initial_window: DEFAULT_WINDOW.into(),
            max_streams: usize::MAX,
            max_header_bytes: usize::MAX,
            has_settings: false,
            activity: 0,
            receive_window: ConnectionWindow::new(),
            early_window_bytes: &EARLY_WINDOW_BYTES,
            responses: Responses::new(),
            partial: None,
            pongs: 0,
            spent: None,
            changed: Rc::default(),
            driver: None,
        };
        state.out.put(PREFACE);
        let mut settings = Vec::new();
        for (name, value) in
            [(setting::ENABLE_PUSH, 0), (setting::INITIAL_WINDOW_SIZE, WINDOW_MIN as u32)]
        {
            settings.extend(name.to_be_bytes());
            settings.extend(value.to_be_bytes());
        }
        state.put(kind::SETTINGS, 0, 0, &settings);
        state
    }

    pub(super) fn sibling(&self) -> Self {
        Self { max_streams: self.max_streams, ..Self::new(self.common.clone()) }
    }

    pub(super) fn calls(&self) -> usize {
        self.by_id.len() + self.opening.len()
    }

    pub(super) fn stream(&mut self, slot: usize) -> &mut Stream {
        self.slots[slot].as_mut().expect("a call keeps its slot")
    }

    /// The calls that have not ended.
    pub(super) fn running(&mut self) -> impl Iterator<Item = &mut Stream> {
        self.slots.iter_mut().flatten().filter(|stream| stream.end.is_none())
    }

    pub(super) fn put_goaway(&mut self, reason: Reason) {
        // The last stream ID is 0, because a server opens no streams.
        self.put(kind::GOAWAY, 0, 0, &u64::from(reason.0).to_be_bytes());
    }

    pub(super) fn put(&mut self, kind: u8, flags: u8, id: u32, payload: &[u8]) {
        self.out.put(&head(payload.len(), kind, flags, id));
        self.out.put(payload);
        self.wake();
    }

    pub(super) fn put_window_update(&mut self, id: u32, more: usize) {
        if more > 0 {
            self.put(kind::WINDOW_UPDATE, 0, id, &(more as u32).to_be_bytes());
        }
    }

    fn wake(&mut self) {
        if let Some(driver) = self.driver.take() {
            driver.wake();
        }
    }

    /// Queues a PING frame, and returns the number of ping acknowledgements received so far.
    pub(super) fn ping(&mut self) -> u64 {
        self.put(kind::PING, 0, 0, &[0; 8]);
        self.pongs
    }

    pub(super) fn add(&mut self, stream: Stream) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(Stream { is_queued: self.spent.is_none(), ..stream });
        if self.spent.is_some() {
            self.end(slot, Err(unseen()));
        } else {
            self.opening.push_back(slot);
            self.wake();
        }
        slot
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let Some(stream) = self.slots[slot].take() else { return };
        if let Some(large) = &stream.large {
            self.early_window_bytes.fetch_sub(large.early, Relaxed);
        }
        if !stream.is_queued {
            self.free.push(slot);
        }
        if stream.end.is_none() && self.by_id.remove(&stream.id).is_some() {
            self.resets.push_back(stream.id);
            self.wake();
        }
    }

    /// Queues a request message. `None` closes the sending side of the stream.
    pub(super) fn send(&mut self, slot: usize, message: Option<Chunk>) {
        let stream = self.stream(slot);
        match message {
            _ if stream.end.is_some() => {}
            Some(chunk) => {
                stream.unsent += chunk.remaining();
                stream.outbox.push_back(chunk);
            }
            None => stream.is_finished = true,
        }
        self.schedule(slot);
    }

    pub(super) fn schedule(&mut self, slot: usize) {
        let stream = self.stream(slot);
        if !stream.is_queued && stream.can_send() {
            stream.is_queued = true;
            // The messages of a lasting stream, such as the requests for watches, pass the requests of unary calls.
            if stream.is_finished {
                self.ready.push_back(slot);
            } else {
                self.ready.push_front(slot);
            }
            self.wake();
        }
    }

    /// Refills a stream's receive window, so that its inbox can reach `needed` bytes. A large response
    /// may need several refills for that.
    pub(super) fn grant(&mut self, slot: usize, needed: usize) {
        let stream = self.slots[slot].as_mut().expect("a call keeps its slot");
        // A stream that has not been sent has no ID for a WINDOW_UPDATE.
        if stream.end.is_some() || stream.id == 0 {
            return;
        }
        let (received, held) = (stream.received(), stream.inbox.len());
        let granted = held + stream.receive_window;
        let (window, has_grown) = match &mut stream.large {
            None => (stream_window(stream.taken), false),
            Some(large) => {
                let early = large.early;
                (large.window(received, self.early_window_bytes), large.early > early)
            }
        };
        // Refill only after a quarter of the window is used, to send few WINDOW_UPDATE frames.
        let low = window - window / 4;
        let (needed, needed_now) = match stream.large {
            None => (needed, needed),
            Some(_) => (needed.min(held + window), needed.min(held + low)),
        };
        if !has_grown && granted >= needed_now.max(low) {
            return;
        }
        let more = needed.max(window).saturating_sub(granted);
        let more = more.min(MAX_WINDOW as usize - stream.receive_window);
        stream.receive_window += more;
        let id = stream.id;
        self.put_window_update(id, more);
    }

    pub(super) fn end(&mut self, slot: usize, end: Result<(), Failed>) {
        let stream = self.stream(slot);
        stream.end.get_or_insert(end);
        stream.wake();
        let id = stream.id;
        self.by_id.remove(&id);
    }

    /// Stops accepting calls, and fails the calls that are unsent or have a stream ID above `last`.
    pub(super) fn refuse_after(&mut self, last: u32, why: RetireReason) {
        // Record why the connection accepts no more calls, but do not overwrite an earlier failure:
        // the first failure is the cause of later ones.
        if self.spent.as_ref().is_none_or(RetireReason::is_graceful) {
            self.spent = Some(why);
        }
        self.changed.notify_waiters();
        self.wake();
        for slot in 0..self.slots.len() {
            if self.slots[slot].as_ref().is_some_and(|stream| stream.id == 0 || stream.id > last) {
                self.end(slot, Err(unseen()));
            }
        }
    }

    pub(super) fn close(&mut self, why: &str) {
        let why = match &self.spent {
            Some(goaway @ RetireReason::GoAway(..)) => format!("{why} ({goaway})"),
            _ => why.to_owned(),
        };
        // A connection that closes without calls after a graceful end has not failed.
        if !self.is_drained() {
            self.refuse_after(u32::MAX, RetireReason::Closed(why.clone()));
        }
        for slot in std::mem::take(&mut self.by_id).into_values() {
            self.end(slot, Err(Failed::Lost(format!("error reading from server: {why}"))));
        }
    }

    pub(super) fn is_drained(&self) -> bool {
        self.spent.is_some() && self.by_id.is_empty()
    }

    /// Encodes queued frames into the output buffer, round-robin over the streams. Returns `true`
    /// if it stopped because the output buffer is full.
    pub(super) fn pump(&mut self) -> bool {
        while self.resets_left > 0
            && let Some(id) = self.resets.pop_front()
        {
            self.resets_left -= 1;
            self.put(kind::RST_STREAM, 0, id, &Reason::CANCEL.0.to_be_bytes());
        }
        let mut time = None;
        while self.out.pending() < OUTPUT_MAX {
            let has_room = self.by_id.len() + self.resets.len() < self.max_streams;
            let new = self.opening.pop_front_if(|slot| has_room || self.slots[*slot].is_none());
            let old = self.ready.pop_front_if(|_| self.send_window > 0);
            if new.is_none() && old.is_none() {
                return false;
            }
            for slot in [old, new].into_iter().flatten() {
                let Some(stream) = &mut self.slots[slot] else {
                    self.free.push(slot);
                    continue;
                };
                stream.is_queued = false;
                if stream.id == 0 && stream.end.is_none() {
                    self.open(slot, &mut time);
                }
                self.put_data(slot);
                self.schedule(slot);
            }
        }
        true
    }

    fn open(&mut self, slot: usize, time: &mut Option<Instant>) {
        let Some(stream) = &mut self.slots[slot] else { return };
        let left =
            stream.deadline.map(|at| at.saturating_duration_since(*time.get_or_insert_with(now)));
        if left.is_some_and(|left| left.is_zero()) {
            return self.end(slot, Err(too_late()));
        }
        if self.common.list_size(stream.path, &stream.metadata, left) > self.max_header_bytes {
            let max = self.max_header_bytes;
            let why = format!(
                "header list size to send violates the maximum size ({max} bytes) set by server"
            );
            return self.end(slot, Err(Failed::Refused(Status::internal(why))));
        }
        let id = self.next_id;
        self.next_id += 2;
        stream.id = id;
        stream.send_window = self.initial_window;
        self.by_id.insert(id, slot);
        headers::request(&mut self.block, stream.path, &self.common, &stream.metadata, left);
        let last = (self.block.len() - 1) / MAX_FRAME;
        for (at, part) in self.block.chunks(MAX_FRAME).enumerate() {
            let kind = if at == 0 { kind::HEADERS } else { kind::CONTINUATION };
            self.out.put(&head(
                part.len(),
                kind,
                if at == last { flag::END_HEADERS } else { 0 },
                id,
            ));
            self.out.put(part);
        }
        self.block.clear();
        if id == STREAM_ID_MAX {
            self.refuse_after(id, RetireReason::Retired);
        }
    }

    fn put_data(&mut self, slot: usize) {
        let can_send = |stream: &&mut Stream| stream.can_send() && self.send_window > 0;
        let Some(stream) = self.slots[slot].as_mut().filter(can_send) else { return };
        let window = stream.send_window.min(self.send_window).clamp(0, MAX_FRAME as i64);
        let mut len = stream.unsent.min(window as usize);
        stream.unsent -= len;
        stream.send_window -= len as i64;
        self.send_window -= len as i64;
        stream.has_sent_end = stream.is_finished && stream.unsent == 0;
        let flags = if stream.has_sent_end { flag::END_STREAM } else { 0 };
        self.out.put(&head(len, kind::DATA, flags, stream.id));
        while len > 0
            && let Some(chunk) = stream.outbox.front_mut()
        {
            let step = len.min(chunk.chunk().len());
            self.out.put(&chunk.chunk()[..step]);
            chunk.advance(step);
            len -= step;
            if !chunk.has_remaining() {
                stream.outbox.pop_front();
            }
        }
    }
}

fn unseen() -> Failed {
    Failed::Unseen(RetireReason::Retired.to_string())
}

pub(super) fn too_late() -> Failed {
    Failed::Refused(Status::new(Code::DeadlineExceeded, "context deadline exceeded"))
}
