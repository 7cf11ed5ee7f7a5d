//! Answers the probes of gateways and load balancers, which [`etch_rpc::probe`] defines.

use etch_rpc::probe;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::failover::FIRST_BYTES_TIMEOUT;

/// Answers a probe and returns `true`. On any other connection, consumes no bytes and returns `false`.
pub(super) async fn answers_probe(
    socket: &mut TcpStream,
    is_serving: bool,
    has_lost_leader: bool,
) -> bool {
    let mut first = [0; probe::BYTES_MAX];
    let Ok(Ok(len)) = timeout(FIRST_BYTES_TIMEOUT, socket.peek(&mut first)).await else {
        return false;
    };
    let answer = if first[..len].starts_with(probe::REQUEST) {
        if is_serving { probe::SERVING } else { probe::NOT_SERVING }
    } else if first[..len].starts_with(probe::LEADER_REQUEST) {
        if has_lost_leader { probe::LEADER_LOST } else { probe::LEADER_NOT_LOST }
    } else {
        return false;
    };
    // Unread bytes would turn the close into a reset.
    let _ = socket.try_read(&mut first);
    let _ = socket.write_all(answer).await;
    true
}
