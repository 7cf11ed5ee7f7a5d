//! A link: one thread's connections to the member behind an endpoint.
//!
//! A link outlives a GOAWAY if a new connection reaches the same member. Running calls then stay on
//! the old connection, and new calls use the new connection.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use etch_api::{Error, Method};
use etch_net::Address;
use etch_rpc::Status;
use etch_rpc::client::{Channel, Metadata};
use tokio::sync::Notify;

use super::connection::Connection;
use super::health::{Health, Identity};
use super::{Request, is_no_leader, is_unprocessed, permission_check, start};
use crate::grpc::config::UpstreamConfig;

/// How long a link counts as stopping after the last sign of a stop. A link to a load balancer
/// outlives the member that has stopped.
const STOP_MEMORY: Duration = Duration::from_secs(30);

/// The connections to one endpoint. A link gets calls after its first health check.
pub(in crate::grpc) struct Link {
    pub(in crate::grpc) address: Address,
    /// The connection for new calls and for health checks.
    main: RefCell<Connection>,
    /// Earlier main connections that finish their calls, and the extra connections that are opened
    /// when `main` reaches the member's limit of concurrent streams.
    others: RefCell<Vec<Connection>>,
    pub(super) config: Arc<UpstreamConfig>,
    health: Cell<Health>,
    pub(super) identity: Cell<Identity>,
    /// The cluster ID that the last complete health check has found.
    pub(super) checked_cluster: Cell<Option<u64>>,
    has_ended: Cell<bool>,
    /// When the member has last shown that it is stopping.
    stop_seen: Cell<Option<Instant>>,
    /// The version in the member's `Status` response, or empty if it is unknown.
    pub(in crate::grpc) version: RefCell<String>,
    /// Notified when the health or the main connection changes, or the link ends.
    changed: Rc<Notify>,
}

impl Link {
    pub(super) fn new(
        address: Address,
        main: Connection,
        config: Arc<UpstreamConfig>,
        changed: Rc<Notify>,
    ) -> Rc<Self> {
        Rc::new(Self {
            address,
            main: RefCell::new(main),
            others: RefCell::default(),
            config,
            health: Cell::new(Health::Down),
            identity: Cell::default(),
            checked_cluster: Cell::new(None),
            has_ended: Cell::new(false),
            stop_seen: Cell::new(None),
            version: RefCell::default(),
            changed,
        })
    }

    /// The member's health. A link that has ended keeps its last value.
    pub(super) fn health(&self) -> Health {
        self.health.get()
    }

    pub(super) fn set_health(&self, health: Health) {
        if self.health.replace(health) != health {
            self.changed.notify_waiters();
        }
    }

    pub(super) fn worsen(&self, health: Health) {
        self.set_health(self.health().max(health));
    }

    /// Whether the member can answer all calls, as far as is known: it has a leader, keeps up with
    /// the leader, and is not a learner. Its connection may be busy.
    pub(in crate::grpc) fn is_healthy(&self) -> bool {
        self.health() <= Health::Busy
    }

    /// Whether the link accepts a call now.
    pub(super) fn is_open(&self) -> bool {
        self.main.borrow().channel.is_open()
    }

    /// Whether the link will never accept a call again.
    pub(in crate::grpc) fn has_ended(&self) -> bool {
        self.has_ended.get()
    }

    /// Waits while the main connection is being replaced, and forever if the link has ended.
    pub(in crate::grpc) async fn until_open(&self) {
        while !self.is_open() {
            self.changed.notified().await;
        }
    }

    /// Marks the member as unhealthy if a call's `status` shows that, without waiting for the next
    /// health check.
    pub(in crate::grpc) fn note(&self, status: &Status) {
        if is_no_leader(status) {
            self.set_health(Health::Leaderless);
        } else if is_unprocessed(status) {
            self.set_health(Health::Down);
        } else if Error::from_message(&status.message) == Some(Error::Stopped) {
            self.note_stop();
        }
    }

    /// Records that the member is stopping. It still serves, and its streams stay until their turn.
    pub(in crate::grpc) fn note_stop(&self) {
        self.stop_seen.set(Some(Instant::now()));
    }

    /// Whether new calls should go to another member, because this member is stopping.
    pub(in crate::grpc) fn is_stopping(&self) -> bool {
        self.stop_seen.get().is_some_and(|seen| seen.elapsed() < STOP_MEMORY)
    }

    /// Checks that this member lets the caller read a range.
    pub(in crate::grpc) async fn check_range(
        &self,
        metadata: &Metadata,
        range: (Bytes, Bytes),
    ) -> Result<(), Status> {
        let message = permission_check(range, true);
        let call = start(&self.channel(), &Request::own(Method::Txn, metadata, &message));
        call.answer(usize::MAX, usize::MAX).await.map(drop).map_err(Status::from)
    }

    /// Whether the member runs a release of etcd that can answer a progress request before it has
    /// sent the events.
    pub(in crate::grpc) fn has_early_progress(&self) -> bool {
        let version = self.version.borrow();
        let mut numbers = version.split(['.', '-']).map(|number| number.parse::<u32>().ok());
        let numbers = [(); 3].map(|()| numbers.next().flatten());
        matches!(
            numbers,
            [Some(3), Some(..4), _]
                | [Some(3), Some(4), Some(..31)]
                | [Some(3), Some(5), Some(..13)]
        )
    }

    pub(super) fn main(&self) -> Channel {
        self.main.borrow().channel.clone()
    }

    /// Sends new calls to `connection`. The calls on the old main connection go on.
    pub(super) fn replace_main(&self, connection: Connection) {
        self.others.borrow_mut().push(self.main.replace(connection));
        self.changed.notify_waiters();
    }

    /// Returns a connection with a free stream, and opens an extra connection if necessary. The
    /// main connection reserves two streams for health checks.
    pub(in crate::grpc) fn channel(&self) -> Channel {
        let main = self.main();
        if main.room() > 2 || !main.is_open() {
            return main;
        }
        let mut others = self.others.borrow_mut();
        let extras = || others.iter().map(|other| &other.channel).filter(|extra| extra.is_open());
        if let Some(free) = extras().find(|extra| extra.room() > 0) {
            return free.clone();
        }
        if extras().count() >= self.config.extra_connections {
            return extras().next_back().unwrap_or(&main).clone();
        }
        let config = Arc::clone(&self.config);
        let address = self.address.clone();
        let dial = async move { config.dialer.dial(&address, b"h2").await };
        let extra = Connection::spawn(main.sibling(dial), &self.config);
        let channel = extra.channel.clone();
        others.push(extra);
        channel
    }

    /// Closes the extra connections that have no calls.
    pub(super) fn retire_idle(&self) {
        let mut others = self.others.borrow_mut();
        others.retain(|other| !other.has_ended());
        others.iter().filter(|other| !other.channel.is_busy()).for_each(|o| o.channel.retire());
    }

    /// Calls `act` for each connection.
    pub(super) fn for_each(&self, act: impl FnMut(&Connection)) {
        std::iter::once(&*self.main.borrow()).chain(&*self.others.borrow()).for_each(act);
    }

    pub(super) fn has_calls(&self) -> bool {
        self.main().is_busy() || self.others.borrow().iter().any(|other| other.channel.is_busy())
    }

    /// Stops accepting calls. Each connection closes when its calls have finished.
    pub(super) fn end(&self) {
        self.for_each(|connection| connection.channel.retire());
        self.has_ended.set(true);
        self.changed.notify_waiters();
    }
}
