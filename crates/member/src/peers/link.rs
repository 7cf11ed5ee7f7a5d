//! Receives the transport's events: raft's messages go to the node, other events to the log.

use std::sync::{Arc, Once};

use etch_api::pb::raftpb::Message;
use etch_os::logging::{self, Logger};
use etch_raft_transport::{
    Event, InstallError, Job, Level, LocalBoxFuture, Owner, SnapshotBody, Value,
};
use etch_state::members::Members;
use parking_lot::RwLock;

use super::receive::Receiver;
use super::received::Received;
use super::{FailedSnapshots, snapshot_threads, v2_content};
use crate::inbox::{Command, Inbox};
use crate::lifecycle::{End, Lifecycle};

/// Handles the callbacks of the peer transport.
pub struct Link {
    /// This member's id.
    pub member: u64,
    /// The node's command queue.
    pub inbox: Arc<Inbox>,
    /// Raft messages on their way to the node.
    pub received: Arc<Received>,
    /// The member table, to check for removed members.
    pub members: Arc<RwLock<Members>>,
    /// Receives incoming snapshots.
    pub receiver: Receiver,
    /// Keeps the errors of snapshot transfers.
    pub failed_snapshots: Arc<FailedSnapshots>,
    /// Notified when this member has been removed from the cluster.
    pub lifecycle: Arc<Lifecycle>,
    /// The logger.
    pub log: Logger,
    /// Logs the warning about data of the v2 API only once.
    pub v2_warning: Once,
}

impl Link {
    fn warn_of_v2_content(&self, message: &Message) {
        if !self.v2_warning.is_completed() && v2_content::is_in(message) {
            self.v2_warning.call_once(|| v2_content::warn(&self.log, "the cluster"));
        }
    }
}

impl Owner for Link {
    fn receive(&self, message: Message) {
        self.warn_of_v2_content(&message);
        self.received.push(message);
    }

    fn unreachable(&self, member: u64) {
        self.inbox.push(Command::Unreachable(member));
    }

    fn process_ended(&self, member: u64) {
        self.inbox.push(Command::ProcessEnded(member));
    }

    fn snapshot_sent(&self, member: u64, delivered: bool) {
        self.inbox.push(Command::SnapshotSent { member, delivered });
    }

    fn is_removed(&self, member: u64) -> bool {
        self.members.read().is_removed(member)
    }

    fn expelled(&self) {
        self.lifecycle.request_end(End::Removed);
    }

    fn install<'a>(
        &'a self,
        message: Message,
        body: &'a mut SnapshotBody,
    ) -> LocalBoxFuture<'a, Result<(), InstallError>> {
        self.warn_of_v2_content(&message);
        Box::pin(self.receiver.receive(message, body))
    }

    fn in_background(&self, job: Job) {
        snapshot_threads::run(&self.lifecycle.threads, job);
    }

    fn log(&self, event: Event) {
        self.failed_snapshots.note(self.member, &event);
        let line = event.line(self.member);
        let level = match line.level {
            Level::Debug => logging::Level::Debug,
            Level::Info => logging::Level::Info,
            Level::Warn => logging::Level::Warn,
            Level::Error => logging::Level::Error,
        };
        self.log.write(level, file!(), line!(), line.message, |fields| {
            for (key, value) in &line.fields {
                match value {
                    Value::Text(text) => fields.add(key, text),
                    Value::Texts(texts) => fields.add(key, &serde_json::Value::from(texts.clone())),
                    Value::Number(number) => fields.add(key, number),
                    Value::Time(time) => fields.add(key, time),
                    Value::Flag(flag) => fields.add(key, flag),
                }
            }
        });
    }
}
