//! The inputs of the node, and one iteration of its event loop.

use std::time::Duration;

use bytes::Bytes;
use etch_api::Error;
use etch_api::internal::{Header, RequestKind};
use etch_api::pb::raftpb::{ConfChangeType, Message};
use etch_state::Incoming;
use etch_state::auth::AuthInfo;
use etch_state::version::Version;

use crate::{Caller, Connection, Done, Initiator, Node, Output, RaftStatus, Refusal, replica};

/// A callback for a result that is known as soon as its command is handled.
pub type Callback<T> = Box<dyn FnOnce(T) + Send>;

/// An input of the node. It has no `Debug`, as it can contain password hashes.
pub enum Command<T> {
    /// Propose a request to raft, given as its kind and its encoded body.
    Propose(RequestKind, Bytes, T),
    /// Like `Propose`, on behalf of an authenticated user.
    ProposeAs(AuthInfo, RequestKind, Bytes, T),
    /// Propose a physical compaction, whose caller waits until the old revisions are deleted from
    /// the B+tree.
    ProposePhysical(Bytes, T),
    /// A change of the membership: its kind, the member's id, and the member as JSON.
    ProposeChange(ConfChangeType, u64, Bytes, T),
    /// Tell the caller when a read is linearizable.
    Read(T),
    /// Tell the caller when this lease may be renewed.
    ConfirmRenewal(i64, T),
    /// Tell the caller whether this learner has caught up with the leader.
    CheckLearner(u64, T),
    /// Tell the caller when all applied changes are in the B+tree.
    CommitAll(T),
    /// Transfer the leadership to this voter.
    TransferLeader(u64, Initiator, Callback<Result<(), Error>>),
    /// Report raft's state.
    Status(Callback<RaftStatus>),
    /// A raft message from another member. Messages may be late, repeated or out of order.
    Step(Box<Message>),
    /// The connections to the reachable members.
    Connected(Vec<Connection>),
    /// Raft messages to the peer with this id were dropped or could not be sent.
    Unreachable(u64),
    /// The process of the peer with this id seems to have ended. If that peer was the leader, an
    /// election begins without waiting for the election timeout.
    ProcessEnded(u64),
    /// The transfer of a snapshot has ended. Each one is reported exactly once.
    SnapshotSent {
        /// The id of the receiving member.
        member: u64,
        /// Whether the snapshot has reached the receiver's node.
        delivered: bool,
    },
    /// The leader's snapshot and its database. The answer says whether the node takes them.
    Install(Box<Message>, Box<Incoming>, Callback<Result<bool, Refusal>>),
    /// Makes a read replica follow the source on the connection with this link number.
    Follow(u64),
    /// A message from a read replica or from this replica's source, with the link number.
    Link(u64, Box<replica::Message>),
    /// The replication connection with this link number has closed.
    LinkClosed(u64),
    /// The lowest version that any member runs, or `None` if a member has not reported its version.
    LowestVersion(Option<Version>),
    /// Advance raft's election timer by this number of ticks.
    FastForward(u64),
    /// The WAL is durable up to and including the write with this sequence number.
    LogWritten(u64),
    /// A job on the replicated state, such as applying entries, has finished. The duration is only
    /// for metrics.
    JobDone(Box<Done>, Duration),
    /// A commit of the B+tree is durable.
    Committed {
        /// The applied index that the commit has stored.
        index: u64,
        /// The revision that the commit has stored.
        revision: i64,
    },
    /// A commit of the B+tree has hit damaged data, and has changed nothing.
    CommitMetDamage,
    /// Fail all waiting calls and commit the applied changes. Turns go on until [`TurnResult::Stopped`].
    Stop,
}

/// The state of the node after a turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TurnResult {
    /// The node waits for commands or for its next timer.
    Idle(Idle),
    /// The node has stopped, and all applied changes are in the B+tree, unless damage prevents
    /// that.
    Stopped,
    /// A heartbeat from the leader with this id shows that the local log lacks entries that this
    /// member has acknowledged. The member must exit without sending or writing anything more.
    LogLost(u64, Refusal),
}

/// When an idle node needs its next turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Idle {
    /// The time of the node's next timer.
    pub until: u64,
    /// A read-index round is in flight, and new reads would wait for its end.
    pub reads_wait: bool,
}

impl Idle {
    /// Whether a command can stay in the queue until the next turn, which saves a wake-up.
    pub fn can_defer<T>(self, command: &Command<T>) -> bool {
        self.reads_wait && matches!(command, Command::Read(_) | Command::ConfirmRenewal(..))
    }
}

/// Advances the node's clock, handles `commands`, and adds the resulting work to `out`. `refused` gets the sender of each
/// invalid raft message, and the reason.
pub fn turn<T: Caller>(
    node: &mut Node<T>,
    now_ms: u64,
    commands: impl IntoIterator<Item = Command<T>>,
    out: &mut Output<T>,
    mut refused: impl FnMut(u64, Refusal),
) -> TurnResult {
    node.advance(now_ms);
    for command in commands {
        match handle(node, command) {
            Ok(()) => {}
            Err((from, lost @ Refusal::LogLost { .. })) => return TurnResult::LogLost(from, lost),
            Err((from, refusal)) => refused(from, refusal),
        }
    }
    node.turn(out);
    if node.view().is_stopped() && (node.is_settled() || node.applier.has_failed_commit()) {
        return TurnResult::Stopped;
    }
    TurnResult::Idle(Idle { until: node.wake_at(), reads_wait: node.reads.is_blocked() })
}

fn handle<T: Caller>(node: &mut Node<T>, command: Command<T>) -> Result<(), (u64, Refusal)> {
    let anonymous = Header::default();
    match command {
        Command::Propose(kind, body, caller) => node.propose(&anonymous, kind, &body, Some(caller)),
        Command::ProposeAs(user, kind, body, caller) => {
            let header = Header { id: 0, username: &user.username, auth_revision: user.revision };
            node.propose(&header, kind, &body, Some(caller));
        }
        Command::ProposePhysical(body, caller) => {
            node.propose_physical_compaction(&anonymous, &body, caller);
        }
        Command::ProposeChange(kind, member, context, caller) => {
            node.propose_change(kind, member, context, caller);
        }
        Command::Read(caller) => node.read(caller),
        Command::ConfirmRenewal(lease, caller) => node.confirm_renewal(lease, caller),
        Command::CheckLearner(learner, caller) => node.check_learner(learner, caller),
        Command::CommitAll(caller) => node.commit_all(caller),
        Command::TransferLeader(to, initiator, callback) => {
            callback(node.transfer_leadership(to, initiator));
        }
        Command::Status(callback) => callback(node.raft_status()),
        Command::Step(message) => {
            let from = message.from();
            node.step(*message).map_err(|refusal| (from, refusal))?;
        }
        Command::Connected(members) => node.set_connected(members),
        Command::Unreachable(member) => node.unreachable(member),
        Command::ProcessEnded(member) => node.process_ended(member),
        Command::SnapshotSent { member, delivered } => node.snapshot_sent(member, delivered),
        Command::Install(message, incoming, callback) => {
            callback(node.install(*message, *incoming))
        }
        Command::Follow(link) => node.follow(link),
        Command::Link(link, message) => node.step_link(link, *message),
        Command::LinkClosed(link) => node.link_closed(link),
        Command::LowestVersion(version) => node.set_lowest_version(version),
        Command::FastForward(ticks) => node.fast_forward(ticks),
        Command::LogWritten(sequence) => node.log_written(sequence),
        Command::JobDone(done, _) => node.job_done(*done),
        Command::Committed { index, revision } => node.committed(index, revision),
        Command::CommitMetDamage => node.commit_met_damage(),
        Command::Stop => {
            node.stop();
            node.hurry_commit();
        }
    }
    Ok(())
}
