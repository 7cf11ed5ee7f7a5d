//! Flow control of a leader's appends to one follower. What is in flight fits the transport's
//! queue, so a slow link loses no append and gets each entry once.

use std::collections::VecDeque;

use etch_mutant::mutant;

use crate::tuning::{APPENDS_IN_FLIGHT_MAX, WINDOWS_PER_PEER_QUEUE};

/// The appends that a follower has not acknowledged.
#[derive(Debug, Default)]
pub struct SendWindow {
    /// The last index and the size of each append, oldest first.
    appends: VecDeque<(u64, usize)>,
    bytes: usize,
}

impl SendWindow {
    pub fn sent(&mut self, last_index: u64, bytes: usize) {
        self.appends.push_back((last_index, bytes));
        self.bytes += bytes;
    }

    pub fn acknowledged(&mut self, index: u64) {
        while let Some((_, bytes)) = self.appends.pop_front_if(|(last, _)| *last <= index) {
            self.bytes -= bytes;
        }
    }

    pub fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    /// Whether another append may be sent, however large it is.
    pub fn has_room(&self, queue_bytes: usize) -> bool {
        let mut bytes_max = queue_bytes / WINDOWS_PER_PEER_QUEUE;
        mutant!(UnboundedWindow, bytes_max = usize::MAX);
        self.bytes <= bytes_max && self.appends.len() < APPENDS_IN_FLIGHT_MAX
    }
}
