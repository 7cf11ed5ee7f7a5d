//! A peer's send queue, bounded in bytes. Appends are dropped first: raft resends them, but votes, heartbeats and
//! forwarded proposals must get through a backlog.

use std::collections::VecDeque;
use std::mem::size_of;

use etch_api::pb::raftpb::{Entry, Message, MessageType};

use crate::codec::MAX_MESSAGE;

/// The limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    /// A `MsgApp` is dropped if it would take the queue above this many bytes.
    pub append_bytes: usize,
    /// A message of any type is dropped if it would take the queue above this many bytes.
    pub total_bytes: usize,
    pub messages: usize,
}

/// A FIFO queue of messages.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    messages: VecDeque<Message>,
    bytes: usize,
}

impl Queue {
    /// Enqueues a message if there is room. An empty queue accepts any size up to the peer's message limit.
    pub(crate) fn push(&mut self, message: Message, bounds: Bounds) -> bool {
        let size = size(&message);
        if size as u64 > MAX_MESSAGE {
            return false;
        }
        let kind = message.r#type();
        let max =
            if kind == MessageType::MsgApp { bounds.append_bytes } else { bounds.total_bytes };
        let is_full = !self.messages.is_empty() && self.bytes + size > max;
        if is_full || self.messages.len() >= bounds.messages {
            // If the queue is full, a new heartbeat may replace an old heartbeat at the front. Any
            // other message is dropped.
            if kind != MessageType::MsgHeartbeat || !self.drop_old_heartbeat() {
                return false;
            }
        }
        self.bytes += size;
        self.messages.push_back(message);
        true
    }

    pub(crate) fn pop(&mut self) -> Option<Message> {
        let message = self.messages.pop_front()?;
        self.bytes -= size(&message);
        Some(message)
    }

    /// Moves messages to `batch` until they total at least `bytes` or the queue is empty.
    pub(crate) fn take(&mut self, bytes: usize, batch: &mut VecDeque<Message>) {
        if batch.is_empty() && self.bytes <= bytes {
            self.bytes = 0;
            std::mem::swap(batch, &mut self.messages);
            return;
        }
        let mut taken = 0;
        while taken < bytes
            && let Some(message) = self.pop()
        {
            taken += size(&message);
            batch.push_back(message);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Drops the first message if it is a heartbeat.
    fn drop_old_heartbeat(&mut self) -> bool {
        let is_heartbeat = |message: &Message| message.r#type() == MessageType::MsgHeartbeat;
        self.messages.front().is_some_and(is_heartbeat) && self.pop().is_some()
    }
}

/// A message's size in memory, which also serves as a bound of its encoded size.
pub(crate) fn size(message: &Message) -> usize {
    let len = |bytes: &Option<bytes::Bytes>| bytes.as_ref().map_or(0, bytes::Bytes::len);
    let entries = message.entries.iter().map(|entry| size_of::<Entry>() + len(&entry.data));
    let snapshot = message.snapshot.as_ref().map_or(0, |snapshot| len(&snapshot.data));
    size_of::<Message>() + entries.sum::<usize>() + len(&message.context) + snapshot
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const BOUNDS: Bounds = Bounds { append_bytes: 10_000, total_bytes: 12_000, messages: 100 };

    fn message(kind: MessageType, data: usize) -> Message {
        let entry = Entry::normal(1, 1, Bytes::from(vec![0; data]));
        let entries = if data == 0 { Vec::new() } else { vec![entry] };
        Message { r#type: Some(kind.into()), entries, ..Message::default() }
    }

    #[test]
    fn appends_give_way_first() {
        let mut queue = Queue::default();
        assert!(queue.push(message(MessageType::MsgApp, 9_000), BOUNDS), "there is room");
        assert!(!queue.push(message(MessageType::MsgApp, 2_000), BOUNDS), "appends have no more");
        assert!(queue.push(message(MessageType::MsgProp, 1_000), BOUNDS), "others have");
        assert!(!queue.push(message(MessageType::MsgProp, 2_000), BOUNDS), "until that is full");
        assert!(queue.pop().is_some() && queue.pop().is_some() && queue.pop().is_none());
        assert_eq!(queue.bytes, 0);
    }

    #[test]
    fn a_message_larger_than_the_bounds_goes_alone() {
        let mut queue = Queue::default();
        assert!(queue.push(message(MessageType::MsgApp, 50_000), BOUNDS), "nothing else waits");
        assert!(!queue.push(message(MessageType::MsgApp, 1), BOUNDS), "full");
    }

    #[test]
    fn i19635_a_new_heartbeat_replaces_an_old_one() {
        let mut queue = Queue::default();
        let bounds = Bounds { messages: 3, ..BOUNDS };
        for term in 1..=5 {
            let beat = Message { term: Some(term), ..message(MessageType::MsgHeartbeat, 0) };
            assert!(queue.push(beat, bounds), "it takes the place of the oldest");
        }
        let terms: Vec<u64> = std::iter::from_fn(|| queue.pop()).map(|beat| beat.term()).collect();
        assert_eq!(terms, [3, 4, 5]);
    }

    #[test]
    fn a_batch_is_bounded_and_keeps_the_order() {
        let mut queue = Queue::default();
        let mut batch = VecDeque::new();
        for term in 0..10 {
            let append = Message { term: Some(term), ..message(MessageType::MsgApp, 500) };
            assert!(queue.push(append, BOUNDS), "there is room");
        }
        queue.take(1_500, &mut batch);
        assert!((1..10).contains(&batch.len()));
        let mut terms: Vec<u64> = batch.drain(..).map(|append| append.term()).collect();
        queue.take(usize::MAX, &mut batch);
        terms.extend(batch.drain(..).map(|append| append.term()));
        assert_eq!(terms, (0..10).collect::<Vec<u64>>());
        assert_eq!(queue.bytes, 0);
    }
}
