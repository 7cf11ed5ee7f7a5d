//! Linearizable reads in a cluster with several members: those of this member's clients, and those
//! for which other members ask it as their leader. One read-index round serves all reads that
//! arrived before it began. The next one begins when it is complete, or earlier if the members are
//! far apart.
//!
//! A sole voter needs no round, but waits until it has applied its commit index, because a learner
//! may be ahead of it.

use std::collections::VecDeque;
use std::mem;

use bytes::Bytes;
use etch_mutant::mutant;

use crate::tuning::{PEER_READS_MAX, READ_INDEX_RETRY_MS, READ_OVERLAP_MIN_MS, READ_ROUNDS_MAX};

/// Generates the ids of read-index rounds, unique in the life of the process. raft-rs identifies a round only by its
/// id, so a late acknowledgement of a reused id would confirm a newer round.
#[derive(Debug)]
pub struct RoundIds {
    prefix: u64,
    next: u64,
}

const COUNTER: u64 = (1 << 48) - 1;

impl RoundIds {
    /// An id is two bytes of the member's id and a counter. The counter starts at `seed`, so that a
    /// late response to an earlier run does not match.
    pub fn new(member: u64, seed: u64) -> Self {
        Self { prefix: member << 48, next: seed }
    }

    /// A new id.
    pub fn next(&mut self) -> u64 {
        self.next = self.next.wrapping_add(1);
        self.prefix | self.next & COUNTER
    }
}

struct Reader<T> {
    caller: T,
    deadline_ms: u64,
    /// The id of the lease if this is a lease renewal, or `None` for an ordinary read.
    lease: Option<i64>,
}

/// The sender of a read-index request.
#[derive(Debug, PartialEq, Eq)]
pub enum Requester {
    /// Another member, by its id.
    Member(u64),
    /// A read replica, identified by the number of its connection.
    Replica(u64),
}

/// A read-index request of another member or a replica.
#[derive(Debug, PartialEq, Eq)]
pub struct PeerRead {
    pub from: Requester,
    /// The id that the sender gave the request. Senders may reuse ids.
    pub id: Bytes,
}

struct Round<T> {
    id: u64,
    asked_ms: u64,
    readers: Vec<Reader<T>>,
    peers: VecDeque<PeerRead>,
}

/// The pending linearizable reads. A read waits for a read-index round to begin, then for the
/// round's response, and then until the read index is applied.
pub struct Reads<T> {
    /// Readers that wait for the next round.
    waiting: Vec<Reader<T>>,
    /// Requests of other members that wait for the next round.
    peers: VecDeque<PeerRead>,
    /// The rounds in flight, oldest first. A response completes its round and all earlier ones, so a retry is just
    /// another round.
    rounds: VecDeque<Round<T>>,
    /// The duration of the last round that was answered.
    round_trip_ms: u64,
    last_success_ms: Option<u64>,
    /// Confirmed readers, each with the index that must be applied before it reads.
    confirmed: Vec<(u64, Reader<T>)>,
    /// The number of read-index responses that came late, and of requests that timed out.
    pub slow: u64,
    /// The number of read-index rounds that failed because the leader changed.
    pub failed: u64,
    /// When the log last reported that reads are waiting for a read index.
    reported_ms: u64,
    /// When a read-index timeout was last counted in `slow`.
    timed_out_ms: u64,
}

impl<T> Default for Reads<T> {
    fn default() -> Self {
        Self {
            waiting: Vec::new(),
            peers: VecDeque::new(),
            rounds: VecDeque::new(),
            round_trip_ms: 0,
            last_success_ms: None,
            confirmed: Vec::new(),
            slow: 0,
            failed: 0,
            reported_ms: 0,
            timed_out_ms: 0,
        }
    }
}

impl<T> Reads<T> {
    /// Queues a reader.
    pub fn push(&mut self, caller: T, deadline_ms: u64) {
        self.waiting.push(Reader { caller, deadline_ms, lease: None });
    }

    /// Queues the renewal of a lease.
    pub fn push_renewal(&mut self, lease: i64, caller: T, deadline_ms: u64) {
        self.waiting.push(Reader { caller, deadline_ms, lease: Some(lease) });
    }

    /// The read index of the last renewal that is confirmed and not released.
    pub fn last_renewal_index(&self) -> Option<u64> {
        self.confirmed.iter().rfind(|(_, reader)| reader.lease.is_some()).map(|(index, _)| *index)
    }

    /// The deadline of the oldest renewal that no majority has confirmed yet.
    pub fn oldest_renewal_deadline(&self) -> Option<u64> {
        self.unconfirmed().find(|reader| reader.lease.is_some()).map(|reader| reader.deadline_ms)
    }

    /// When the last successful round of this term began.
    pub fn last_success_ms(&self) -> Option<u64> {
        self.last_success_ms
    }

    /// Records that a round of this term, which began at `began_ms`, has succeeded.
    pub fn record_success(&mut self, began_ms: u64) {
        self.last_success_ms = self.last_success_ms.max(Some(began_ms));
    }

    /// Forgets the last successful round, after a change of the term or the leader.
    pub fn forget_success(&mut self) {
        self.last_success_ms = None;
    }

    /// Queues a read-index request of another member or a read replica. Above `PEER_READS_MAX`, the
    /// oldest requests are dropped.
    pub fn push_peer(&mut self, peer: PeerRead) {
        self.peers.push_back(peer);
        while self.peers.len() > PEER_READS_MAX {
            self.peers.pop_front();
        }
    }

    /// Drops the read-index requests of other members and replicas after a loss of leadership. The
    /// senders retry with the next leader.
    pub fn forget_peers(&mut self) {
        self.peers.clear();
        for round in &mut self.rounds {
            round.peers.clear();
        }
        self.end_if_empty();
    }

    /// Drops the read-index requests of the read replica whose connection `link` has closed.
    pub fn forget_replica(&mut self, link: u64) {
        let in_rounds = self.rounds.iter_mut().map(|round| &mut round.peers);
        for peers in in_rounds.chain([&mut self.peers]) {
            peers.retain(|peer| peer.from != Requester::Replica(link));
        }
        self.end_if_empty();
    }

    fn end_if_empty(&mut self) {
        let is_empty = |round: &mut Round<T>| round.readers.is_empty() && round.peers.is_empty();
        while self.rounds.pop_front_if(is_empty).is_some() {}
    }

    /// Begins a read-index round for the waiting reads, if a round is due. `ask` sends the
    /// read-index request and returns its id.
    pub fn ask(&mut self, now_ms: u64, ask: impl FnOnce() -> u64) {
        if self.wake_at().map_or(self.has_waiting(), |due_ms| due_ms <= now_ms) {
            let readers = mem::take(&mut self.waiting);
            let peers = mem::take(&mut self.peers);
            self.rounds.push_back(Round { id: ask(), asked_ms: now_ms, readers, peers });
        }
    }

    fn has_waiting(&self) -> bool {
        !self.waiting.is_empty() || !self.peers.is_empty()
    }

    /// Processes raft's responses, which are pairs of round id and read index. A response for an
    /// unknown round counts as late. `tell` is called for each confirmed request of another member
    /// or replica.
    pub fn answered(
        &mut self,
        now_ms: u64,
        answers: impl IntoIterator<Item = (Option<u64>, u64)>,
        mut tell: impl FnMut(PeerRead, u64),
    ) {
        for (id, index) in answers {
            let Some(at) = self.rounds.iter().position(|round| Some(round.id) == id) else {
                self.slow += 1;
                continue;
            };
            self.round_trip_ms = now_ms.saturating_sub(self.rounds[at].asked_ms);
            self.record_success(self.rounds[at].asked_ms);
            for round in self.rounds.drain(..=at) {
                self.confirmed.extend(round.readers.into_iter().map(|r| (index, r)));
                round.peers.into_iter().for_each(|peer| tell(peer, index));
            }
            self.end_if_empty();
        }
    }

    /// Releases the confirmed readers that `is_ready` accepts, given their read index and lease.
    pub fn release(
        &mut self,
        is_ready: impl Fn(u64, Option<i64>) -> bool,
        mut ready: impl FnMut(T),
    ) {
        let is_released = |(index, reader): &mut (u64, Reader<T>)| {
            mutant!(ReadBeforeApply, return true);
            is_ready(*index, reader.lease)
        };
        for (_, reader) in self.confirmed.extract_if(.., is_released) {
            ready(reader.caller);
        }
    }

    /// Releases all local readers. Only for a sole leader, whose state has every acknowledged write.
    pub fn release_all(&mut self, mut ready: impl FnMut(T)) {
        self.waiting.drain(..).for_each(|r| ready(r.caller));
        self.confirmed.drain(..).for_each(|(_, r)| ready(r.caller));
        for round in &mut self.rounds {
            round.readers.drain(..).for_each(|r| ready(r.caller));
        }
        self.end_if_empty();
    }

    /// Ends the rounds in flight, which the new leader will not answer. As in etcd, the readers of the first one fail,
    /// and later ones wait for the new leader.
    pub fn leader_changed(&mut self, mut lost: impl FnMut(T)) {
        let Some(first) = self.rounds.pop_front() else { return };
        self.failed += 1;
        first.readers.into_iter().for_each(|r| lost(r.caller));
        self.waiting.splice(..0, self.rounds.drain(..).flat_map(|round| round.readers));
    }

    /// Gives up the rounds in flight, whose responses are lost. Their readers and peer requests go
    /// into the next round.
    pub fn repeat_rounds(&mut self) {
        for round in self.rounds.drain(..).rev() {
            self.waiting.splice(..0, round.readers);
            round.peers.into_iter().rev().for_each(|peer| self.peers.push_front(peer));
        }
    }

    /// Readers that no leader has confirmed yet, oldest first.
    fn unconfirmed(&self) -> impl Iterator<Item = &Reader<T>> {
        self.rounds.iter().flat_map(|round| &round.readers).chain(&self.waiting)
    }

    /// Removes the readers that have timed out. Returns whether one of them was unconfirmed.
    pub fn expire(&mut self, now_ms: u64, mut gone: impl FnMut(T)) -> bool {
        let late = |r: &Reader<T>| r.deadline_ms <= now_ms;
        let has_timed_out = self.unconfirmed().next().is_some_and(late);
        self.waiting.extract_if(.., |r| late(r)).for_each(|r| gone(r.caller));
        self.confirmed.extract_if(.., |(_, r)| late(r)).for_each(|(_, r)| gone(r.caller));
        for round in &mut self.rounds {
            round.readers.extract_if(.., |r| late(r)).for_each(|r| gone(r.caller));
        }
        self.end_if_empty();
        has_timed_out
    }

    /// Counts a timeout, and returns whether to report it. Both happen once in each `timeout_ms`, as in etcd, which
    /// makes one request for all readers that wait.
    pub fn count_timeout(&mut self, now_ms: u64, timeout_ms: u64) -> bool {
        let is_due = now_ms >= self.timed_out_ms + timeout_ms;
        if is_due {
            self.timed_out_ms = now_ms;
            self.slow += 1;
        }
        is_due
    }

    /// Whether to report that readers wait for the leader: once in each retry interval, if one has waited for that
    /// long. `timeout_ms` is the time between a reader's arrival and its deadline.
    pub fn report_wait(&mut self, now_ms: u64, timeout_ms: u64) -> bool {
        let Some(oldest) = self.unconfirmed().next() else { return false };
        let waited = (now_ms + timeout_ms).saturating_sub(oldest.deadline_ms);
        let is_due =
            waited >= READ_INDEX_RETRY_MS && now_ms >= self.reported_ms + READ_INDEX_RETRY_MS;
        if is_due {
            self.reported_ms = now_ms;
        }
        is_due
    }

    /// Whether a round is in flight.
    pub fn has_round(&self) -> bool {
        !self.rounds.is_empty()
    }

    /// Whether a new reader would wait for a response or a retry, before its own round begins.
    pub fn is_blocked(&self) -> bool {
        let rounds_max = if self.round_trip_ms < READ_OVERLAP_MIN_MS { 1 } else { READ_ROUNDS_MAX };
        self.rounds.len() as u64 >= rounds_max
    }

    /// When [`Reads::ask`] begins another round beside those in flight. Overlapping rounds are
    /// spread over the round trip.
    pub fn wake_at(&self) -> Option<u64> {
        let mut interval_ms = READ_INDEX_RETRY_MS;
        if self.has_waiting() && !self.is_blocked() {
            interval_ms = interval_ms.min(self.round_trip_ms.div_ceil(READ_ROUNDS_MAX));
        }
        self.rounds.back().map(|round| round.asked_ms + interval_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_wait_is_reported_once_in_each_interval() {
        let mut reads = Reads::default();
        assert!(!reads.report_wait(10_000, 7000), "no reader waits");
        reads.push(1, 17_000);
        let reported: Vec<u64> = (100..=111)
            .map(|tick| tick * 100)
            .filter(|now| reads.report_wait(*now, 7000))
            .collect();
        assert_eq!(reported, [10_500, 11_000]);
        reads.ask(11_200, || 1);
        assert!(reads.report_wait(11_500, 7000), "nor has the leader answered");
        reads.release_all(|_| {});
        assert!(!reads.report_wait(12_000, 7000));
    }

    #[test]
    fn readers_that_wait_together_time_out_as_one() {
        let mut reads = Reads::default();
        for arrival in (0..10_000).step_by(100) {
            reads.push(1, arrival + 7000);
        }
        let is_counted = |now: &u64| reads.expire(*now, |_| {}) && reads.count_timeout(*now, 7000);
        let counted: Vec<u64> = (0..20_000).step_by(100).filter(is_counted).collect();
        assert_eq!(counted, [7000, 14_000]);
        assert_eq!((reads.slow, reads.failed), (2, 0));
    }

    #[test]
    fn i9566_i20418_the_answer_to_any_try_of_a_round_counts_and_no_other() {
        let mut reads = Reads::default();
        let mut ids = RoundIds::new(0x1234, u64::MAX - 1);
        let mut asked = Vec::new();
        let mut ask = |reads: &mut Reads<u32>, now| {
            reads.ask(now, || {
                asked.push(ids.next());
                asked[asked.len() - 1]
            });
        };
        reads.push(1, 9000);
        ask(&mut reads, 0);
        reads.push(2, 9000);
        ask(&mut reads, 499);
        ask(&mut reads, 500);
        assert_eq!(asked.len(), 2);
        assert_ne!(asked[0], asked[1], "an id is never used again");
        assert_eq!(asked[0] >> 48, 0x1234);
        reads.answered(0, [(Some(asked[1] + 1), 3), (None, 0)], |_, _| {});
        let mut ready = Vec::new();
        reads.release(|index, _| index <= 10, |caller| ready.push(caller));
        assert!(ready.is_empty());
        assert_eq!(reads.slow, 2, "both are late");
        reads.answered(0, [(Some(asked[0]), 7)], |_, _| {});
        reads.release(|index, _| index <= 6, |caller| ready.push(caller));
        assert!(ready.is_empty(), "the index is not applied");
        reads.release(|index, _| index <= 7, |caller| ready.push(caller));
        assert_eq!(ready, [1], "a reader that came after the round began needs the next");
    }

    #[test]
    fn rounds_overlap_between_distant_members_and_no_reader_gets_an_earlier_one() {
        let mut reads = Reads::default();
        let mut asked = VecDeque::new();
        let mut longest = 0;
        for now in 0..1000 {
            let answer = asked.pop_front_if(|at: &mut u64| *at + 50 <= now);
            reads.answered(now, answer.map(|at| (Some(at), 0)), |_, _| {});
            let ready = |arrival: u64| {
                assert!(now - arrival >= 50);
                longest = longest.max(if arrival > 50 { now - arrival } else { 0 });
            };
            reads.release(|_, _| true, ready);
            reads.push(now, 9000);
            reads.ask(now, || {
                asked.push_back(now);
                now
            });
            assert!(asked.len() as u64 <= READ_ROUNDS_MAX);
        }
        assert_eq!(longest, 51);
    }

    #[test]
    fn a_round_serves_all_waiting_readers_and_the_next_begins_when_it_is_over() {
        let mut reads = Reads::default();
        let peer = |id| PeerRead { from: Requester::Member(8), id: Bytes::from_static(id) };
        reads.push(1, 9000);
        reads.push_peer(peer(b"a"));
        let mut asked = 0;
        let mut ask = |reads: &mut Reads<u32>| {
            reads.ask(0, || {
                asked += 1;
                asked
            });
            asked
        };
        assert_eq!(ask(&mut reads), 1);
        reads.push_peer(peer(b"b"));
        assert_eq!(ask(&mut reads), 1, "one is in flight");
        let mut told = Vec::new();
        reads.answered(0, [(Some(1), 7)], |peer, index| told.push((peer, index)));
        assert_eq!(told, [(peer(b"a"), 7)]);
        assert_eq!(ask(&mut reads), 2);
        reads.forget_peers();
        reads.answered(0, [(Some(2), 7)], |peer, _| panic!("{peer:?} was forgotten"));
        assert_eq!(ask(&mut reads), 2, "no reader waits");
    }
}
