//! The [`Machine`] trait, through which the membership loop reaches the clock, the network, the
//! data directory and the local member. The server and the simulator implement it.

use std::collections::BTreeSet;

use etch_state::members::StoredMember;

use crate::{Integrity, List, MemberStatus, ProbeResult, ReasonKind, Roster, Row, State};

/// The settings of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The member's name.
    pub name: String,
    /// The advertised peer URL.
    pub url: String,
    /// Whether `--observer` is set.
    pub is_observer: bool,
}

/// What a process shows in its log, `/readyz`, its metrics and its [`Status`](crate::Status).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The membership state of the process.
    pub state: State,
    /// What the process is waiting for, or what is wrong.
    pub reason: Option<String>,
    /// The kind of `reason`.
    pub reason_kind: ReasonKind,
    /// Whether load balancers should send clients to this process, provided that the other
    /// readiness checks pass.
    pub is_ready: bool,
    /// See [`Status::is_recovering`](crate::Status::is_recovering).
    pub is_recovering: bool,
    /// See [`Status::stored`](crate::Status::stored).
    pub stored: Option<MemberStatus>,
}

/// Why a [`Command`] was not carried out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandError {
    /// The text for the operator.
    pub why: String,
    /// Repeating the command may have another result.
    pub is_temporary: bool,
}

impl CommandError {
    /// Creates an error after which the command may be retried.
    pub fn temporary(why: impl Into<String>) -> Self {
        Self { why: why.into(), is_temporary: true }
    }
}

impl From<String> for CommandError {
    fn from(why: String) -> Self {
        Self { why, is_temporary: false }
    }
}

impl From<&str> for CommandError {
    fn from(why: &str) -> Self {
        why.to_owned().into()
    }
}

impl From<anyhow::Error> for CommandError {
    fn from(error: anyhow::Error) -> Self {
        error.to_string().into()
    }
}

/// The member in the data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    /// The member's IDs, log position and member table. The table includes changes that are only in
    /// the log so far.
    pub member: MemberStatus,
    /// The IDs of the members that the data directory records as removed.
    pub removed: BTreeSet<u64>,
}

impl From<StoredMember> for Stored {
    fn from(found: StoredMember) -> Self {
        let member = MemberStatus {
            cluster: found.cluster,
            id: found.id,
            last_term: found.last.0,
            last_index: found.last.1,
            applied: found.applied,
            revision: found.revision,
            recoveries: found.last_raise.recoveries,
            raised_to: found.last_raise.revision,
            members: found.members.into_values().collect(),
            integrity: Some(Integrity { is_outvoted: found.was_outvoted, ..Integrity::default() }),
            ..MemberStatus::default()
        };
        Self { member, removed: found.removed }
    }
}

/// A request of the operator. Each is answered with [`Machine::answer`] before the next is taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// `cluster init`. The machine keeps its options for [`Machine::create_cluster`].
    Init,
    /// `cluster recover`, with the code that was confirmed.
    Recover(String),
}

/// How a member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// The member starts from its existing data directory.
    Stored,
    /// The member starts on an empty data directory, as a learner that a cluster has just added.
    Joined(Added),
}

/// Why a member does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The member's data is damaged. If the next start would not detect the damage again, the
    /// [`Machine`] has marked the data directory as damaged.
    Damaged(String),
    /// The member was removed from its cluster.
    Removed,
    /// Another cluster, or a diverged copy of this cluster, expects this process as a member.
    Displaced,
    /// Any other failure, which replacing the data would not fix. The process exits.
    Failed(String),
}

/// The answer to `MemberAdd`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Added {
    /// The cluster's id.
    pub cluster: u64,
    /// The new learner.
    pub us: Row,
    /// The other members.
    pub others: Vec<Row>,
}

/// Why a call to the cluster failed. A membership change may take effect despite the error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallError {
    /// The cluster has as many learners as it allows.
    TooManyLearners,
    /// The credentials are missing or wrong. The text names the flag.
    Denied(String),
    /// Any other cause. The message must stay the same while the cause does, because each new
    /// message is logged.
    Other(String),
}

/// The process in which [`run`](crate::run) runs. It may crash during any call. No call waits without a timeout.
#[expect(async_fn_in_trait, reason = "the futures stay on one thread")]
pub trait Machine {
    /// Returns the settings of the process.
    fn settings(&self) -> &Settings;
    /// Returns the current auto-join list.
    fn list(&self) -> List;
    /// Returns the time on a monotonic clock, in milliseconds.
    fn now_ms(&self) -> u64;
    /// Publishes `report` in place of the previous report. The initial report is
    /// `Report::default()`.
    fn report(&self, report: Report);
    /// The [`Status::instance`](crate::Status::instance) of this process.
    fn instance(&self) -> u64;
    /// Chooses a new random instance ID.
    fn new_instance(&self);
    /// Sleeps for `ms` milliseconds. Returns early when an operator command arrives, and may return
    /// early when the running member stops.
    async fn pause(&self, ms: u64) -> Option<Command>;
    /// Sends `result` to the operator whose command `pause` has last returned.
    fn answer(&self, result: Result<(), CommandError>);

    /// Asks these peer URLs for their status, all at once. The answers have the same order.
    async fn probe(&self, urls: &[String]) -> Vec<ProbeResult>;
    /// Describes the members of any cluster that have recently sent raft requests to this process.
    /// First waits until the peer port has been open long enough for such requests to arrive.
    async fn callers(&self) -> Vec<String>;
    /// Returns the peer URLs of the processes that recently probed this process while it had no
    /// member.
    fn probers(&self) -> Vec<String>;

    /// A linearizable `MemberList`, from one of the voters `via`.
    async fn members(&self, via: &[Row]) -> Result<Roster, CallError>;
    /// `MemberRemove`, through one of the voters `via`.
    async fn remove(&self, via: &[Row], id: u64) -> Result<(), CallError>;
    /// `MemberAdd` of a learner with this process's URL, through one of the voters `via`.
    async fn add(&self, via: &[Row]) -> Result<Added, CallError>;
    /// `MemberPromote`, through the `leader`.
    async fn promote(&self, leader: &Row, id: u64) -> Result<(), CallError>;

    /// Returns `true` if the data directory has no member, or a member that has never received any
    /// data.
    fn is_empty(&self) -> bool;
    /// Reads the member in the data directory, or returns `None` if it cannot be read. The member
    /// must not be running.
    async fn stored(&self) -> Option<Stored>;
    /// Tests whether the directory can take a new member with a database of this size, beside its present data.
    async fn check_room(&self, database_bytes: u64) -> anyhow::Result<()>;
    /// Writes a single-member cluster with a random cluster token into the empty data directory,
    /// using the options of the last [`Command::Init`].
    async fn create_cluster(&self) -> Result<(), CommandError>;
    /// Renames the member's data to `member.old`, which leaves the directory empty.
    async fn set_aside(&self) -> anyhow::Result<()>;
    /// Makes the stopped member the only one of its cluster, provided that its log ends at this term and index.
    async fn recover(&self, last: (u64, u64)) -> anyhow::Result<()>;

    /// Starts the member. It does not wait for a quorum.
    async fn start(&self, start: Start) -> Result<(), Ended>;
    /// The status of the member that was started, or why it has ended.
    fn member(&self) -> Result<MemberStatus, Ended>;
    /// Whether the member gets a read index and applies it within an election timeout.
    async fn is_up_to_date(&self) -> bool;
    /// Makes the local member also dial the member `id` at `url`, until the row of `id` in the
    /// member table changes.
    fn dial(&self, id: u64, url: &str);
    /// Proposes a new peer URL for the member `id`. The proposal goes through the local raft node,
    /// because the stored client URLs may be outdated too.
    async fn update_url(&self, id: u64, url: &str) -> Result<(), CallError>;
    /// Begins a transfer of the leadership to this voter.
    async fn transfer_leadership(&self, to: u64);
    /// Stops the member if it runs, and returns when its files are closed.
    async fn stop(&self);
}
