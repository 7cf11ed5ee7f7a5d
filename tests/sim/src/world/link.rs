//! The link between two members: its bandwidth, and send queues with the same bounds as in
//! `etch_raft_transport`.

use std::collections::VecDeque;

use bytes::Bytes;
use etch_api::pb::raftpb::{Entry, Message, MessageType};

use crate::params::SECOND;

/// The two streams to a peer. Heartbeats and votes do not wait behind appends.
#[derive(Default)]
pub struct Link {
    appends: Queue,
    others: Queue,
}

#[derive(Default)]
struct Queue {
    /// For each waiting message, when its transmission begins, and its size in memory.
    waiting: VecDeque<(u64, usize)>,
    bytes: usize,
    busy_until: u64,
}

impl Link {
    /// Queues a message, and returns when its transmission ends, or `None` if the queue is full. An
    /// empty queue accepts any size.
    pub fn push(
        &mut self,
        message: &Message,
        now: u64,
        bandwidth: u64,
        queue_bytes: usize,
    ) -> Option<u64> {
        let (queue, bound) = match message.r#type() {
            MessageType::MsgApp => (&mut self.appends, queue_bytes),
            _ => (&mut self.others, queue_bytes + queue_bytes / 4),
        };
        while let Some((_, size)) = queue.waiting.pop_front_if(|(begins, _)| *begins < now) {
            queue.bytes -= size;
        }
        let entries = message.entries.len();
        let data = message.entries.iter().map(data_bytes).sum::<usize>();
        let size = size_of::<Message>() + entries * size_of::<Entry>() + data;
        if queue.bytes > 0 && queue.bytes + size > bound {
            return None;
        }
        let begins = queue.busy_until.max(now);
        queue.waiting.push_back((begins, size));
        queue.bytes += size;
        queue.busy_until =
            begins + (data + (1 + entries) * HEADER_BYTES) as u64 * SECOND / bandwidth;
        Some(queue.busy_until)
    }
}

/// About what a message, and each entry in it, takes on the wire beside the data.
const HEADER_BYTES: usize = 20;

pub fn data_bytes(entry: &Entry) -> usize {
    entry.data.as_ref().map_or(0, Bytes::len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn appends_wait_for_the_link_and_overflow_while_heartbeats_pass() {
        let of = |kind: MessageType, entries| Message {
            r#type: Some(kind.into()),
            entries,
            ..Message::default()
        };
        let append = of(MessageType::MsgApp, vec![Entry::normal(1, 1, vec![0; 9960].into())]);
        let heartbeat = of(MessageType::MsgHeartbeat, Vec::new());
        let mut link = Link::default();
        let mut push = |message, now| link.push(message, now, 10_000, 25_000);
        assert_eq!([0; 3].map(|now| push(&append, now)), [Some(SECOND), Some(2 * SECOND), None]);
        assert_eq!(push(&heartbeat, 0), Some(SECOND / 500));
        assert_eq!(push(&append, SECOND), Some(3 * SECOND));
    }
}
