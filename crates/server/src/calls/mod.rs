//! A network thread: one runtime, its connections and its running calls. The node's results come back through a
//! mailbox, in batches. Not here: what calls do (`services`), and connections (`port`).

mod admit;
pub mod claim;
pub mod lazy;
pub mod metadata;
pub mod reads;
pub mod room;
mod searches;
mod slow;
pub mod stream;
mod text;
pub mod unary;

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use etch_api::Code;
use etch_member::Member;
use etch_member::defrag::ROOT_AGE;
use etch_member::inbox::{Command, Outcome};
use etch_member::threads::node_driver::SharedDriver;
use etch_node::requests::{Frontend, Read};
use etch_rpc::{CallInfo, MessageBuf, Payload, Stats, Status};
use etch_state::auth::Held;
use etch_state::mvcc::RangeReply;
use etch_state::watch::Doorbell;
use tokio::sync::Notify;

use self::lazy::LargeAnswers;
use self::reads::Searching;
use self::searches::Searches;
use self::unary::{Call, Waiting};
use crate::account::budgets;
use crate::auth::jwt::Verified;
use crate::shared::Shared;

/// An operational error of ours that a client gets to see.
pub fn internal(error: &io::Error) -> Status {
    Status::new(Code::Unknown, error.to_string())
}

/// Whether a call is one message each way or a stream, as the metrics tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// One message each way.
    Unary,
    /// A stream in either direction.
    Stream,
}

impl Flow {
    fn name(self) -> &'static str {
        match self {
            Flow::Unary => "unary",
            Flow::Stream => "stream",
        }
    }
}

/// One net thread's own things. Everything on the thread shares it through `Rc`.
pub struct Net {
    /// For tasks of the thread that go on with a call.
    me: Weak<Net>,
    /// The member.
    pub member: Arc<Member>,
    /// The state that all network threads share.
    pub shared: Arc<Shared>,
    /// Which thread this is.
    number: usize,
    driver: Arc<SharedDriver>,
    /// Commands gathered in this turn of a connection.
    outbox: RefCell<Vec<Command>>,
    /// Reads gathered likewise, which the node has to confirm.
    reads: RefCell<Vec<(Call, CallInfo, Read)>>,
    waiting: RefCell<Vec<Option<Waiting>>>,
    free: RefCell<Vec<usize>>,
    /// Room for what turns bring that this thread takes.
    outcomes: Cell<Vec<(usize, Outcome)>>,
    buffer: RefCell<MessageBuf>,
    doorbell: Arc<Doorbell>,
    streams: RefCell<HashMap<u64, Rc<Notify>>>,
    next_token: Cell<u64>,
    /// The counters of this thread's connections.
    pub rpc: Arc<Stats>,
    /// Who may do what, as of the last look.
    permissions: RefCell<Held>,
    /// What clients may take, as of the last look.
    pub budgets: RefCell<budgets::Held>,
    /// Signed tokens that were good.
    pub verified: Verified,
    /// Calls of this turn by the version that their client names, for the metrics.
    versions: RefCell<Vec<(Vec<u8>, Flow, u64)>>,
    /// Ranges whose keys are being found.
    pub searches: Searches<Searching>,
    /// Large answers that are under way.
    pub large_answers: LargeAnswers,
    /// In how many looks in a row there was no leader.
    missed: Cell<u32>,
    /// Told of when there has been no leader for long.
    leaderless: Notify,
    /// Told of at the end of a connection's turn.
    gathered: Notify,
}

/// Streams that ask for a leader end after so many election timeouts without one, as in etcd.
const LEADERLESS: u32 = 3;
/// New ones wait so many for the next leader. One whose process has ended is missed at once here, and in etcd only after
/// about this time: until then the watches of its clients go on at the other members.
const NEXT_LEADER: u32 = 2;
/// Time between two looks for it.
const LOOK: Duration = Duration::from_millis(5);

/// Commands that are handed over at once: more at a time make none of them cheaper, and the node can begin.
const ENOUGH: usize = 64;

/// Room for encoded replies, taken anew when it is used up.
const BUFFER: usize = 64 << 10;

impl Net {
    /// The things of thread `number`.
    pub fn new(
        shared: Arc<Shared>,
        number: usize,
        driver: Arc<SharedDriver>,
        doorbell: Arc<Doorbell>,
        rpc: Arc<Stats>,
    ) -> Rc<Self> {
        Rc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            member: Arc::clone(&shared.member),
            shared,
            number,
            driver,
            outbox: RefCell::default(),
            reads: RefCell::default(),
            waiting: RefCell::default(),
            free: RefCell::default(),
            outcomes: Cell::default(),
            buffer: RefCell::new(MessageBuf::with_capacity(BUFFER)),
            doorbell,
            streams: RefCell::default(),
            next_token: Cell::new(0),
            rpc,
            permissions: RefCell::default(),
            budgets: RefCell::default(),
            verified: Verified::default(),
            versions: RefCell::default(),
            searches: Searches::default(),
            large_answers: LargeAnswers::default(),
            missed: Cell::new(0),
            leaderless: Notify::new(),
            gathered: Notify::new(),
        })
    }

    /// Itself, for a task; none once the thread ends.
    pub fn upgrade(&self) -> Option<Rc<Net>> {
        self.me.upgrade()
    }

    /// The member as the requests of this thread see it.
    pub fn frontend(&self) -> Frontend<'_> {
        let member = &*self.member;
        Frontend {
            member: member.identity.member,
            view: &member.view,
            store: &member.store,
            lessor: &member.lessor,
            quota: &member.quota,
            auth: &member.auth,
            permissions: &self.permissions,
            lease_ids: &self.shared.lease_ids,
            max_txn_ops: self.shared.limits.max_txn_ops,
        }
    }

    /// Adds a command to this turn's batch.
    pub fn command(&self, command: Command) {
        self.outbox.borrow_mut().push(command);
    }

    /// Hands over what was gathered outside of a connection's turn.
    pub fn send_now(&self) {
        self.ask_for_reads();
        self.member.inbox.extend(&mut self.outbox.borrow_mut());
    }

    /// The end of a connection's turn: what it gathered is handed over once the others have had theirs.
    pub fn end_turn(&self) {
        let gathered = self.outbox.borrow().len();
        if gathered >= ENOUGH {
            self.send_now();
        } else if gathered > 0 || !self.reads.borrow().is_empty() {
            self.gathered.notify_one();
        }
        // Before the answers leave: whoever has one finds it counted.
        self.tell_versions();
    }

    /// Hands over what all connections have gathered that had something to say at the same time, whose turns come before
    /// this task's: the node is woken once for all of them, and what they ask for goes through the log together.
    pub async fn hand_over(&self) {
        loop {
            self.gathered.notified().await;
            self.take_turn();
            self.send_now();
        }
    }

    /// Takes the node's turn with what was gathered, unless earlier calls are under way: then the thread has enough to
    /// do. It saves waking the node's thread.
    fn take_turn(&self) {
        self.ask_for_reads();
        let mut outbox = self.outbox.borrow_mut();
        let waiting = self.waiting.borrow().len() - self.free.borrow().len();
        if outbox.is_empty() || outbox.len() != waiting {
            return;
        }
        let mut outcomes = self.outcomes.take();
        self.driver.try_run_inline(self.number, &mut outbox, &mut outcomes);
        drop(outbox);
        self.deliver(&mut outcomes);
        self.outcomes.set(outcomes);
    }

    /// Header and range in one buffer, for answers that are not large.
    pub fn encode_range(&self, mut range: RangeReply) -> io::Result<Payload> {
        let mut buffer = self.buffer.borrow_mut();
        let out = buffer.begin();
        self.shared.header.encode(range.revision, self.member.view.term(), out, 1);
        while range.fill(out, usize::MAX)? {}
        Ok(buffer.end())
    }

    /// Counts a call by its client's version; the metrics hear of it once a turn.
    pub fn requested(&self, version: &[u8], flow: Flow) {
        let mut versions = self.versions.borrow_mut();
        match versions.iter_mut().find(|(v, f, _)| v == version && *f == flow) {
            Some((.., count)) => *count += 1,
            None => versions.push((version.to_vec(), flow, 1)),
        }
    }

    /// Tells the metrics of the calls counted so far.
    pub fn tell_versions(&self) {
        for (version, flow, count) in self.versions.borrow_mut().drain(..) {
            let count = i64::try_from(count).unwrap_or(i64::MAX);
            let version = String::from_utf8_lossy(&version);
            self.member.metrics.server.requests.add([&version, flow.name()], count);
        }
    }

    /// Returns when there is a leader, or when there has been none for some time.
    pub async fn next_leader(&self) {
        while self.member.view.leader() == 0 && self.missed.get() < NEXT_LEADER {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Returns when there has been no leader for too long.
    pub async fn leader_lost(&self) {
        self.leaderless.notified().await;
    }

    /// Finds the keys of long ranges, for as long as the thread runs.
    pub async fn search(&self) {
        self.searches.run(|searching| reads::go_on(self, searching)).await;
    }

    /// Sees to it that no large answer holds a root of the B+tree for long, for as long as the thread runs.
    pub async fn let_go_of_roots(&self) {
        loop {
            tokio::time::sleep(ROOT_AGE).await;
            self.large_answers.release_snapshots(&self.member.store);
        }
    }

    /// Looks for the leader once an election timeout, for as long as the thread runs.
    pub async fn watch_leader(&self) {
        loop {
            tokio::time::sleep(Duration::from_millis(self.member.election_ms)).await;
            let missed = if self.member.view.leader() == 0 { self.missed.get() + 1 } else { 0 };
            self.missed.set(missed);
            if missed >= LEADERLESS {
                self.leaderless.notify_waiters();
            }
        }
    }

    /// A place for a watch stream: the token that the doorbell will call it by, and what it waits on.
    pub fn add_stream(&self) -> (u64, Rc<Notify>) {
        let token = self.next_token.get();
        self.next_token.set(token + 1);
        let notify = Rc::new(Notify::new());
        self.streams.borrow_mut().insert(token, Rc::clone(&notify));
        (token, notify)
    }

    /// The stream is gone.
    pub fn remove_stream(&self, token: u64) {
        self.streams.borrow_mut().remove(&token);
    }

    /// The bell of this thread's watch streams.
    pub fn doorbell(&self) -> &Arc<Doorbell> {
        &self.doorbell
    }

    /// Wakes the watch streams that have something to read.
    pub fn ring_streams(&self, tokens: &mut Vec<u64>) {
        self.doorbell.take_ready(tokens);
        let streams = self.streams.borrow();
        for token in tokens.drain(..) {
            if let Some(stream) = streams.get(&token) {
                stream.notify_one();
            }
        }
    }
}
