//! Answers the probes of gateways and proxies, which [`etch_rpc::probe`] defines.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use etch_rpc::probe::{self, Front, FrontKind};
use etch_rpc::stop::{Checkers, Client};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::failover::FIRST_BYTES_TIMEOUT;

/// How long a front counts as running after its request, which it repeats every 3 s.
const FRONT_LIFETIME: Duration = Duration::from_secs(8);
/// The most fronts of one kind that a member remembers.
const FRONTS_MAX: usize = 256;

/// The running fronts of each kind, beginning with the front that has announced itself last.
#[derive(Debug, Default)]
pub struct Fronts(Mutex<BTreeMap<FrontKind, Vec<Announcement>>>);

#[derive(Debug)]
struct Announcement {
    sender: (Option<IpAddr>, u64),
    checkers: Checkers,
    at: Instant,
}

impl Fronts {
    /// Records a front, and returns whether its checkers also check other running fronts of its kind.
    fn announce(&self, front: Front, from: Option<IpAddr>, now: Instant) -> bool {
        let mut kinds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = kinds.entry(front.kind).or_default();
        let sender = (from, front.id);
        known.retain(|other| other.sender != sender && now - other.at < FRONT_LIFETIME);
        let others: Checkers = known.iter().map(|other| other.checkers).collect();
        if !front.is_stopping {
            let checkers = front.checkers.unwrap_or(Checkers::UNKNOWN);
            known.insert(0, Announcement { sender, checkers, at: now });
            known.truncate(FRONTS_MAX);
        }
        others.cover(front.checkers.unwrap_or_default())
    }
}

/// Answers a probe and returns `true`. On any other connection, consumes no bytes and returns `false`.
pub(super) async fn answers_probe(
    socket: &mut TcpStream,
    client: &Client,
    is_serving: bool,
    fronts: &Fronts,
) -> bool {
    let mut first = [0; probe::BYTES_MAX];
    let Ok(Ok(len)) = timeout(FIRST_BYTES_TIMEOUT, socket.peek(&mut first)).await else {
        return false;
    };
    let answer = if first[..len].starts_with(probe::REQUEST) {
        if first[..len] != *probe::GATEWAY_REQUEST {
            client.record_health_check(socket);
        }
        if is_serving { probe::SERVING } else { probe::NOT_SERVING }
    } else if let Some(front) = Front::from_request(&first[..len]) {
        let from = socket.peer_addr().ok().map(|address| address.ip());
        let has_sibling = fronts.announce(front, from, Instant::now());
        if has_sibling { probe::HAS_SIBLING } else { probe::NO_SIBLING }
    } else {
        return false;
    };
    // Unread bytes would turn the close into a reset.
    let _ = socket.try_read(&mut first);
    let _ = socket.write_all(answer).await;
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sibling_is_another_running_front_of_the_same_kind() {
        let (fronts, start) = (Fronts::default(), Instant::now());
        for (second, kind, id, is_stopping, has_sibling) in [
            (0, FrontKind::Gateway, 1, false, false),
            (1, FrontKind::Gateway, 1, false, false),
            (2, FrontKind::Proxy, 2, false, false),
            (3, FrontKind::Gateway, 3, false, true),
            (10, FrontKind::Gateway, 1, false, true),
            (12, FrontKind::Gateway, 1, false, false),
            (13, FrontKind::Gateway, 3, false, true),
            (14, FrontKind::Gateway, 1, true, true),
            (15, FrontKind::Gateway, 3, true, false),
        ] {
            let now = start + Duration::from_secs(second);
            let front = Front { kind, id, is_stopping, checkers: None };
            assert_eq!(fronts.announce(front, None, now), has_sibling, "at {second} s");
        }
    }
}
