//! The watch engine: a state machine between the streams of clients and streams to one member. Not here: sockets,
//! threads, clocks, the namespace.
//!
//! - Clients with the same token have an *account*, with a control stream. Each request is first sent there as a
//!   *probe*, so the member decides on permissions and names its revision (`accounts`).
//! - Watchers of the same range and options have one *feed*: a watch on the member that never lies in the future. A
//!   watcher that is behind its feed catches up with a watch of its own, on its client's history stream (`feeds`).
//! - A progress request is answered with a revision that all feeds of its client have reached (`progress`).
//!
//! A watcher switches between its feed and its catch-up watch at an exact revision, so no event is
//! lost or repeated.
//!
//! The engine is connected to one member at a time.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod accounts;
mod batch;
mod clients;
mod feeds;
mod progress;
#[cfg(test)]
mod simulator;
mod streams;

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;

use bytes::Bytes;
use etch_api::pb::etcdserverpb::ResponseHeader;
use etch_api::pb::etcdserverpb::watch_request::RequestUnion;
use etch_api::{Code, Status};

use accounts::{Account, AuthChange};
pub(super) use batch::Delivery;
use clients::Client;
use feeds::{Feed, Topic};
use streams::Stream;

/// The time between two calls of [`Engine::tick`].
pub(super) const TICK_MS: u64 = 100;
/// How many ticks a newly connected member may stay below the highest revision seen. After that,
/// its history counts as diverged.
const LAG_TICKS: u64 = 30;
/// The number of ticks between keepalive requests on an idle stream. A load balancer closes an idle
/// stream (nginx after 60 s), and all watches would then be created again.
const KEEP_ALIVE_TICKS: u64 = 200;
/// The ID in responses that belong to no watcher.
const NO_WATCHER: i64 = -1;

/// The engine's ID for a client stream, an account, a feed, an upstream stream or an upstream
/// watch. IDs are never reused.
pub(super) type Id = i64;
/// The ID by which a client knows its watcher.
type WatchId = i64;
/// A key and a range end.
type Range = (Bytes, Bytes);

/// The auth token and the require-leader flag with which a stream is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Caller {
    pub(crate) token: Option<Bytes>,
    pub(crate) requires_leader: bool,
}

/// An instruction to open, send on or close a watch stream to the member. The task that drives the
/// engine must execute the commands in order.
#[derive(Debug)]
pub(super) enum Command {
    Open(Id, Caller),
    Send(Id, RequestUnion),
    Close(Id),
}

/// The numbers of client watchers, of the upstream watches that serve them, and of the streams that
/// carry those watches, for the metrics.
pub(crate) struct Counts {
    pub(crate) watchers: usize,
    pub(crate) watches: usize,
    pub(crate) streams: usize,
}

/// All watches of a proxy.
#[derive(Default)]
pub(super) struct Engine {
    clients: BTreeMap<Id, Client>,
    accounts: BTreeMap<Id, Account>,
    by_caller: BTreeMap<Caller, Id>,
    feeds: BTreeMap<Id, Feed>,
    by_topic: BTreeMap<Topic, Id>,
    streams: BTreeMap<Id, Stream>,
    last_id: Id,
    ticks: u64,
    /// The size of a client's queue, in bytes, at which its watchers stop getting live events and
    /// must catch up later.
    queue_bytes: usize,
    /// The response header with the highest revision that a member has sent so far.
    head: ResponseHeader,
    continuity: Continuity,
    /// The member that has sent the first response since the last reset, or 0.
    first_member: u64,
    /// Whether a member other than `first_member` has responded too. This happens behind a load
    /// balancer that routes each call separately.
    has_several_members: bool,
    /// The last permission change that the member reported on a stream of shared watches.
    auth_change: AuthChange,
    /// The accounts whose permissions the member has yet to recheck. Shared watches pause while
    /// there are any.
    unchecked: BTreeSet<Id>,
    /// The last tick at which `unchecked` was empty, or the member responded for an account in it.
    checked_at: u64,
    waiting_readers: Vec<Waker>,
    /// Set for a member whose progress responses can overtake events.
    pub(super) distrusts_progress: bool,
    pub(super) commands: Vec<Command>,
    /// Tasks that the driver has to wake.
    pub(super) wakers: Vec<Waker>,
}

/// Whether the newly connected member has reached the highest revision that clients have seen. If
/// it stays behind, the cluster may have been replaced or restored.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Continuity {
    #[default]
    Unknown,
    BehindSince(u64),
    Continues,
}

/// Returns the entry for an ID that another entry refers to. Panics if the entry is missing.
fn linked<T>(map: &mut BTreeMap<Id, T>, id: Id) -> &mut T {
    map.get_mut(&id).expect("the watch engine removes references with their target")
}

impl Engine {
    pub(super) fn new(queue_bytes: usize) -> Self {
        Self { queue_bytes, ..Self::default() }
    }

    fn new_id(&mut self) -> Id {
        self.last_id += 1;
        self.last_id
    }

    /// Returns the highest revision seen in the member's response headers.
    pub(super) fn revision(&self) -> i64 {
        self.head.revision
    }

    /// Whether the streams lead to several members, so that accounts do not share feeds.
    pub(super) fn has_several_members(&self) -> bool {
        self.has_several_members
    }

    pub(super) fn counts(&self) -> Counts {
        let watches = || self.streams.values().map(|stream| stream.watches.len());
        Counts {
            watchers: self.clients.values().map(|client| client.watchers.len()).sum(),
            watches: watches().sum(),
            streams: watches().filter(|count| *count > 0).count(),
        }
    }

    /// Handles the loss of all upstream streams, and queues the commands that resume every watch on
    /// the next member.
    pub(super) fn reset(&mut self) {
        let feeds: Vec<Id> = self.feeds.keys().copied().collect();
        feeds.iter().for_each(|feed| self.detach(*feed));
        self.clients.values_mut().for_each(Client::forget_catch_ups);
        self.streams.clear();
        self.commands.clear();
        self.checked_at = self.ticks;
        self.waiting_readers.clear();
        self.continuity = Continuity::Unknown;
        self.auth_change = AuthChange::default();
        self.first_member = 0;
        self.has_several_members = false;
        self.regroup_feeds();
        for account in self.accounts.keys().copied().collect::<Vec<_>>() {
            self.open_control(account);
        }
        for feed in self.feeds.keys().copied().collect::<Vec<_>>() {
            self.attach(feed);
        }
    }

    /// Ends the streams of all clients.
    pub(super) fn end_all(&mut self, status: &Status) {
        for client in self.clients.keys().copied().collect::<Vec<_>>() {
            self.end(client, status);
        }
    }

    /// Advances the engine's clock by [`TICK_MS`].
    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        if matches!(self.continuity, Continuity::BehindSince(since) if self.ticks > since + LAG_TICKS)
        {
            self.start_over();
        }
        self.tick_accounts();
        self.tick_progress();
    }

    /// Records which member has responded. If a second member responds, clients with different
    /// tokens stop sharing feeds (upstream watches). The watch that checks a token's permissions
    /// protects a feed only if both are on the same member, because members apply a revocation at
    /// different times. Every stream responds before its first event, so no event is shared before
    /// the detection.
    fn observe_member(&mut self, member: u64) {
        if self.first_member == 0 {
            self.first_member = member;
        } else if member != 0 && member != self.first_member && !self.has_several_members {
            self.has_several_members = true;
            self.regroup_feeds().into_iter().for_each(|feed| self.attach(feed));
            self.unchecked.clear();
            self.wakers.append(&mut self.waiting_readers);
        }
    }

    /// Compares a response header with the newest one seen, to detect a cluster that was replaced
    /// or restored.
    fn observe(&mut self, header: ResponseHeader) {
        let head = self.head;
        let is_behind = header.revision < head.revision;
        if self.continuity == Continuity::Unknown {
            let went_back = is_behind
                && (header.member_id == head.member_id || header.raft_term < head.raft_term);
            self.continuity = Continuity::BehindSince(self.ticks);
            if went_back || header.cluster_id != head.cluster_id || self.feeds.is_empty() {
                self.start_over();
            }
        }
        if header.revision >= self.head.revision {
            self.head = header;
            self.continuity = Continuity::Continues;
        }
    }

    /// Ends all client streams that have watchers, because their revisions are not from this
    /// member's history. Without a proxy, their connections would have broken too.
    fn start_over(&mut self) {
        let status = Status::new(
            Code::Unavailable,
            "the cluster was replaced, or its revision has gone back",
        );
        let watching = self.clients.iter().filter(|(_, client)| !client.watchers.is_empty());
        for client in watching.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end(client, &status);
        }
        self.head = ResponseHeader::default();
        self.continuity = Continuity::Continues;
    }
}
