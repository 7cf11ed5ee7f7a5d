//! Shares a network thread between the watch streams that read history and all other work.
//!
//! The streams wait in one queue. In each round of the thread's event loop, the streams at the front
//! take one step each until the round's slice is used up. So a lease renewal waits for one slice,
//! however many watchers are behind. A stream holds nothing between two steps, so a client that
//! stops reading does not delay other streams.
//!
//! The caller chooses the unit of slices and costs. The server measures time, and the simulator
//! counts rows and events.
//!
//! Streams with live events are woken in groups, so the wait of a lease renewal does not grow with
//! their number either.

use std::collections::BTreeMap;

/// The most streams that are woken in one round.
const STREAMS_PER_ROUND: usize = 32;

/// The watch streams of one thread that wait to read history. A stream is identified by the token
/// that it has at the thread's [`Doorbell`](super::Doorbell).
#[derive(Default)]
pub struct CatchUpQueue {
    /// The ticket number of each stream that has joined the queue and has not had its turn.
    tickets: BTreeMap<u64, u64>,
    /// The streams that no round has woken yet, by ticket number.
    waiting: BTreeMap<u64, u64>,
    next_ticket: u64,
    slice: u64,
    spent: u64,
}

impl CatchUpQueue {
    /// Adds a stream to the end of the queue, unless the stream has a place already.
    pub fn join(&mut self, stream: u64) {
        self.tickets.entry(stream).or_insert_with(|| {
            self.next_ticket += 1;
            self.waiting.insert(self.next_ticket, stream);
            self.next_ticket
        });
    }

    /// Removes a stream from the queue, if the stream has a place.
    pub fn leave(&mut self, stream: u64) {
        if let Some(ticket) = self.tickets.remove(&stream) {
            self.waiting.remove(&ticket);
        }
    }

    /// Returns whether any stream waits for a round.
    pub fn needs_round(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Begins a round of the event loop in which reads of history may cost `slice` in total. Returns the streams that
    /// the caller must wake.
    pub fn begin_round(&mut self, slice: u64) -> Vec<u64> {
        self.slice = slice;
        self.spent = 0;
        let front = std::iter::from_fn(|| self.waiting.pop_first());
        front.take(STREAMS_PER_ROUND).map(|(_, stream)| stream).collect()
    }

    /// Returns whether the stream may read history now. If so, the stream leaves the queue, and the
    /// caller must [`charge`](Self::charge) the step. Otherwise the stream keeps its place, and a
    /// later round wakes it.
    pub fn take_turn(&mut self, stream: u64) -> bool {
        let Some(&ticket) = self.tickets.get(&stream) else { return false };
        if self.spent >= self.slice || self.waiting.contains_key(&ticket) {
            self.waiting.insert(ticket, stream);
            return false;
        }
        self.tickets.remove(&stream);
        true
    }

    /// Charges the cost of a stream's step to the current round.
    pub fn charge(&mut self, cost: u64) {
        self.spent = self.spent.saturating_add(cost);
    }

    /// Returns the cost of the current round's steps so far.
    pub fn spent(&self) -> u64 {
        self.spent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_few_steps_however_many_streams_wait_and_each_stream_gets_its_turn() {
        // This stream is blocked by its client, and never takes its turn.
        const BLOCKED: u64 = 400;
        let mut queue = CatchUpQueue::default();
        queue.join(BLOCKED);
        (0..400).for_each(|stream| queue.join(stream));
        let mut steps = [0; 400];
        for round in 1..=200 {
            for stream in queue.begin_round(100) {
                if stream != BLOCKED && queue.take_turn(stream) {
                    queue.charge(25);
                    queue.join(stream);
                    steps[stream as usize] += 1;
                }
            }
            assert_eq!(steps.iter().sum::<usize>(), 4 * round);
        }
        assert_eq!(steps, [2; 400]);
        (0..=BLOCKED).for_each(|stream| queue.leave(stream));
        assert!(queue.tickets.is_empty() && !queue.needs_round());
    }
}
