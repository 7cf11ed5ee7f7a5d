//! Which events a stream shares with the store's arena, and which events it gets as copies.

use super::super::OutMessage;
use super::super::pins::WASTE_MAX;
use super::*;
use crate::mvcc::ARENA_CHUNK;

/// The most chunks that a stream pins with one small event each.
const PINNED_MAX: usize = WASTE_MAX / ARENA_CHUNK + 1;

impl Bench {
    fn put_into_new_chunk(&mut self, key: &str) {
        self.world.chunk += 1;
        self.put(key);
    }

    /// Returns the encoded events of a poll, without copying their bytes.
    fn poll_pieces(&mut self) -> Vec<Bytes> {
        pieces(&mut self.stream, &self.world)
    }

    /// Counts the pieces that share their memory with the store's events.
    fn count_pinning(&self, pieces: &[Bytes]) -> usize {
        let is_shared =
            |piece: &&Bytes| self.world.log.iter().any(|e| e.field.as_ptr() == piece.as_ptr());
        pieces.iter().filter(is_shared).count()
    }
}

fn pieces(stream: &mut StreamState, world: &World) -> Vec<Bytes> {
    let mut out = Vec::new();
    while stream.poll(world, 1 << 20, &mut out).unwrap() {}
    out.iter().flat_map(OutMessage::pieces).cloned().collect()
}

#[test]
fn a_stalled_stream_pins_few_chunks_and_keeps_its_events_across_a_compaction() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(watch("a", ""));
    (0..CHUNKS).for_each(|_| b.put_into_new_chunk("a"));
    b.put("other");
    b.world.compact(b.world.revision());
    let got = b.poll_pieces();
    assert_eq!(b.count_pinning(&got), PINNED_MAX);
    assert!(got.iter().eq(b.world.log[..CHUNKS].iter().map(|event| &event.field)));
    assert_eq!(b.stream.len(), 1, "the watcher was canceled");
}

#[test]
fn a_copied_event_has_its_previous_value() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(WatchCreateRequest { prev_kv: true, ..watch("a", "") });
    (0..4 * PINNED_MAX).for_each(|_| b.put_into_new_chunk("a"));
    let events: Vec<_> = b.poll().into_iter().flat_map(|response| response.events).collect();
    assert_eq!(events.len(), 4 * PINNED_MAX);
    assert!(events.windows(2).all(|pair| pair[1].prev_kv == pair[0].kv));
}

#[test]
fn unsent_messages_count_until_they_are_sent() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(watch("a", ""));
    // The first event after the stall is a copy, because the stream has not been polled since.
    for (has_unsent, pinning) in [(false, 50), (true, PINNED_MAX), (false, 49)] {
        b.stream.set_has_unsent(has_unsent);
        let mut got = Vec::new();
        for _ in 0..50 {
            b.put_into_new_chunk("a");
            got.extend(b.poll_pieces());
        }
        assert_eq!((got.len(), b.count_pinning(&got)), (50, pinning));
    }
}

#[test]
fn a_stream_that_gets_most_writes_needs_no_copies() {
    // An event has its key twice, so these events fill a quarter of a chunk and most of a chunk.
    for (key_len, per_chunk) in [(ARENA_CHUNK / 8, 4), (ARENA_CHUNK / 3, 1)] {
        let key = "k".repeat(key_len);
        let mut b = Bench::new(StreamConfig::default());
        b.create(watch(&key, ""));
        b.stream.set_has_unsent(true);
        for _ in 0..30 {
            b.world.chunk += 1;
            (0..per_chunk).for_each(|_| b.put(&key));
            let got = b.poll_pieces();
            assert_eq!(b.count_pinning(&got), per_chunk);
        }
    }
}

#[test]
fn stalled_streams_share_their_copies() {
    let mut b = Bench::new(StreamConfig::default());
    b.create(watch("a", ""));
    let mut other = StreamState::new(&b.hub, &b.doorbell, 6, 0, StreamConfig::default());
    other.create(&watch("a", "b"), Ok(()), &b.world);
    (0..50).for_each(|_| b.put_into_new_chunk("a"));
    let (ours, theirs) = (b.poll_pieces(), pieces(&mut other, &b.world));
    assert_eq!((ours.len(), b.count_pinning(&ours)), (50, PINNED_MAX));
    assert!(ours.iter().map(|piece| piece.as_ptr()).eq(theirs.iter().map(|piece| piece.as_ptr())));
}
