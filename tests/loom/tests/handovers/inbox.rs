//! The node's inbox and its inline turns.

use std::sync::Arc;

use etch_loom::clock::Clock;
use etch_loom::inbox::{Command, Inbox};
use etch_loom::shared_driver::{Driver, SharedDriver};
use etch_mutant::Mutant;
use etch_raft_node::driver::Idle;
use loom::thread::{JoinHandle, yield_now};

use crate::world::caller;
use crate::{DEADLOCK, check, spawn};

/// A node that stops after a number of commands, and whose timer never fires. A read-index round is in flight
/// until the first [`message`] arrives.
struct CountingNode {
    inbox: Arc<Inbox>,
    commands_left: usize,
    last_message: u64,
}

impl Driver for CountingNode {
    fn turn(&mut self, commands: &mut Vec<Command>) -> Option<Idle> {
        for command in commands.drain(..) {
            self.commands_left -= 1;
            if let Command::LogWritten(number) = command {
                assert_eq!(number, self.last_message + 1, "out of order");
                self.last_message = number;
            }
        }
        let is_running = self.commands_left > 0 && !self.inbox.is_closed();
        is_running.then_some(Idle { until: u64::MAX, reads_wait: self.last_message == 0 })
    }
}

/// Returns a batch with one numbered command that cannot be deferred.
fn message(number: u64) -> Vec<Command> {
    vec![Command::LogWritten(number)]
}

/// Starts the thread of a node that stops after `commands_left` commands.
fn start(commands_left: usize) -> (Arc<Inbox>, Arc<SharedDriver>, JoinHandle<()>) {
    let inbox = Arc::new(Inbox::default());
    let node = CountingNode { inbox: Arc::clone(&inbox), commands_left, last_message: 0 };
    let driver = SharedDriver::new(node, &inbox, Clock::start());
    let thread = spawn(Arc::clone(&driver).node_thread());
    // Lets the node's thread fall asleep without using up a preemption.
    yield_now();
    (inbox, driver, thread)
}

/// Catches a removed wake-up in `Inbox::extend`.
#[test]
fn the_commands_of_two_threads_reach_the_node() {
    check(Mutant::RaceCommandWithoutWakeUp, DEADLOCK, || {
        let (inbox, driver, node) = start(2);
        let peers = spawn(move || driver.submit(&mut message(1)));
        inbox.push(Command::Unreachable(2));
        peers.join().unwrap();
        node.join().unwrap();
    });
}

/// Catches an `Inbox::take` that does not check for the close before it sleeps.
#[test]
fn closing_the_inbox_ends_the_nodes_thread() {
    check(Mutant::RaceSleepAfterClose, DEADLOCK, || {
        let (inbox, _, node) = start(1);
        inbox.close();
        node.join().unwrap();
    });
}

/// Catches an inline turn while the node's thread is awake, and may hold earlier messages.
#[test]
fn inline_and_queued_messages_keep_their_order() {
    check(Mutant::RaceInlineTurnOvertakes, "out of order", || {
        let (inbox, driver, node) = start(3);
        inbox.extend(&mut message(1));
        driver.submit(&mut message(2));
        driver.submit(&mut message(3));
        node.join().unwrap();
    });
}

/// Catches a removed wake-up for deferred commands in `Inbox::set_idle`.
#[test]
fn a_read_that_is_deferred_during_an_inline_turn_is_served() {
    check(Mutant::RaceDeferredReadForgotten, DEADLOCK, || {
        let (inbox, driver, node) = start(2);
        let network = spawn(move || inbox.push(Command::Read(caller())));
        driver.submit(&mut message(1));
        network.join().unwrap();
        node.join().unwrap();
    });
}

/// Catches a removed wake-up for an earlier timer in `Inbox::set_idle`.
#[test]
fn a_stop_in_an_inline_turn_ends_the_nodes_thread() {
    check(Mutant::RaceEarlierTimerIgnored, DEADLOCK, || {
        let (_, driver, node) = start(1);
        driver.submit(&mut message(1));
        node.join().unwrap();
    });
}
