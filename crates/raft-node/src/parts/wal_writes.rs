//! The writes that the node has issued to the WAL, and the messages that wait for them.

use std::collections::VecDeque;

use raft::eraftpb::{HardState, Message};

use crate::convert;
use crate::output::LogWrite;

/// A write that the WAL has not yet made durable.
#[derive(Debug)]
struct InFlight {
    sequence: u64,
    /// The number of raft's `Ready`; 0 if raft does not wait for this write.
    ready: u64,
    /// The hard state that the write records.
    hard_state: Option<HardState>,
}

/// Tracks what the WAL has durably recorded, and what it is still writing.
#[derive(Debug, Default)]
pub(crate) struct WalWrites {
    /// The number of WAL writes passed to the driver since startup.
    issued: u64,
    /// The writes that are not durable yet. Their sequence numbers are consecutive, and end at
    /// `issued`.
    in_flight: VecDeque<InFlight>,
    /// The last `Ready` that was reported to raft as durable. Raft keeps a record of each later
    /// `Ready`.
    persisted_ready: u64,
    /// A hard state in which only the commit index has changed. It needs no sync of its own: it goes with the next
    /// write, or alone before a raft snapshot, a change of members or a stop.
    unwritten_state: Option<HardState>,
    durable_commit: u64,
    durable_term: u64,
    /// The index of the last entry written to the WAL that removes another member.
    last_removal: u64,
    /// Votes and acknowledgements, each with the number of the write that must be durable before
    /// the message is sent.
    held_messages: VecDeque<(u64, Message)>,
}

impl WalWrites {
    /// `hard_state` is raft's state after recovery, and `durable_commit` is the commit index in the
    /// WAL.
    pub fn new(hard_state: HardState, durable_commit: u64, last_removal: u64) -> Self {
        Self {
            durable_commit,
            last_removal,
            durable_term: hard_state.term,
            // An etcd that was killed may have a B+tree that is further than the commit index in its log.
            unwritten_state: Some(hard_state).filter(|state| state.commit > durable_commit),
            ..Self::default()
        }
    }

    /// The highest commit index that is durably recorded.
    pub fn durable_commit(&self) -> u64 {
        self.durable_commit
    }

    /// The highest term that is durably recorded.
    pub fn durable_term(&self) -> u64 {
        self.durable_term
    }

    /// The sequence number up to which all writes are durable.
    pub fn durable_sequence(&self) -> u64 {
        self.in_flight.front().map_or(self.issued, |write| write.sequence - 1)
    }

    /// The sequence number that the next write will get.
    pub fn next_sequence(&self) -> u64 {
        self.issued + 1
    }

    /// Whether all issued writes are durable.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether raft waits for one of the writes in flight.
    pub fn is_awaited_by_raft(&self) -> bool {
        self.in_flight.iter().any(|write| write.ready != 0)
    }

    /// Whether the hard state has changed since the last write.
    pub fn has_unwritten_state(&self) -> bool {
        self.unwritten_state.is_some()
    }

    /// Sets the hard state that the next write records.
    pub fn set_hard_state(&mut self, state: HardState) {
        self.unwritten_state = Some(state);
    }

    /// Records the index of a new entry that removes another member.
    pub fn set_last_removal(&mut self, index: u64) {
        self.last_removal = index;
    }

    /// Whether the last removal of another member is at or below raft's commit index `committed`,
    /// but above the commit index in the WAL.
    pub fn has_unrecorded_removal(&self, committed: u64) -> bool {
        (self.durable_commit + 1..=committed).contains(&self.last_removal)
    }

    /// Numbers `write`, adds the hard state if it has changed, and tracks the write until it is
    /// durable. `ready` is the number of raft's `Ready`, or 0 if raft does not wait for the write.
    pub fn issue(&mut self, write: &mut LogWrite, ready: u64) {
        let hard_state = self.unwritten_state.take();
        debug_assert!(
            hard_state.as_ref().is_none_or(|state| state.commit >= self.durable_commit),
            "the WAL would record a lower commit index"
        );
        self.issued += 1;
        write.sequence = self.issued;
        write.batch.hard_state = hard_state.as_ref().map(convert::hard_state_to_wal);
        self.in_flight.push_back(InFlight { sequence: self.issued, ready, hard_state });
    }

    /// Records that the writes up to `sequence` are durable. Returns the highest `Ready` among them,
    /// or `None` if none of them was in flight.
    pub fn complete(&mut self, sequence: u64) -> Option<u64> {
        debug_assert!(sequence <= self.issued, "invariant I1: a write is durable before it exists");
        let mut ready = None;
        while let Some(write) = self.in_flight.pop_front_if(|write| write.sequence <= sequence) {
            if let Some(state) = write.hard_state {
                self.durable_commit = self.durable_commit.max(state.commit);
                self.durable_term = self.durable_term.max(state.term);
            }
            ready = ready.max(Some(write.ready));
        }
        ready
    }

    /// Records that raft's output is durable up to `ready`. Returns `false` if raft knows that
    /// already.
    pub fn advance_persisted(&mut self, ready: u64) -> bool {
        let is_new = ready > self.persisted_ready;
        if is_new {
            self.persisted_ready = ready;
        }
        is_new
    }

    /// Whether the oldest write in flight was reported to raft as durable, which must never happen.
    pub fn was_reported_early(&self) -> bool {
        self.in_flight
            .front()
            .is_some_and(|write| (1..=self.persisted_ready).contains(&write.ready))
    }

    /// Holds `messages` until all writes that were issued so far are durable.
    pub fn hold_messages(&mut self, messages: Vec<Message>) {
        let write = self.issued;
        self.held_messages.extend(messages.into_iter().map(|message| (write, message)));
    }

    /// Takes the held messages that wait for no write after the sequence number `durable`.
    pub fn release_messages(&mut self, durable: u64) -> Vec<Message> {
        let count = self.held_messages.partition_point(|(write, _)| *write <= durable);
        self.held_messages.drain(..count).map(|(_, message)| message).collect()
    }

    #[cfg(test)]
    pub fn persisted_ready(&self) -> u64 {
        self.persisted_ready
    }
}
