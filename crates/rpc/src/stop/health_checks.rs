//! Notices which load balancers check the health of this process.
//!
//! Such a balancer sends no client to a draining process. If the balancer has no other process, the
//! dismissed clients cannot come back until the restart, and lose their leases. So a process whose
//! health is checked drains only while its balancers also check other processes of its kind.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::Peer;

/// The longest time between two checks of one balancer. Cloud balancers check every 30 s.
const INTERVAL_MAX: Duration = Duration::from_secs(35);
/// The longest interval of a *frequent* checker. A slower checker, such as a monitoring system, may
/// not yet have reached the process that was restarted last.
const FREQUENT_INTERVAL_MAX: Duration = Duration::from_secs(6);
/// A shorter series of checks is probably from a script that waits for the process to start.
const DURATION_MIN: Duration = Duration::from_secs(4);
/// Fewer checks are probably from an operator.
const COUNT_MIN: u64 = 3;
/// The number of bits for addresses. It is a prime, so that similar addresses get different bits.
const ADDRESS_BITS: u128 = 31;

/// In Kubernetes, each pod is checked by the kubelet of its node, but on behalf of the same Service.
static IS_POD: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("KUBERNETES_SERVICE_HOST").is_some());

/// A set of machines that send health checks, with one bit for each. Two machines can share a bit.
/// Processes exchange these sets, so the choice of the bits must not change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Checkers(pub u32);

impl Checkers {
    /// Stands for the checkers of a process that is too old to report them.
    pub const UNKNOWN: Self = Self(u32::MAX);
    /// Marks a checker that other processes need not have: one on the same machine, or a slow one.
    const OTHER: Self = Self(1 << ADDRESS_BITS);

    /// Returns the sender of a request.
    pub fn of_peer(peer: &Peer) -> Self {
        Self::of(peer.remote, peer.local)
    }

    /// Returns the other end of a connection.
    pub fn of_socket(socket: &TcpStream) -> Self {
        Self::of(socket.peer_addr().ok(), socket.local_addr().ok())
    }

    pub(super) fn of(remote: Option<SocketAddr>, local: Option<SocketAddr>) -> Self {
        let [remote, local] = [remote, local].map(|end| end.map(|end| end.ip().to_canonical()));
        let number = match remote.filter(|_| !*IS_POD) {
            None => return Self::OTHER,
            Some(IpAddr::V4(address)) => address.to_bits().into(),
            Some(IpAddr::V6(address)) => address.to_bits(),
        };
        let address_bit = 1 << (number % ADDRESS_BITS);
        Self(if remote == local { address_bit | Self::OTHER.0 } else { address_bit })
    }

    /// Returns whether the set has no machine.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether the processes with these checkers can take the clients of a process with
    /// [`HealthChecks::balancers`].
    pub fn cover(self, balancers: Self) -> bool {
        let [has, needs] = [self, balancers].map(|set| set.0 & !Self::OTHER.0);
        // A frequent checker on the same machine may be a balancer. Its counterpart can have any address.
        !self.is_empty() && needs & !has == 0 && (balancers.is_empty() || has != 0)
    }
}

impl FromIterator<Self> for Checkers {
    fn from_iter<I: IntoIterator<Item = Self>>(sets: I) -> Self {
        Self(sets.into_iter().fold(0, |union, set| union | set.0))
    }
}

/// The health checks that a process receives.
#[derive(Default)]
pub struct HealthChecks {
    series: Mutex<BTreeMap<Checkers, Series>>,
    began: Notify,
}

/// The checks of one machine, without a pause of more than [`INTERVAL_MAX`].
struct Series {
    first: Instant,
    /// The first check after the last pause of more than [`FREQUENT_INTERVAL_MAX`].
    frequent_since: Instant,
    /// The number of checks since `frequent_since`.
    count: u64,
    last: Instant,
}

impl Series {
    fn is_frequent(&self) -> bool {
        self.count >= COUNT_MIN
            && self.last - self.frequent_since >= DURATION_MIN
            && self.last.elapsed() <= FREQUENT_INTERVAL_MAX
    }
}

impl HealthChecks {
    /// Records a check.
    pub fn record(&self, sender: Checkers) {
        let now = Instant::now();
        let mut all = self.series();
        let series = all.entry(sender).or_insert_with(|| {
            self.began.notify_one();
            Series { first: now, frequent_since: now, count: 0, last: now }
        });
        let was_frequent = series.is_frequent();
        if now - series.last > FREQUENT_INTERVAL_MAX {
            (series.frequent_since, series.count) = (now, 0);
        }
        series.last = now;
        series.count += 1;
        if series.is_frequent() && !was_frequent {
            self.began.notify_one();
        }
    }

    /// Returns the frequent checkers, or `None` if no checks arrive regularly. A checker on the same
    /// machine has no address in the result, and a checker whose address is unknown is left out.
    pub fn balancers(&self) -> Option<Checkers> {
        let all = self.series();
        let frequent = all
            .iter()
            .filter(|(sender, series)| **sender != Checkers::OTHER && series.is_frequent());
        let balancers = frequent.map(|(sender, _)| match sender.0 & Checkers::OTHER.0 {
            0 => *sender,
            _ => Checkers::OTHER,
        });
        let is_regular = all.values().any(|series| series.last - series.first >= DURATION_MIN);
        is_regular.then(|| balancers.collect())
    }

    /// Returns the frequent checkers. Any other recent check only keeps the set from being empty.
    pub fn recent(&self) -> Checkers {
        let report = |(sender, series): (&Checkers, &Series)| match series.is_frequent() {
            true => *sender,
            false => Checkers::OTHER,
        };
        self.series().iter().map(report).collect()
    }

    /// Completes when [`HealthChecks::recent`] has gained a machine since the previous call.
    pub async fn new_checker(&self) {
        self.began.notified().await;
    }

    /// Returns the series that have not ended.
    fn series(&self) -> MutexGuard<'_, BTreeMap<Checkers, Series>> {
        let mut all = self.series.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, series| series.last.elapsed() <= INTERVAL_MAX);
        all
    }
}
