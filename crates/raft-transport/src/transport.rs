//! The transport's API: the set of peers, and sending.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use etch_api::pb::raftpb::{Message, MessageType};
use etch_net::Address;
use etch_net::http_client::{Client, Dialer};
use http::HeaderMap;
use parking_lot::{Mutex, RwLock};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;

use crate::codec;
use crate::event::Event;
use crate::header::{self, Refused};
use crate::owner::Owner;
use crate::peer::{Dropped, Peer};
use crate::queue::Bounds;
use crate::settings::Settings;
use crate::snapshot::{Outgoing, SnapshotSource};
use crate::stats::Stats;

/// The maximum number of remotes: senders that are not known as members yet. Few members join a
/// cluster at the same time.
const REMOTES_MAX: usize = 32;
/// An event that can repeat with each request of a peer is logged once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of distinct events that the log rate limiter tracks. Further events are not
/// logged.
const LOGGED_EVENTS_MAX: usize = 256;

/// Why a raft message from a peer is dropped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidMessage {
    /// The entries of an append do not have consecutive indexes.
    #[error(transparent)]
    Entries(#[from] codec::Error),
    /// Peers do not send messages of this type in streams or POST requests.
    #[error("a message of type {0} does not travel")]
    LocalType(&'static str),
    /// The message names another sender than the peer that has sent it.
    #[error("a message from {claimed:x} came from {actual:x}")]
    Sender { claimed: u64, actual: u64 },
    /// The message is addressed to another member.
    #[error("a message to {0:x} came here")]
    Recipient(u64),
}

/// A command for the event loop.
pub(crate) enum Command {
    /// Start the tasks that send a peer's messages as POST requests.
    Post(Arc<Peer>),
    /// Start the tasks that open streams to a peer and probe it.
    Dial(Arc<Peer>),
    /// Send a snapshot.
    Snapshot(Outgoing),
    /// Stop a peer's tasks.
    Leave(u64),
    Stop,
}

/// The connections between this member and the others.
pub struct Transport {
    settings: Settings,
    bounds: Bounds,
    owner: Arc<dyn Owner>,
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) client: Client,
    /// The headers that identify this member in every request.
    pub(crate) headers: HeaderMap,
    peers: RwLock<BTreeMap<u64, Arc<Peer>>>,
    is_stopped: AtomicBool,
    commands: UnboundedSender<Command>,
    /// The receiver for `commands`, stored here until [`Transport::run`] takes it.
    pub(crate) inbox: Mutex<Option<UnboundedReceiver<Command>>>,
    /// Raft's term: see [`Transport::end_snapshots_before`].
    term: watch::Sender<u64>,
    repeated: Mutex<HashMap<(u64, &'static str), Instant>>,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl Transport {
    /// A transport without peers.
    pub fn new(
        settings: Settings,
        owner: Arc<dyn Owner>,
        dialer: Arc<dyn Dialer>,
    ) -> Arc<Transport> {
        let settings = settings.within_bounds();
        let (commands, inbox) = unbounded_channel();
        Arc::new(Transport {
            bounds: Bounds {
                append_bytes: settings.append_queue_bytes,
                total_bytes: settings.append_queue_bytes + settings.message_queue_bytes,
                messages: usize::MAX,
            },
            headers: header::own(&settings),
            settings,
            owner,
            client: Client::new(Arc::clone(&dialer)),
            dialer,
            peers: RwLock::default(),
            is_stopped: AtomicBool::new(false),
            commands,
            inbox: Mutex::new(Some(inbox)),
            term: watch::Sender::new(0),
            repeated: Mutex::default(),
        })
    }

    /// Ends all streams and [`Transport::run`]. Snapshots under way are reported as not delivered.
    pub fn stop(&self) {
        let peers = {
            let mut peers = self.peers.write();
            self.is_stopped.store(true, Relaxed);
            std::mem::take(&mut *peers)
        };
        for peer in peers.into_values() {
            self.close(&peer, false);
        }
        self.command(Command::Stop);
        // If `run` was never called, snapshots may still be in the command queue. Dropping them
        // reports them as not delivered.
        drop(self.inbox.lock().take());
    }

    /// Enqueues messages in order, without blocking. Messages to unknown members are dropped. If a
    /// queue is full, [`Owner::unreachable`] is called before this returns.
    pub fn send(&self, mut messages: Vec<Message>) {
        // Group the messages by recipient, so that each peer's queues are locked only once.
        messages.sort_by_key(Message::to);
        let mut messages = messages.into_iter().peekable();
        while let Some(to) = messages.peek().map(Message::to) {
            let of_this = std::iter::from_fn(|| messages.next_if(|message| message.to() == to));
            let Some(peer) = self.peer(to) else {
                of_this.for_each(drop);
                continue;
            };
            let of_this = of_this.filter_map(|mut message| {
                // `vote` and `responses` are only for raft's local storage messages. etcd 3.6 fails
                // on a number in the `responses` field.
                message.vote = None;
                message.responses = Vec::new();
                if message.r#type() == MessageType::MsgSnap {
                    // A `MsgSnap` needs its database, so only `send_snapshot` can send it.
                    self.owner.snapshot_sent(to, false);
                    return None;
                }
                Some(message)
            });
            if let Some(dropped) = peer.push(of_this, self.bounds) {
                self.dropped(&peer, dropped);
            }
        }
    }

    /// Sends raft's `MsgSnap`, followed by the database from `source`. The outcome is reported
    /// through [`Owner::snapshot_sent`].
    pub fn send_snapshot(&self, message: Message, source: Box<dyn SnapshotSource + Send>) {
        let member = message.to();
        let outgoing = Outgoing::new(Arc::clone(&self.owner), message, source);
        if self.peer(member).is_some() {
            self.command(Command::Snapshot(outgoing));
        }
    }

    /// Aborts running and future snapshots of earlier terms, which no member would accept. Each is reported as not
    /// delivered.
    pub fn end_snapshots_before(&self, term: u64) {
        self.term.send_if_modified(|current| {
            let is_later = term > *current;
            *current = term.max(*current);
            is_later
        });
    }

    /// Waits until raft's term is greater than `term`.
    pub(crate) async fn end_of(&self, term: u64) {
        let mut current = self.term.subscribe();
        while *current.borrow_and_update() <= term {
            if current.changed().await.is_err() {
                return;
            }
        }
    }

    /// Adds a peer, or replaces its URLs.
    pub fn set_peer(&self, member: u64, urls: Vec<String>) {
        if member == self.settings.member {
            return;
        }
        let parsed = urls.iter().filter_map(|url| Address::of_url(url).ok()).collect();
        let mut peers = self.peers.write();
        if self.is_stopped() {
            return;
        }
        let known = peers.get(&member).cloned();
        let peer = known.clone().unwrap_or_else(|| Arc::new(Peer::new(member)));
        peer.set_urls(parsed);
        let was_member = peer.counters.is_peer.swap(true, Relaxed);
        if known.is_none() {
            peers.insert(member, Arc::clone(&peer));
            self.command(Command::Post(Arc::clone(&peer)));
        }
        if was_member && known.is_some() {
            drop(peers);
            return self.log(Event::PeerUpdated { member, urls });
        }
        self.command(Command::Dial(peer));
        drop(peers);
        self.log(Event::PeerAdded { member, urls });
    }

    /// Also dials a known member at this URL, until [`Transport::set_peer`] replaces its URLs.
    pub fn add_url(&self, member: u64, url: &str) {
        if let (Some(peer), Ok(parsed)) = (self.peer(member), Address::of_url(url))
            && peer.add_url(parsed)
        {
            self.log(Event::PeerUpdated { member, urls: vec![url.to_owned()] });
        }
    }

    /// Removes a peer. Open streams still send their queued messages, from which the peer learns of
    /// its removal.
    pub fn remove_peer(&self, member: u64) {
        let mut peers = self.peers.write();
        let Some(peer) = peers.remove(&member) else { return };
        // Send `Leave` while holding the lock. Otherwise, if the peer is added again concurrently,
        // `Leave` could stop the new tasks.
        self.command(Command::Leave(member));
        drop(peers);
        self.close(&peer, true);
        self.log(Event::PeerRemoved { member });
    }

    /// Adds a remote, so that a sender that is not known as a member yet gets responses. Does
    /// nothing if `member` is already a peer or a remote.
    pub fn add_remote(&self, member: u64, urls: Vec<String>) {
        if member == 0 || member == self.settings.member || self.peer(member).is_some() {
            return;
        }
        let parsed: Vec<Address> =
            urls.iter().filter_map(|url| Address::of_url(url).ok()).collect();
        let mut peers = self.peers.write();
        let remotes = peers.values().filter(|peer| !peer.counters.is_peer.load(Relaxed)).count();
        let is_full = remotes >= REMOTES_MAX;
        if parsed.is_empty() || is_full || peers.contains_key(&member) || self.is_stopped() {
            return;
        }
        let peer = Arc::new(Peer::new(member));
        peer.set_urls(parsed);
        peers.insert(member, Arc::clone(&peer));
        self.command(Command::Post(peer));
        drop(peers);
        self.log(Event::RemoteAdded { member, urls });
    }

    /// Returns when `member` became reachable, or `None` if it is unreachable.
    pub fn active_since(&self, member: u64) -> Option<Instant> {
        self.peer(member)?.active_since()
    }

    /// Like [`Transport::active_since`], but returns the current time for an unreachable member
    /// that still has a stream open to us. Such a member refuses our connections, but receives
    /// messages on that stream.
    pub fn reached_since(&self, member: u64) -> Option<Instant> {
        let peer = self.peer(member)?;
        peer.active_since().or_else(|| peer.is_attached().then(Instant::now))
    }

    /// Whether `member` has a stream open to us, which shows that it can connect to our peer URL.
    pub fn has_inbound_stream(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.is_attached())
    }

    /// Whether we have a stream open to `member`, which shows that we can connect to its peer URL.
    pub fn has_outbound_stream(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.has_outbound_stream())
    }

    /// Whether `member` is known to run with `--avoid-leadership`.
    pub fn avoids_leadership(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.avoids_leadership())
    }

    /// Whether `member` is known to run etch.
    pub fn is_etch(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.is_etch())
    }

    /// Whether `member` is known to run etcd.
    pub fn is_etcd(&self, member: u64) -> bool {
        self.peer(member).is_some_and(|peer| peer.is_etcd())
    }

    /// The write timeout for [`Deadline`](crate::Deadline) on the peer port.
    pub fn write_timeout(&self) -> Duration {
        self.settings.write_timeout
    }

    /// Returns the current statistics of all peers, for the metrics.
    pub fn stats(&self) -> Stats {
        Stats { peers: self.peers.read().values().map(|peer| peer.counters.read()).collect() }
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn owner(&self) -> &dyn Owner {
        &*self.owner
    }

    /// Returns whether the transport has been stopped. A result of `false` stays valid only while
    /// the caller holds the `peers` lock.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Relaxed)
    }

    pub(crate) fn peer(&self, member: u64) -> Option<Arc<Peer>> {
        self.peers.read().get(&member).cloned()
    }

    pub(crate) fn log(&self, event: Event) {
        self.owner.log(event);
    }

    /// Logs an event with a rate limit.
    pub(crate) fn log_rate_limited(&self, member: u64, what: &'static str, event: Event) {
        let now = Instant::now();
        let mut repeated = self.repeated.lock();
        repeated.retain(|_, at| now.duration_since(*at) < LOG_INTERVAL);
        if repeated.len() < LOGGED_EVENTS_MAX && !repeated.contains_key(&(member, what)) {
            repeated.insert((member, what), now);
            drop(repeated);
            self.log(event);
        }
    }

    pub(crate) fn activate(&self, peer: &Peer) {
        if peer.activate() {
            self.log(Event::Active { member: peer.id });
        }
    }

    /// Marks a peer as unreachable after a failed action.
    pub(crate) fn deactivate(&self, peer: &Peer, action: &str, channel: &str, why: &str) {
        if peer.deactivate() {
            let error = format!("failed to {action} {:x} on {channel} ({why})", peer.id);
            self.log(Event::Inactive { member: peer.id, error });
        }
    }

    /// Marks a peer as unreachable after a failed request, unless the peer has a stream open to us.
    /// In that case the request may have begun before the peer came back.
    pub(crate) fn request_failed(&self, peer: &Peer, action: &str, channel: &str, why: &str) {
        if !peer.is_attached() {
            self.deactivate(peer, action, channel, why);
        }
    }

    /// Handles a peer's error response: reports this member's removal, or logs a version or cluster
    /// ID mismatch.
    pub(crate) fn refused(&self, peer: &Peer, refused: &Refused) {
        let member = peer.id;
        match refused {
            Refused::Removed => self.owner.expelled(),
            Refused::Version => {
                self.log_rate_limited(member, "version", Event::RefusedForVersion { member });
            }
            Refused::Cluster(cluster) => {
                let ours = self.settings().cluster;
                let warning = Event::RefusedForCluster { member, cluster: cluster.clone(), ours };
                self.log_rate_limited(member, "cluster", warning);
                let error = Event::IgnoredForCluster { member, cluster: cluster.clone(), ours };
                self.log_rate_limited(member, "cluster error", error);
            }
            Refused::NoListener(_) | Refused::Other(_) => {}
        }
    }

    /// Validates a message from the peer `from`, and passes it to raft.
    pub(crate) fn receive(&self, from: u64, message: Message) -> Result<(), InvalidMessage> {
        self.check(from, &message).inspect_err(|why| {
            self.log_rate_limited(
                from,
                "message",
                Event::BadMessage { member: from, error: why.to_string() },
            );
        })?;
        self.owner.receive(message);
        Ok(())
    }

    fn check(&self, from: u64, message: &Message) -> Result<(), InvalidMessage> {
        use MessageType::*;
        let kind = message.r#type();
        match kind {
            MsgProp | MsgAppResp | MsgVote | MsgVoteResp | MsgHeartbeat | MsgHeartbeatResp
            | MsgTimeoutNow | MsgReadIndex | MsgReadIndexResp | MsgPreVote | MsgPreVoteResp
            | MsgTransferLeader => {}
            MsgApp => codec::continues(message.index(), &message.entries)?,
            _ => return Err(InvalidMessage::LocalType(kind.as_str_name())),
        }
        // `message.from` may differ from the sending peer. A former leader forwards requests under
        // the original sender's ID, and in `MsgTransferLeader` the field names the next leader.
        let may_be_of_another = matches!(kind, MsgProp | MsgReadIndex | MsgTransferLeader);
        let is_of_sender = message.from() == from || may_be_of_another && message.from() != 0;
        if !is_of_sender || from == self.settings.member {
            return Err(InvalidMessage::Sender { claimed: message.from(), actual: from });
        }
        if message.to() != self.settings.member {
            return Err(InvalidMessage::Recipient(message.to()));
        }
        Ok(())
    }

    fn dropped(&self, peer: &Peer, dropped: Dropped) {
        let member = peer.id;
        peer.counters.sent_failures.fetch_add(dropped.count, Relaxed);
        if dropped.is_first {
            let Dropped { kind, channel, .. } = dropped;
            let active = peer.active_since().is_some();
            self.log(Event::Dropped { member, kind, channel, active });
        }
        self.owner.unreachable(member);
    }

    fn close(&self, peer: &Peer, drain: bool) {
        for kind in peer.close(drain) {
            self.log(Event::StreamClosed { member: peer.id, stream: kind.name() });
        }
        peer.counters.is_peer.store(false, Relaxed);
        peer.counters.active.store(false, Relaxed);
    }

    /// Sends a command to the event loop. If the transport has stopped, the command is dropped,
    /// which reports a snapshot as not delivered.
    fn command(&self, command: Command) {
        let _ = self.commands.send(command);
    }
}
