//! The node's thread: sleeps until there is a command or a timer is due, then runs a turn. Not here: the turn
//! (`node_driver`).

use std::sync::Arc;

use super::node_driver::{SharedDriver, Turned};
use crate::clock::Clock;
use crate::inbox::Inbox;

/// What the thread works with.
pub struct NodeThread {
    /// The member, and what its turns need.
    pub driver: Arc<SharedDriver>,
    /// The command queue.
    pub inbox: Arc<Inbox>,
    /// The process's clock.
    pub clock: Clock,
}

impl NodeThread {
    /// Runs until it is stopped and everything applied is in the B+tree.
    pub fn run(self) {
        let mut commands = Vec::new();
        while self.driver.turn(&mut commands) != Turned::Over {
            self.inbox.take(&mut commands, self.clock);
        }
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        self.driver.close();
    }
}
