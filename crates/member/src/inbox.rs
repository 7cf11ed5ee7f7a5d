//! The command queue of the node. A batch takes one lock and at most one wake-up. Not here: handling the
//! commands (`node_thread`).

use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Wake;
use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::RequestKind;
use etch_api::pb::raftpb::{ConfChangeType, Message, MessageType};
use etch_node::{Done, RaftStatus, Refusal};
use etch_state::auth::AuthInfo;
use etch_state::version::Version;
use etch_state::{Incoming, Reply};
use tokio::sync::oneshot;

use crate::clock::Clock;

/// The outcome of a call.
pub type Outcome = Result<Reply, Error>;

/// Where an outcome goes.
#[derive(Debug)]
pub enum Caller {
    /// A call that a net thread has kept, by its slot there.
    Net {
        /// Which net thread.
        thread: usize,
        /// Which of its calls.
        slot: usize,
        /// Whether the call has ended; none for reads, which may as well go on.
        ended: Option<Arc<CallEnded>>,
    },
    /// A task that waits, and whether the client's call has ended that it serves, if there is one.
    Task(oneshot::Sender<Outcome>, Option<Arc<CallEnded>>),
}

impl etch_node::Caller for Caller {
    fn has_ended(&self) -> bool {
        let (Caller::Net { ended, .. } | Caller::Task(_, ended)) = self;
        ended.as_ref().is_some_and(|ended| ended.0.load(Ordering::Acquire))
            || matches!(self, Caller::Task(answer, _) if answer.is_closed())
    }
}

/// A flag that is set by waking it. A call's connection does so when the call ends, whatever the node is doing.
#[derive(Debug, Default)]
pub struct CallEnded(AtomicBool);

impl Wake for CallEnded {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
    }
}

/// A command for the node. It cannot be printed, as it can contain password hashes.
pub enum Command {
    /// A request for the log: its kind and its encoded body.
    Propose(RequestKind, Bytes, Caller),
    /// The same in a user's name.
    ProposeAs(AuthInfo, RequestKind, Bytes, Caller),
    /// A compaction whose caller waits until its work is done.
    ProposePhysical(Bytes, Caller),
    /// A change of the membership: what, whom, and the member as JSON.
    ProposeChange(ConfChangeType, u64, Bytes, Caller),
    /// Tell the caller when a read is linearizable.
    Read(Caller),
    /// Tell the caller when this lease may be renewed.
    ConfirmRenewal(i64, Caller),
    /// Say whether this learner has caught up with the leader.
    CheckLearner(u64, Caller),
    /// Hand leadership to this voter.
    TransferLeader(u64, oneshot::Sender<Result<(), Error>>),
    /// Say how raft is.
    Status(oneshot::Sender<RaftStatus>),
    /// A raft message from another member.
    Step(Box<Message>),
    /// Messages to this member do not get through.
    Unreachable(u64),
    /// The process of another member has ended.
    ProcessEnded(u64),
    /// A snapshot for another member has arrived there, or has not.
    SnapshotSent {
        /// The member.
        member: u64,
        /// Whether its raft has it.
        delivered: bool,
    },
    /// The leader's snapshot: raft's message, and the store that came with it.
    Install {
        /// The message.
        message: Box<Message>,
        /// The store, read and checked.
        incoming: Box<Incoming>,
        /// Told whether raft wants it.
        answer: oneshot::Sender<Result<bool, Refusal>>,
    },
    /// The lowest version that a member runs, if all have said theirs.
    LowestVersion(Option<Version>),
    /// Let so many ticks go by for raft at once.
    FastForward(u64),
    /// The WAL is durable up to and with this write.
    LogWritten(u64),
    /// The node's job is done, and took so long.
    JobDone(Box<Done>, Duration),
    /// The B+tree holds this index and this revision.
    Committed {
        /// The applied index.
        index: u64,
        /// The store's revision.
        revision: i64,
    },
    /// Tell the caller when everything applied is in the B+tree.
    CommitAll(Caller),
    /// Commit everything, then answer and end.
    Stop,
}

/// What the node does while nothing comes in, as of its last turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rest {
    /// Its next turn is due at this time.
    pub until: u64,
    /// A read-index round is under way. Reads that come in wait until it is over, so nobody is woken for them.
    pub reads_wait: bool,
    /// Proposals would join a batch that waits anyway, so they wake no thread.
    pub proposals_wait: bool,
}

impl Rest {
    /// Whether these commands can stay in the queue until the next turn.
    fn can_defer(self, commands: &[Command]) -> bool {
        commands.iter().all(|command| match command {
            Command::Read(_) | Command::ConfirmRenewal(..) => self.reads_wait,
            Command::Propose(..) | Command::ProposeAs(..) => self.proposals_wait,
            Command::Step(message) => {
                self.proposals_wait && message.r#type() == MessageType::MsgProp
            }
            _ => false,
        })
    }
}

#[derive(Default)]
struct Inner {
    commands: Vec<Command>,
    rest: Rest,
    /// The node's thread sleeps.
    is_asleep: bool,
}

impl Inner {
    /// Whether the thread must be woken, which the caller does.
    fn wake(&mut self) -> bool {
        mem::take(&mut self.is_asleep)
    }
}

/// The node's inbox. Bounded by the node, which refuses proposals beyond its limit, and by the number of
/// calls that connections may have under way.
#[derive(Default)]
pub struct Inbox {
    inner: Mutex<Inner>,
    filled: Condvar,
    /// Set while `inner` is locked.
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

    /// Adds a batch; `commands` is left empty, with its room.
    pub fn extend(&self, commands: &mut Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        let mut inner = self.lock();
        if self.is_closed() {
            drop(inner);
            return commands.clear();
        }
        let is_due = !inner.rest.can_defer(commands);
        inner.commands.append(commands);
        if is_due && inner.wake() {
            drop(inner);
            self.filled.notify_one();
        }
    }

    /// Moves what is there to `out`, which must be empty. If nothing is, sleeps until the node's next turn is due, or until
    /// it is woken.
    pub fn take(&self, out: &mut Vec<Command>, clock: Clock) {
        let mut inner = self.lock();
        let patience = Duration::from_millis(inner.rest.until.saturating_sub(clock.now_ms()));
        if inner.commands.is_empty() && !patience.is_zero() && !self.is_closed() {
            inner.is_asleep = true;
            let waited = self.filled.wait_timeout(inner, patience);
            inner = waited.unwrap_or_else(PoisonError::into_inner).0;
            inner.is_asleep = false;
        }
        mem::swap(&mut inner.commands, out);
    }

    /// Whether the node's thread sleeps and would be woken for `commands`, so that another thread may as well take the
    /// turn. What nobody was woken for goes along: it is put before them.
    pub fn spare_wake(&self, commands: &mut Vec<Command>) -> bool {
        let mut inner = self.lock();
        let may = inner.is_asleep && !inner.rest.can_defer(commands);
        if may && !inner.commands.is_empty() {
            commands.splice(..0, inner.commands.drain(..));
        }
        may
    }

    /// Notes what a turn has said. It must come before the next turn begins.
    pub fn set_rest(&self, rest: Rest) {
        let mut inner = self.lock();
        let is_earlier = rest.until < inner.rest.until;
        inner.rest = rest;
        let is_due = is_earlier || !rest.can_defer(&inner.commands);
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

    /// Lets the node's thread sleep, does something, and says what it woke up to.
    fn woken_to(inbox: &Inbox, what: impl FnOnce()) -> usize {
        let clock = Clock::start();
        let rest = inbox.lock().rest;
        inbox.set_rest(Rest { until: clock.now_ms() + LONG_MS, ..rest });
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
        let (inbox, clock) = (Inbox::default(), Clock::start());
        let mut batch = vec![Command::LogWritten(1), Command::LogWritten(2)];
        assert_eq!(woken_to(&inbox, || inbox.extend(&mut batch)), 2);
        let mut out = Vec::new();
        inbox.set_rest(Rest::default());
        inbox.take(&mut out, clock);
        assert!(out.is_empty());
    }

    #[test]
    fn proposals_wake_nobody_while_a_batch_is_under_way() {
        let inbox = Inbox::default();
        let mine = || {
            Command::Propose(
                RequestKind::Put,
                Bytes::new(),
                Caller::Net { thread: 0, slot: 0, ended: None },
            )
        };
        let step = |kind: MessageType| {
            let message = Message { r#type: Some(kind.into()), ..Message::default() };
            Command::Step(Box::new(message))
        };
        inbox.set_rest(Rest { until: LONG_MS, proposals_wait: true, ..Rest::default() });
        let woken = woken_to(&inbox, || {
            inbox.push(mine());
            inbox.push(step(MessageType::MsgProp));
            assert!(inbox.lock().is_asleep, "both can wait");
            inbox.push(step(MessageType::MsgAppResp));
        });
        assert_eq!(woken, 3, "an acknowledgement may end the batch");
    }

    #[test]
    fn reads_wake_nobody_while_a_round_is_under_way() {
        let inbox = Inbox::default();
        let read = || Command::Read(Caller::Net { thread: 0, slot: 0, ended: None });
        let during = |reads_wait| Rest { until: LONG_MS * 2, reads_wait, ..Rest::default() };
        inbox.set_rest(during(true));
        let woken = woken_to(&inbox, || {
            inbox.push(read());
            assert!(inbox.lock().is_asleep, "the read can wait");
            inbox.set_rest(during(true));
            assert!(inbox.lock().is_asleep, "another turn has not changed that");
            inbox.push(Command::LogWritten(1));
        });
        assert_eq!(woken, 2, "whoever comes next brings it along");
        inbox.set_rest(during(true));
        let woken = woken_to(&inbox, || {
            inbox.push(read());
            inbox.set_rest(during(false));
        });
        assert_eq!(woken, 1, "the round is over");
    }
}
