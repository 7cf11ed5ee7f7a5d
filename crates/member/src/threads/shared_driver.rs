//! Decides which thread runs the node's next turn. A turn runs on the node's thread, or *inline* on
//! the peers thread, which saves two wake-ups for a message and its answer.

use std::sync::{Arc, PoisonError};

use etch_os::allocator;
use etch_raft_node::driver::Idle;
use etch_state::sync::Mutex;

use crate::clock::Clock;
use crate::inbox::{Command, Inbox};

/// Runs the turns of a node.
pub trait Driver: Send {
    /// Runs one turn, draining `commands`. Returns `None` once the node has stopped.
    fn turn(&mut self, commands: &mut Vec<Command>) -> Option<Idle>;
}

/// The node behind a lock, for all threads that may take its turns.
pub struct SharedDriver {
    /// None once the node's thread has ended.
    pub(super) driver: Mutex<Option<Box<dyn Driver>>>,
    inbox: Arc<Inbox>,
    clock: Clock,
}

impl SharedDriver {
    /// Shares a driver that gets its commands from `inbox`.
    pub fn new(driver: impl Driver + 'static, inbox: &Arc<Inbox>, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            driver: Mutex::new(Some(Box::new(driver))),
            inbox: Arc::clone(inbox),
            clock,
        })
    }

    /// The body of the node's thread. The node is dropped with the closure, also after a panic or if the thread never
    /// starts. That closes the queues of the workers, which then end.
    pub fn node_thread(self: Arc<Self>) -> impl FnOnce() + Send {
        struct Owner(Arc<SharedDriver>);

        impl Drop for Owner {
            fn drop(&mut self) {
                *self.0.driver.lock().unwrap_or_else(PoisonError::into_inner) = None;
            }
        }

        let owner = Owner(self);
        move || {
            let Owner(shared) = &owner;
            let mut commands = Vec::new();
            while shared.turn(&mut commands) {
                allocator::release_if_due();
                shared.inbox.take(&mut commands, shared.clock);
            }
        }
    }

    /// Runs a turn on the node's thread. Returns false once the node has stopped.
    pub(super) fn turn(&self, commands: &mut Vec<Command>) -> bool {
        // A panic may have left the node inconsistent, so do not recover from a poisoned lock.
        let mut held = self.driver.lock().expect("a turn of the node panicked");
        held.as_mut().is_some_and(|driver| self.run(driver.as_mut(), commands))
    }

    /// Handles `commands` in an inline turn if that saves a wake-up, and queues them otherwise.
    /// `commands` is left empty.
    pub fn submit(&self, commands: &mut Vec<Command>) {
        // If a turn has panicked, the node's thread will find the lock poisoned, and report it.
        if self.inbox.claim_inline_turn(commands)
            && let Ok(Some(driver)) = self.driver.try_lock().as_deref_mut()
        {
            self.run(driver.as_mut(), commands);
        }
        self.inbox.extend(commands);
    }

    /// Runs a turn and stores its result in the inbox. The caller holds the driver's lock, so the
    /// results are stored in the order of the turns.
    fn run(&self, driver: &mut dyn Driver, commands: &mut Vec<Command>) -> bool {
        let idle = driver.turn(commands);
        // If the node has stopped, the default `Idle` wakes the node's thread so that it exits.
        self.inbox.set_idle(idle.unwrap_or_default());
        idle.is_some()
    }
}
