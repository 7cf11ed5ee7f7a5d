//! A history: what clients asked and saw, and what the log contains. The simulator and the driver
//! of real processes both record it, and the checkers read it.
//!
//! A recorder must ensure that writes of unknown outcome can be found in the log: **every value that is put
//! is unique in the history**, also in transactions, and a lease id is not 0 and requested by one grant only.
//! Writes of other clients, for example to wait for a start, belong into the history too.

use bytes::Bytes;
use etch_api::Error;
use etch_api::pb::etcdserverpb as pb;
use etch_api::pb::mvccpb;

/// A request, as the client sent it.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// `KV.Range`.
    Range(pb::RangeRequest),
    /// `KV.Put`.
    Put(pb::PutRequest),
    /// `KV.DeleteRange`.
    DeleteRange(pb::DeleteRangeRequest),
    /// `KV.Txn`.
    Txn(pb::TxnRequest),
    /// `KV.Compact`.
    Compact(pb::CompactionRequest),
    /// `Lease.LeaseGrant`. The ID is never 0, so that a grant of unknown outcome can be found in
    /// the log.
    LeaseGrant(pb::LeaseGrantRequest),
    /// `Lease.LeaseRevoke`.
    LeaseRevoke(pb::LeaseRevokeRequest),
    /// One renewal on `Lease.LeaseKeepAlive`.
    LeaseKeepAlive(pb::LeaseKeepAliveRequest),
    /// `Lease.LeaseTimeToLive`.
    LeaseTimeToLive(pb::LeaseTimeToLiveRequest),
    /// `Maintenance.Defragment`: changes nothing that a client can see.
    Defragment,
    /// `Maintenance.HashKV`. Returns a hash of the member's key history.
    HashKv(pb::HashKvRequest),
}

/// The response to a [`Request`] of the same name.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each is the response to the request of that name")]
pub enum Response {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    DeleteRange(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Compact(pb::CompactionResponse),
    LeaseGrant(pb::LeaseGrantResponse),
    LeaseRevoke(pb::LeaseRevokeResponse),
    LeaseKeepAlive(pb::LeaseKeepAliveResponse),
    LeaseTimeToLive(pb::LeaseTimeToLiveResponse),
    Defragment,
    HashKv(pb::HashKvResponse),
}

impl Response {
    /// Returns the response header, or `None` for a defragmentation.
    pub fn header(&self) -> Option<&pb::ResponseHeader> {
        let header = match self {
            Response::Range(r) => &r.header,
            Response::Put(r) => &r.header,
            Response::DeleteRange(r) => &r.header,
            Response::Txn(r) => &r.header,
            Response::Compact(r) => &r.header,
            Response::LeaseGrant(r) => &r.header,
            Response::LeaseRevoke(r) => &r.header,
            Response::LeaseKeepAlive(r) => &r.header,
            Response::LeaseTimeToLive(r) => &r.header,
            Response::HashKv(r) => &r.header,
            Response::Defragment => &None,
        };
        header.as_ref()
    }
}

/// How a request ended for its client.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The request succeeded.
    Ok(Response),
    /// The request was rejected with this error message. It had no effect and never will.
    Refused(String),
    /// The outcome is unknown. The request may have taken effect at any time since it was sent, may take effect later,
    /// or never. Timeouts, lost connections and errors such as `request timed out` have this outcome.
    Unknown,
}

impl Outcome {
    /// Classifies a failed request by its error message. Timeouts, leader changes and unrecognized
    /// errors have an unknown outcome.
    pub fn failed(text: &str) -> Outcome {
        match Error::from_message(text) {
            None
            | Some(
                Error::NoLeader
                | Error::LeaderChanged
                | Error::Stopped
                | Error::Timeout
                | Error::TimeoutDueToLeaderFail
                | Error::TimeoutDueToConnectionLost
                | Error::TimeoutWaitAppliedIndex
                | Error::Unhealthy
                | Error::WatchCanceled
                | Error::Canceled
                | Error::DeadlineExceeded,
            ) => Outcome::Unknown,
            Some(_) => Outcome::Refused(text.to_owned()),
        }
    }
}

/// A client's request and its outcome. A client has at most one request in flight. After an unknown
/// outcome the client takes a new ID, so the operations of one ID never overlap.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    /// The ID of the client that sent the request.
    pub client: u32,
    /// The member that was asked.
    pub member: u64,
    /// When the request was sent, in nanoseconds. All times in a history use the same clock.
    pub sent_ns: u64,
    /// When the client received the response or gave up, in nanoseconds.
    pub ended_ns: u64,
    /// The request that the client sent.
    pub request: Request,
    /// The result as the client saw it.
    pub outcome: Outcome,
}

/// The responses of one watch, from its creation to its end. A resumed watch is recorded
/// separately.
#[derive(Clone, Debug, PartialEq)]
pub struct Watch {
    /// The ID of the client that created the watch.
    pub client: u32,
    /// The member that was asked.
    pub member: u64,
    /// The create request. With a start revision of 0, the watch starts after the revision of the
    /// `created` response.
    pub request: pb::WatchCreateRequest,
    /// When the create request was sent, in nanoseconds.
    pub sent_ns: u64,
    /// The responses in order, each with its arrival time. Fragments are not joined.
    pub responses: Vec<(u64, pb::WatchResponse)>,
    /// Whether the stream was open and fully read when the history ended. If so, the watch must
    /// have delivered every event up to the end of the log.
    pub drained: bool,
}

/// The state of a member's store, read after a restart or at the end of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Observation {
    /// The member.
    pub member: u64,
    /// When the state was read, in nanoseconds.
    pub at_ns: u64,
    /// Its store's revision.
    pub revision: i64,
    /// Its compacted revision.
    pub compact_revision: i64,
    /// A `HashKV` result: the hashed revision, the compacted revision and the hash.
    pub hash: Option<(i64, i64, u32)>,
    /// All live keys at `revision`, if they were read.
    pub keys: Option<Vec<mvccpb::KeyValue>>,
}

/// A committed entry of the raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntry {
    /// Its index.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// When any member first applied the entry. Known in the simulator, but not with real
    /// processes.
    pub applied_ns: Option<u64>,
    /// The bytes of an `InternalRaftRequest`; empty for a leader's first entry. Configuration changes are
    /// left out by the driver.
    pub data: Bytes,
}

/// The store with which a recovered or restored cluster begins. It is compacted to its revision.
#[derive(Clone, Debug, PartialEq)]
pub struct Base {
    /// Its revision.
    pub revision: i64,
    /// Its keys.
    pub keys: Vec<mvccpb::KeyValue>,
    /// The id and the TTL of each lease.
    pub leases: Vec<(i64, i64)>,
}

/// The record of a run, which is the input of the checkers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// Every request, by the time it was sent.
    pub operations: Vec<Operation>,
    /// Every watch.
    pub watches: Vec<Watch>,
    /// The observed states of members, ordered by time.
    pub observations: Vec<Observation>,
    /// The state of the store before the first entry of `log`, or `None` if the store began empty.
    pub base: Option<Base>,
    /// The committed log as it was persisted, from its first entry and without gaps.
    pub log: Vec<LogEntry>,
    /// When the last fault ended. Liveness is required from this time on.
    pub healed_ns: Option<u64>,
    /// The total by which members' clocks ran ahead of the history's clock. A lease may expire this
    /// much earlier.
    pub clock_ahead_ns: u64,
    /// The server's minimum lease TTL, or 0 if it must be inferred from the responses.
    pub min_ttl: i64,
    /// The member ID and time of each process start, ordered by time. In a cluster, a restarted
    /// member may report a lower revision than before.
    pub starts: Vec<(u64, u64)>,
}
