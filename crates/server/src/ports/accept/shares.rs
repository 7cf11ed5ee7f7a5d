//! Divides the process's file descriptors, so that connections never take those that the log,
//! snapshots and other members need.

use std::sync::{Arc, Weak};
use std::time::Duration;

use etch_member::files::{descriptor_limit, forwarding_connections};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::ports::port::PortKind;

/// The number of file descriptors that are reserved for the log, the database, snapshots, listeners, name lookups, and
/// raft's connections to eight members.
const RESERVED_DESCRIPTORS: usize = 112;
/// Descriptors of a network thread's runtime.
const DESCRIPTORS_PER_THREAD: usize = 4;
/// The minimum limit on client connections, however low the file descriptor limit is.
const MIN_CLIENTS: usize = 16;
/// How long a new connection is safe from eviction: time for a handshake and the first request.
const EVICTION_GRACE: Duration = Duration::from_millis(250);
/// How often to look for an idle connection to evict while a connection limit is reached.
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Refuses a value of `--threads` whose threads would take more than half of the file descriptors.
pub fn check_threads(flag: u32) -> anyhow::Result<()> {
    let needed = 2 * DESCRIPTORS_PER_THREAD * etch_os::threads::network(flag.into());
    let limit = descriptor_limit();
    anyhow::ensure!(
        flag == 0 || needed <= limit,
        "--threads={flag} needs a limit of {needed} open files, but the limit is {limit}"
    );
    Ok(())
}

/// The connection limits by kind of port. With separate shares, a member stays in its cluster and answers probes even
/// when clients have used up theirs.
pub(super) struct Shares {
    clients: Share,
    peers: Share,
    metrics: Share,
    console: Share,
}

impl Shares {
    /// The shares for this process's descriptor limit and number of network threads.
    pub(super) fn new(threads: usize) -> Shares {
        Shares::within(descriptor_limit(), threads)
    }

    fn within(limit: usize, threads: usize) -> Shares {
        let peers = (limit / 32).clamp(48, 4096);
        let pages = (limit / 256).clamp(8, 1024);
        // The connections to a former leader stay open for some seconds.
        let forwarding = 2 * forwarding_connections(limit);
        let reserved = RESERVED_DESCRIPTORS
            + threads * DESCRIPTORS_PER_THREAD
            + forwarding
            + peers
            + 2 * pages;
        Shares {
            clients: Share::new(limit.saturating_sub(reserved).max(MIN_CLIENTS), false),
            peers: Share::new(peers, true),
            metrics: Share::new(pages, true),
            console: Share::new(pages, true),
        }
    }

    pub(super) fn of(&self, port: PortKind) -> &Share {
        match port {
            PortKind::Everything | PortKind::Grpc | PortKind::Pages => &self.clients,
            PortKind::Peer => &self.peers,
            PortKind::Metrics => &self.metrics,
            PortKind::Console => &self.console,
        }
    }
}

/// A limit on open connections.
pub(super) struct Share {
    pub(super) size: usize,
    permits: Arc<Semaphore>,
    /// The open connections, if this share evicts idle ones when it is full. The clients' share never does: a client
    /// may be waiting for a watch event.
    evictable: Option<Mutex<Vec<Weak<Slot>>>>,
}

impl Share {
    fn new(size: usize, evicts: bool) -> Share {
        let permits = Arc::new(Semaphore::new(size));
        Share { size, permits, evictable: evicts.then(Mutex::default) }
    }

    pub(super) fn is_full(&self) -> bool {
        self.permits.available_permits() == 0
    }

    /// Waits for a free slot, evicting an idle connection if the share allows that.
    pub(super) async fn slot(&self) -> Arc<Slot> {
        let acquire = async || Arc::clone(&self.permits).acquire_owned().await.ok();
        let Some(open) = &self.evictable else { return Slot::new(acquire().await) };
        let slot = loop {
            if self.is_full() {
                evict_one(&open.lock());
            }
            if let Ok(permit) = timeout(EVICTION_POLL_INTERVAL, acquire()).await {
                break Slot::new(permit);
            }
        };
        let mut open = open.lock();
        if open.len() >= 2 * self.size {
            open.retain(|slot| slot.strong_count() > 0);
        }
        open.push(Arc::downgrade(&slot));
        slot
    }
}

/// Closes the connection that has been idle for the longest time, if any is idle.
fn evict_one(open: &[Weak<Slot>]) {
    let now = Instant::now();
    let idle = open.iter().filter_map(Weak::upgrade).filter_map(|slot| {
        let from = slot.idle_from.lock().filter(|from| *from <= now)?;
        Some((from, slot))
    });
    if let Some((_, slot)) = idle.min_by_key(|(from, _)| *from) {
        *slot.idle_from.lock() = None;
        slot.evicted.notify_one();
    }
}

/// One connection's permit from a share. It must live as long as the socket.
#[derive(Debug)]
pub struct Slot {
    _permit: Option<OwnedSemaphorePermit>,
    /// From when the connection counts as idle; `None` during a request.
    idle_from: Mutex<Option<Instant>>,
    evicted: Notify,
}

impl Slot {
    fn new(permit: Option<OwnedSemaphorePermit>) -> Arc<Slot> {
        let idle_from = Mutex::new(Some(Instant::now() + EVICTION_GRACE));
        Arc::new(Slot { _permit: permit, idle_from, evicted: Notify::new() })
    }

    /// Completes when the connection is evicted and must close.
    pub async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Protects the connection from eviction until the result is dropped.
    pub fn busy(self: &Arc<Self>) -> Busy {
        *self.idle_from.lock() = None;
        Busy { slot: Arc::clone(self), grace: Duration::ZERO }
    }
}

/// A guard that protects a connection from eviction during a request, such as a stream of raft
/// messages.
pub struct Busy {
    slot: Arc<Slot>,
    grace: Duration,
}

impl Busy {
    /// Releases the guard, but protects the connection from eviction for [`EVICTION_GRACE`] longer.
    /// For requests whose end the caller does not see.
    pub fn end_soon(mut self) {
        self.grace = EVICTION_GRACE;
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        *self.slot.idle_from.lock() = Some(Instant::now() + self.grace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn the_shares_are_those_of_the_manual() {
        for (limit, expected) in [(1024, [820, 48, 8, 8]), (65_536, [62_340, 2048, 256, 256])] {
            let Shares { clients, peers, metrics, console } = Shares::within(limit, 3);
            assert_eq!([clients, peers, metrics, console].map(|share| share.size), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_waits_until_another_has_left() {
        let share = Share::new(1, false);
        let first = share.slot().await;
        assert!(timeout(LONG, share.slot()).await.is_err());
        assert!(timeout(LONG, first.evicted()).await.is_err());
        drop(first);
        assert!(timeout(LONG, share.slot()).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_connection_is_evicted_and_never_a_busy_one() {
        let share = Share::new(3, true);
        let stream = share.slot().await;
        let older = share.slot().await;
        let _busy = stream.busy();
        tokio::time::sleep(EVICTION_POLL_INTERVAL).await;
        let newer = share.slot().await;
        let began = Instant::now();
        let closes = async move { older.evicted().await };
        timeout(LONG, async { tokio::join!(share.slot(), closes) }).await.expect("room is made");
        assert!(
            began.elapsed() >= EVICTION_GRACE - EVICTION_POLL_INTERVAL,
            "a new connection has time for its request"
        );
        for kept in [stream, newer] {
            assert!(timeout(LONG, kept.evicted()).await.is_err());
        }
    }
}
