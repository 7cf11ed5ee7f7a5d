//! The command queue of the node. A batch takes one lock and at most one wake-up.

use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::task::Wake;
use std::time::Duration;
use std::{fmt, mem};

use etch_api::Error;
use etch_mutant::mutant;
use etch_raft_node::driver::{self, Callback, Idle};
use etch_raft_node::{CallState, Milestone};
use etch_state::Reply;
use etch_state::sync::{AtomicBool, Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::clock::Clock;
use crate::proposal_times::ProposalTimes;

/// The outcome of a call.
pub type Outcome = Result<Reply, Error>;

/// The receiver of an outcome.
#[derive(Debug)]
pub enum Caller {
    /// A call that waits on a network thread.
    Net {
        /// The thread's number.
        thread: usize,
        /// The call's slot in that thread's table of pending calls.
        slot: usize,
        /// Whether the call has ended; none for reads, which need not be canceled.
        ended: Option<Arc<CallEnded>>,
    },
    /// A waiting task, and whether the client's call that it serves has ended.
    Task(oneshot::Sender<Outcome>, Option<Arc<CallEnded>>),
    /// Like `Task`. After a timeout, the second channel gets the outcome if the proposal is applied
    /// after all.
    Persistent(oneshot::Sender<Outcome>, Option<Arc<CallEnded>>, Option<oneshot::Sender<Outcome>>),
    /// A waiting task whose request is not proposed again if it is lost with the leader.
    Once(oneshot::Sender<Outcome>),
}

impl etch_raft_node::Caller for Caller {
    fn state(&self) -> CallState {
        match self {
            Caller::Task(answer, _) | Caller::Persistent(answer, ..) | Caller::Once(answer)
                if answer.is_closed() =>
            {
                CallState::Ended
            }
            Caller::Net { ended, .. }
            | Caller::Task(_, ended)
            | Caller::Persistent(_, ended, _) => {
                ended.as_ref().map_or(CallState::Waiting, |call| call.state())
            }
            Caller::Once(_) => CallState::Waiting,
        }
    }

    fn is_repeatable(&self) -> bool {
        !matches!(self, Caller::Once(_))
    }

    fn late_caller(&mut self) -> Option<Self> {
        let Caller::Persistent(.., late) = self else { return None };
        Some(Caller::Task(late.take()?, None))
    }

    fn reached(&self, milestone: Milestone) -> bool {
        let (Caller::Net { ended: Some(call), .. } | Caller::Task(_, Some(call))) = self else {
            return false;
        };
        let Some(times) = &call.times else { return false };
        times.record(milestone);
        true
    }
}

/// A flag that tells whether a client's call has ended. The connection sets the flag through its
/// `Wake` implementation, independently of the node.
#[derive(Debug, Default)]
pub struct CallEnded {
    is_set: AtomicBool,
    hang_up: Option<HangUp>,
    /// The times of a traced call. They travel with the flag, so that a `Caller` stays small.
    times: Option<Arc<ProposalTimes>>,
}

impl CallEnded {
    /// Creates the flag of a running call. The progress of the call's proposal is recorded in `times`.
    pub fn new(times: Option<Arc<ProposalTimes>>, hang_up: Option<HangUp>) -> Self {
        Self { is_set: AtomicBool::new(false), hang_up, times }
    }

    /// Records that the call has ended.
    pub fn set(&self) {
        self.is_set.store(true, Ordering::Release);
    }

    /// Returns whether the call has ended.
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    pub(crate) fn state(&self) -> CallState {
        match &self.hang_up {
            _ if self.is_set() => CallState::Ended,
            Some(HangUp { began_ms, has_happened }) if has_happened() => {
                CallState::HungUp { began_ms: *began_ms }
            }
            _ => CallState::Waiting,
        }
    }
}

impl Wake for CallEnded {
    fn wake(self: Arc<Self>) {
        self.set();
    }
}

/// Detects [`CallState::HungUp`] for a call that continues after the end of its client's input.
pub struct HangUp {
    /// When the call began, by the member's clock.
    pub began_ms: u64,
    /// Returns whether the client's input has ended.
    pub has_happened: Box<dyn Fn() -> bool + Send + Sync>,
}

impl fmt::Debug for HangUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HangUp").field("began_ms", &self.began_ms).finish_non_exhaustive()
    }
}

/// An input of the node.
pub type Command = driver::Command<Caller>;

/// The callback for a command, and the receiver of its result. The channel is closed if the member
/// halts first.
pub fn answer_channel<T: Send + 'static>() -> (Callback<T>, oneshot::Receiver<T>) {
    let (sender, receiver) = oneshot::channel();
    (Box::new(move |result| drop(sender.send(result))), receiver)
}

#[derive(Default)]
struct Inner {
    commands: Vec<Command>,
    idle: Idle,
    /// Whether the node's thread is asleep, waiting for a command or its timer.
    is_asleep: bool,
}

impl Inner {
    fn can_defer(&self, commands: &[Command]) -> bool {
        commands.iter().all(|command| self.idle.can_defer(command))
    }

    /// Returns whether the caller must notify the node's thread.
    fn wake(&mut self) -> bool {
        mem::take(&mut self.is_asleep)
    }
}

/// The node's inbox. Bounded by the node, which refuses proposals beyond its limit, and by the number of
/// concurrent calls of the connections.
#[derive(Default)]
pub struct Inbox {
    inner: Mutex<Inner>,
    filled: Condvar,
    /// Whether the inbox drops all commands. Only written while `inner` is locked. Each turn reads
    /// the flag several times, and would otherwise compete with the network threads for the lock.
    is_closed: AtomicBool,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops all commands from now on, so that their callers see the node as stopped, and wakes the node's thread.
    pub fn close(&self) {
        let mut inner = self.lock();
        self.is_closed.store(true, Ordering::Release);
        inner.is_asleep = false;
        let dropped = mem::take(&mut inner.commands);
        drop((inner, dropped));
        self.filled.notify_one();
    }

    /// Whether the member is halted.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Adds one command.
    pub fn push(&self, command: Command) {
        self.extend(&mut vec![command]);
    }

    /// Adds a batch; `commands` is left empty, and keeps its capacity.
    pub fn extend(&self, commands: &mut Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        let mut inner = self.lock();
        if self.is_closed() {
            drop(inner);
            return commands.clear();
        }
        let is_due = !inner.can_defer(commands);
        inner.commands.append(commands);
        mutant!(RaceCommandWithoutWakeUp, return);
        if is_due && inner.wake() {
            drop(inner);
            self.filled.notify_one();
        }
    }

    /// Moves all commands to `out`, which must be empty. If there are none, sleeps until a wake-up or the node's timer.
    pub fn take(&self, out: &mut Vec<Command>, clock: Clock) {
        let mut inner = self.lock();
        let timeout = Duration::from_millis(inner.idle.until.saturating_sub(clock.now_ms()));
        let mut is_closed = self.is_closed();
        mutant!(RaceSleepAfterClose, is_closed = false);
        if inner.commands.is_empty() && !timeout.is_zero() && !is_closed {
            inner.is_asleep = true;
            let waited = self.filled.wait_timeout(inner, timeout);
            inner = waited.unwrap_or_else(PoisonError::into_inner).0;
            inner.is_asleep = false;
        }
        mem::swap(&mut inner.commands, out);
    }

    /// Whether the node's thread sleeps and would be woken for `commands`, so that the caller should take the turn
    /// inline. Then deferred commands are moved to the front of `commands`.
    pub fn claim_inline_turn(&self, commands: &mut Vec<Command>) -> bool {
        let mut inner = self.lock();
        let mut is_claimed = inner.is_asleep && !inner.can_defer(commands);
        mutant!(RaceInlineTurnOvertakes, is_claimed = true);
        if is_claimed && !inner.commands.is_empty() {
            commands.splice(..0, inner.commands.drain(..));
        }
        is_claimed
    }

    /// Stores the result of a turn, before the next one begins. Wakes the node's thread if the next
    /// timer has moved earlier, or a queued command can no longer be deferred.
    pub fn set_idle(&self, idle: Idle) {
        let mut inner = self.lock();
        let is_earlier = idle.until < inner.idle.until;
        inner.idle = idle;
        let mut is_due = is_earlier || !inner.can_defer(&inner.commands);
        mutant!(RaceDeferredReadForgotten, is_due = is_earlier);
        mutant!(RaceEarlierTimerIgnored, is_due = !inner.can_defer(&inner.commands));
        if is_due && inner.wake() {
            drop(inner);
            self.filled.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG_MS: u64 = 60_000;

    /// Runs `what` while the node's thread sleeps. Returns the number of commands that the thread
    /// gets when it wakes.
    fn woken_to(inbox: &Inbox, what: impl FnOnce()) -> usize {
        let clock = Clock::start();
        let idle = inbox.lock().idle;
        inbox.set_idle(Idle { until: clock.now_ms() + LONG_MS, ..idle });
        std::thread::scope(|threads| {
            let reader = threads.spawn(|| {
                let mut out = Vec::new();
                inbox.take(&mut out, clock);
                out.len()
            });
            while !inbox.lock().is_asleep {
                std::thread::yield_now();
            }
            what();
            reader.join().unwrap()
        })
    }

    #[test]
    fn a_batch_wakes_the_sleeper_and_arrives_in_order() {
        let inbox = Inbox::default();
        let clock = Clock::start();
        let mut batch = vec![Command::LogWritten(1), Command::LogWritten(2)];
        assert_eq!(woken_to(&inbox, || inbox.extend(&mut batch)), 2);
        let mut out = Vec::new();
        inbox.set_idle(Idle::default());
        inbox.take(&mut out, clock);
        assert!(out.is_empty());
    }

    #[test]
    fn reads_wake_no_thread_while_a_round_is_in_flight() {
        let inbox = Inbox::default();
        let read = || Command::Read(Caller::Net { thread: 0, slot: 0, ended: None });
        let during = |reads_wait| Idle { until: LONG_MS * 2, reads_wait };
        inbox.set_idle(during(true));
        let woken = woken_to(&inbox, || {
            inbox.push(read());
            assert!(inbox.lock().is_asleep, "the read can wait");
            inbox.set_idle(during(true));
            assert!(inbox.lock().is_asleep, "another turn has not changed that");
            inbox.push(Command::LogWritten(1));
        });
        assert_eq!(woken, 2, "the next wake-up takes it along");
        inbox.set_idle(during(true));
        let woken = woken_to(&inbox, || {
            inbox.push(read());
            inbox.set_idle(during(false));
        });
        assert_eq!(woken, 1, "the round is over");
    }
}
