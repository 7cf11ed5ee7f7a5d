//! The table of a connection's HTTP/2 streams, and the state of each stream.

use std::collections::{HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::task::Waker;

use bytes::{Bytes, BytesMut};
use http::HeaderMap;
use slab::Slab;

use super::item::Item;
use super::window::Refill;
use crate::responder::Inner;
use crate::status::Status;

/// A handle to a stream. The key of a closed stream never matches another stream, even if the slot
/// is reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Key {
    pub(crate) slot: u32,
    pub(crate) id: u32,
}

/// The state of one HTTP/2 stream. It is removed as soon as both sides have ended the stream, or
/// one side has reset it.
#[derive(Default)]
pub(crate) struct Stream {
    /// The HTTP/2 stream ID.
    pub(crate) id: u32,
    /// Whether the client has sent END_STREAM.
    pub(crate) recv_ended: bool,
    /// Whether received data is buffered for a reader instead of being emitted as events.
    pub(crate) attached: bool,
    /// The response headers were sent.
    pub(crate) opened: bool,
    /// Whether the stream is in one of the round-robin send queues.
    pub(crate) in_ring: bool,
    /// The stream's flow-control window for sending: how many more bytes the server may send.
    pub(crate) send_window: i64,
    /// Bytes that the client may send while the connection is not throttled.
    pub(crate) recv_window: i64,
    /// The policy for refilling the stream's receive window.
    pub(super) refill: Refill,
    /// Bytes of the body that have arrived.
    pub(crate) received: u64,
    /// Received bytes that were consumed but not yet returned to the client by WINDOW_UPDATE.
    pub(crate) unreleased: u32,
    /// Bytes still to come, if the request has a `content-length`.
    pub(crate) length: Option<u64>,
    /// The stream's send and receive buffers. They are allocated only when the stream needs them.
    pub(crate) more: Option<Box<Buffers>>,
}

/// The buffers and wakers of a stream.
#[derive(Default)]
pub(crate) struct Buffers {
    /// Received data that is not read yet.
    inbox: VecDeque<Bytes>,
    /// Small pieces of received data, copied into one buffer. They are read after `inbox`.
    small: BytesMut,
    /// No more data will arrive.
    pub(crate) inbox_ended: bool,
    pub(crate) reader: Option<Waker>,
    /// The messages that are not sent yet. `queued` is their total size in bytes.
    pub(crate) outbox: VecDeque<Item>,
    pub(crate) queued: usize,
    /// The response is large, and has a lower priority.
    pub(crate) is_large: bool,
    pub(crate) end: End,
    /// Tasks that wait for room in the outbox.
    pub(crate) room: Vec<Waker>,
    /// Tasks that wait for the stream to close.
    pub(crate) gone: Vec<Waker>,
    /// The unary call whose response is being sent. Holding it keeps the call counted as open.
    pub(crate) call: Option<Inner>,
}

/// Received data shorter than this many bytes is copied when it is buffered, so that it does not
/// keep the whole read buffer alive.
const COPY_THRESHOLD: usize = 8 * 1024;

/// How a stream ends after its last message.
#[derive(Default)]
pub(crate) enum End {
    /// More messages may follow.
    #[default]
    Open,
    /// Trailers with this gRPC status.
    Status(Status),
    /// The trailers of a response that is not gRPC.
    Trailers(HeaderMap),
    /// END_STREAM without trailers.
    Bare,
}

impl Buffers {
    /// Wakes all tasks that wait for this stream.
    pub(crate) fn wake_all(&mut self) {
        let wakers = self.room.drain(..).chain(self.reader.take()).chain(self.gone.drain(..));
        wakers.for_each(Waker::wake);
    }

    /// Buffers received data. A small piece is copied, since it would keep the whole read buffer alive.
    pub(crate) fn put_unread(&mut self, data: Bytes, ended: bool) {
        if data.len() < COPY_THRESHOLD {
            self.small.extend_from_slice(&data);
        } else {
            if !self.small.is_empty() {
                self.inbox.push_back(self.small.split().freeze());
            }
            self.inbox.push_back(data);
        }
        self.inbox_ended |= ended;
        self.reader.take().into_iter().for_each(Waker::wake);
    }

    /// Takes the oldest buffered data.
    pub(crate) fn take_unread(&mut self) -> Option<Bytes> {
        if let Some(data) = self.inbox.pop_front() {
            return Some(data);
        }
        (!self.small.is_empty()).then(|| std::mem::take(&mut self.small).freeze())
    }

    pub(crate) fn unread(&self) -> usize {
        self.inbox.iter().map(Bytes::len).sum::<usize>() + self.small.len()
    }
}

/// Stores a waker, unless an equivalent one is stored.
pub(crate) fn remember(place: &mut Option<Waker>, waker: &Waker) {
    if !place.as_ref().is_some_and(|there| there.will_wake(waker)) {
        *place = Some(waker.clone());
    }
}

/// Hashes stream IDs with one multiplication. The factor is random, so that a client cannot choose
/// IDs that collide.
#[derive(Clone)]
pub(crate) struct ByNumber(u64);

pub(crate) struct NumberHasher {
    factor: u64,
    hash: u64,
}

impl ByNumber {
    fn new() -> ByNumber {
        ByNumber(RandomState::new().hash_one(0) | 1)
    }
}

impl BuildHasher for ByNumber {
    type Hasher = NumberHasher;

    fn build_hasher(&self) -> NumberHasher {
        NumberHasher { factor: self.0, hash: 0 }
    }
}

impl Hasher for NumberHasher {
    fn finish(&self) -> u64 {
        self.hash
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u32(u32::from(*byte)));
    }

    fn write_u32(&mut self, n: u32) {
        let wide = u128::from(self.hash ^ u64::from(n)) * u128::from(self.factor);
        self.hash = wide as u64 ^ (wide >> 64) as u64 ^ (wide as u64).rotate_right(32);
    }
}

/// When the last stream closes, the stream table's memory is freed if the table has more than this
/// many slots.
const KEPT: usize = 256;

/// The streams that are open.
pub(crate) struct Streams {
    slots: Slab<Stream>,
    ids: HashMap<u32, u32, ByNumber>,
}

impl Streams {
    pub(crate) fn new() -> Streams {
        Streams { slots: Slab::new(), ids: HashMap::with_hasher(ByNumber::new()) }
    }

    pub(crate) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(crate) fn insert(&mut self, stream: Stream) -> Key {
        let id = stream.id;
        let slot = self.slots.insert(stream) as u32;
        self.ids.insert(id, slot);
        Key { slot, id }
    }

    pub(crate) fn find(&self, id: u32) -> Option<Key> {
        self.ids.get(&id).map(|slot| Key { slot: *slot, id })
    }

    pub(crate) fn get(&mut self, key: Key) -> Option<&mut Stream> {
        self.slots.get_mut(key.slot as usize).filter(|stream| stream.id == key.id)
    }

    pub(crate) fn contains(&self, key: Key) -> bool {
        self.slots.get(key.slot as usize).is_some_and(|stream| stream.id == key.id)
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<Stream> {
        self.get(key)?;
        let stream = self.slots.remove(key.slot as usize);
        self.ids.remove(&key.id);
        if self.ids.is_empty() && self.slots.capacity() > KEPT {
            // Frees the memory after a burst.
            self.slots = Slab::new();
            self.ids.shrink_to(KEPT);
        }
        Some(stream)
    }

    pub(crate) fn all(&mut self) -> impl Iterator<Item = (Key, &mut Stream)> {
        self.slots
            .iter_mut()
            .map(|(slot, stream)| (Key { slot: slot as u32, id: stream.id }, stream))
    }
}

/// The IDs of the most recent streams that the server has ended before the client did. Frames for
/// these streams can still arrive, and are not protocol errors.
pub(crate) struct EndedEarly {
    ids: HashSet<u32, ByNumber>,
    order: VecDeque<u32>,
    max: usize,
}

impl EndedEarly {
    pub(crate) fn new(max: usize) -> EndedEarly {
        EndedEarly { ids: HashSet::with_hasher(ByNumber::new()), order: VecDeque::new(), max }
    }

    pub(crate) fn insert(&mut self, id: u32) {
        self.ids.insert(id);
        self.order.push_back(id);
        while self.order.len() > self.max
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
    }

    pub(crate) fn contains(&self, id: u32) -> bool {
        !self.ids.is_empty() && self.ids.contains(&id)
    }

    /// Forgets a stream once the client has ended it too.
    pub(crate) fn remove(&mut self, id: u32) {
        if self.ids.remove(&id) && self.ids.is_empty() {
            self.order.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(id: u32) -> Stream {
        Stream { id, ..Stream::default() }
    }

    #[test]
    fn keys_of_streams_that_are_gone_name_nothing() {
        let mut streams = Streams::new();
        let first = streams.insert(stream(1));
        let second = streams.insert(stream(3));
        assert_eq!(
            (streams.find(1), streams.find(3), streams.len()),
            (Some(first), Some(second), 2)
        );
        assert!(streams.remove(first).is_some());
        assert!(streams.get(first).is_none() && streams.remove(first).is_none());
        let third = streams.insert(stream(5));
        assert_eq!(third.slot, first.slot);
        assert!(streams.get(first).is_none() && streams.contains(third));
        assert_eq!(streams.find(1), None);
        assert_eq!(streams.all().count(), 2);
    }

    #[test]
    fn data_waits_in_its_order_and_small_pieces_together() {
        let mut more = Buffers::default();
        let mut want = Vec::new();
        for n in 0..100u8 {
            let piece = vec![n; if n % 10 == 0 { COPY_THRESHOLD } else { 3 }];
            want.extend_from_slice(&piece);
            more.put_unread(piece.into(), n == 99);
        }
        assert_eq!(more.unread(), want.len());
        let pieces: Vec<Bytes> = std::iter::from_fn(|| more.take_unread()).collect();
        assert_eq!((pieces.len(), pieces.concat() == want), (20, true));
        assert!(more.inbox_ended && more.unread() == 0);
    }

    #[test]
    fn room_of_a_burst_is_given_back() {
        let mut streams = Streams::new();
        let keys: Vec<Key> = (0..1_000).map(|n| streams.insert(stream(2 * n + 1))).collect();
        keys.iter().for_each(|key| assert!(streams.remove(*key).is_some()));
        assert_eq!(streams.slots.capacity(), 0);
        let key = streams.insert(stream(9_001));
        assert!(streams.contains(key) && !streams.contains(keys[0]));
    }

    #[test]
    fn the_oldest_of_those_that_ended_early_are_forgotten() {
        let mut early = EndedEarly::new(2);
        for id in [1, 3, 5] {
            early.insert(id);
        }
        assert_eq!([1, 3, 5].map(|id| early.contains(id)), [false, true, true]);
        early.remove(5);
        assert_eq!([3, 5].map(|id| early.contains(id)), [true, false]);
    }
}
