//! Metrics of the traffic between members, under etcd's names.

use etch_os::metrics::Page;
use etch_raft_transport::{Histogram, PeerStats, Stats, Transfers};
use parking_lot::Mutex;

/// The latest statistics of the transport.
#[derive(Default)]
pub struct Peers(Mutex<(String, Stats)>);

/// A family with one number for each member: name, type, help text, the label of the other member, whether it has the
/// label `Local` too, and the getter.
type Family = (&'static str, &'static str, &'static str, &'static str, bool, fn(&PeerStats) -> u64);

const NUMBERS: &[Family] = &[
    (
        "etcd_network_active_peers",
        "gauge",
        "1 for each member that can be reached.",
        "Remote",
        true,
        |p| u64::from(p.active),
    ),
    (
        "etcd_network_disconnected_peers_total",
        "counter",
        "Losses of a member's connections.",
        "Remote",
        true,
        |p| p.disconnected,
    ),
    (
        "etcd_network_peer_sent_bytes_total",
        "counter",
        "Bytes sent to a member.",
        "To",
        false,
        |p| p.sent_bytes,
    ),
    (
        "etcd_network_peer_received_bytes_total",
        "counter",
        "Bytes received from a member.",
        "From",
        false,
        |p| p.received_bytes,
    ),
    (
        "etcd_network_peer_sent_failures_total",
        "counter",
        "Messages that could not be sent.",
        "To",
        false,
        |p| p.sent_failures,
    ),
    (
        "etcd_network_peer_received_failures_total",
        "counter",
        "Messages that were refused.",
        "From",
        false,
        |p| p.received_failures,
    ),
    ("etcd_network_snapshot_send_success", "counter", "Snapshots sent.", "To", false, |p| {
        p.snapshots_sent.successes
    }),
    (
        "etcd_network_snapshot_send_failures",
        "counter",
        "Snapshots that could not be sent.",
        "To",
        false,
        |p| p.snapshots_sent.failures,
    ),
    (
        "etcd_network_snapshot_send_inflights_total",
        "gauge",
        "Snapshots being sent.",
        "To",
        false,
        |p| p.snapshots_sent.in_flight,
    ),
    (
        "etcd_network_snapshot_receive_success",
        "counter",
        "Snapshots received.",
        "From",
        false,
        |p| p.snapshots_received.successes,
    ),
    (
        "etcd_network_snapshot_receive_failures",
        "counter",
        "Snapshots that could not be received.",
        "From",
        false,
        |p| p.snapshots_received.failures,
    ),
    (
        "etcd_network_snapshot_receive_inflights_total",
        "gauge",
        "Snapshots being received.",
        "From",
        false,
        |p| p.snapshots_received.in_flight,
    ),
];

/// A family with one histogram for each member: name, help text, label and getter.
type Times = (&'static str, &'static str, &'static str, fn(&PeerStats) -> &Histogram);

const TIMES: &[Times] = &[
    (
        "etcd_network_peer_round_trip_time_seconds",
        "Round-trip time of probes to a member.",
        "To",
        |p| &p.round_trips,
    ),
    ("etcd_network_snapshot_send_total_duration_seconds", "Time to send a snapshot.", "To", |p| {
        &p.snapshots_sent.seconds
    }),
    (
        "etcd_network_snapshot_receive_total_duration_seconds",
        "Time to receive a snapshot.",
        "From",
        |p| &p.snapshots_received.seconds,
    ),
];

impl Peers {
    /// Stores the statistics of the transport of the member `us`.
    pub fn set(&self, us: String, stats: Stats) {
        *self.0.lock() = (us, stats);
    }

    /// Adds the families to a page; those that count nothing yet are left out, as in etcd.
    pub(super) fn write(&self, page: &mut Page) {
        let held = self.0.lock();
        let (us, stats) = &*held;
        for (name, kind, help, label, local, number) in NUMBERS {
            let is_shown = |p: &&PeerStats| match *name {
                "etcd_network_active_peers"
                | "etcd_network_peer_sent_bytes_total"
                | "etcd_network_peer_received_bytes_total" => true,
                "etcd_network_snapshot_send_inflights_total" => has_begun(&p.snapshots_sent),
                "etcd_network_snapshot_receive_inflights_total" => has_begun(&p.snapshots_received),
                _ => number(p) > 0,
            };
            let shown: Vec<_> = stats.peers.iter().filter(is_shown).collect();
            if shown.is_empty() {
                continue;
            }
            let mut family = page.family(name, kind, help);
            for peer in shown {
                let local = if *local { format!("Local=\"{us}\",") } else { String::new() };
                family.sample(&format!("{local}{label}=\"{:x}\"", peer.member), number(peer));
            }
        }
        for (name, help, label, histogram) in TIMES {
            let shown: Vec<_> = stats.peers.iter().filter(|p| histogram(p).count > 0).collect();
            if shown.is_empty() {
                continue;
            }
            let mut family = page.family(name, "histogram", help);
            for peer in shown {
                times(&mut family, &format!("{label}=\"{:x}\"", peer.member), histogram(peer));
            }
        }
    }
}

/// Whether any transfer has started. From then on the number in flight is shown, even while it is 0.
fn has_begun(transfers: &Transfers) -> bool {
    transfers.in_flight + transfers.successes + transfers.failures > 0
}

fn times(family: &mut etch_os::metrics::Family<'_>, labels: &str, histogram: &Histogram) {
    let Histogram { buckets, count, sum } = histogram;
    let mut below = 0;
    let cumulative = buckets.iter().map(|(_, count)| {
        below += count;
        below
    });
    family.histogram(
        labels,
        buckets.iter().map(|(bound, _)| *bound),
        cumulative.chain([*count]),
        *sum,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_snapshots_under_way_goes_back_to_0() {
        let histogram = Histogram { buckets: Vec::new(), count: 0, sum: 0.0 };
        let none = Transfers { successes: 0, failures: 0, in_flight: 0, seconds: histogram };
        let mut peer = PeerStats {
            member: 0xab,
            is_peer: true,
            active: true,
            disconnected: 0,
            sent_bytes: 0,
            sent_failures: 0,
            received_bytes: 0,
            received_failures: 0,
            round_trips: none.seconds.clone(),
            recent_round_trips: Vec::new(),
            snapshots_sent: none.clone(),
            snapshots_received: none,
        };
        let shown = |peer: &PeerStats| {
            let peers = Peers::default();
            peers.set("1".to_owned(), Stats { peers: vec![peer.clone()] });
            let mut page = Page::default();
            let mut out = String::new();
            peers.write(&mut page);
            page.finish(&mut out);
            let line = out.lines().find(|line| line.contains("_inflights_total{"));
            line.map(str::to_owned)
        };
        assert_eq!(shown(&peer), None);
        peer.snapshots_sent.in_flight = 1;
        let line = "etcd_network_snapshot_send_inflights_total{To=\"ab\"}";
        assert_eq!(shown(&peer), Some(format!("{line} 1")));
        (peer.snapshots_sent.in_flight, peer.snapshots_sent.successes) = (0, 1);
        assert_eq!(shown(&peer), Some(format!("{line} 0")));
    }
}
