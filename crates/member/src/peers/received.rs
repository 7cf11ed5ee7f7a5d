//! Passes raft's messages from other members to the node. The thread that reads them usually runs
//! the node itself and also sends the answers, so that one wake-up is enough instead of three.

use std::mem;

use etch_api::pb::raftpb::Message;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::inbox::Command;

/// Messages that have been read and not yet submitted to the node.
#[derive(Default)]
pub struct Received {
    messages: Mutex<Vec<Command>>,
    filled: Notify,
}

impl Received {
    /// Adds a message.
    pub fn push(&self, message: Message) {
        let command = Command::Step(Box::new(message));
        self.messages.lock().push(command);
        self.filled.notify_one();
    }

    /// The task that submits the messages. It runs after all connections that were ready, so their
    /// messages form one batch.
    pub async fn hand_over(&self, submit: impl Fn(&mut Vec<Command>)) {
        let mut messages = Vec::new();
        loop {
            self.filled.notified().await;
            mem::swap(&mut *self.messages.lock(), &mut messages);
            submit(&mut messages);
        }
    }
}
