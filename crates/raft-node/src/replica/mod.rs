//! Read replicas. A replica is a node that is in no member table. It begins with a copy of the
//! database, and a *source* feeds it the entries that the source has applied. The replica's raft
//! sees the entries as a leader's committed appends, and the replica's proposals and read-index
//! requests travel back over the same *link*. So all else works as on a follower.
//!
//! A link is an ordered connection with a number that its process does not use again. Before a
//! source's driver passes on a link's first message, it completes a linearizable read: the source
//! then has every entry that the replica can have.
//!
//! Writes, locks, logins and permission checks therefore take the same paths as on a follower. Only
//! promotions and requests about a lease's remaining time are relayed as HTTP requests.

mod drops;
mod feeds;
mod follow;
mod message;
mod sources;
mod transit;

pub use self::drops::DropReason;
pub(crate) use self::feeds::Feeds;
pub(crate) use self::follow::Follower;
#[cfg(test)]
pub(crate) use self::message::hash;
pub use self::message::{End, Heartbeat, Message, Position, Resume};
pub use self::sources::Sources;
use crate::Caller;
use crate::node::Node;
use crate::output::Output;

impl<T: Caller> Node<T> {
    /// Processes a message of this node's source, or of one of its replicas.
    pub fn step_link(&mut self, link: u64, message: Message) {
        let stepped = match self.follower.as_ref().is_some_and(|follower| follower.has(link)) {
            true => self.step_source(message),
            false => self.step_replica(link, message),
        };
        if let Err(why) = stepped {
            self.end_link(link, why);
        }
    }

    /// Reports that a link is closed. An unknown link number is ignored.
    pub fn link_closed(&mut self, link: u64) {
        self.feeds.close(link, self.now_ms);
        self.reads.forget_replica(link);
        self.source_closed(link);
    }

    fn end_link(&mut self, link: u64, why: End) {
        self.link_closed(link);
        self.outbox.send_on_link(link, Message::End(why));
    }

    /// Adds the messages for the source and for read replicas to `out`, at the end of a turn.
    pub(crate) fn send_on_links(&mut self, out: &mut Output<T>) {
        self.report_to_source();
        self.dismiss_replicas_if_disk_hangs();
        self.feed_replicas();
        self.report_drops(out);
        self.outbox.flush_links(out);
    }
}
