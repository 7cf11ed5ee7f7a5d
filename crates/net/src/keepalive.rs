//! TCP keepalive, which ends a connection whose other machine has disappeared without closing it.
//!
//! Every connection that this crate dials has keepalive. Options that a socket rejects are skipped.

use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// The default idle time before the first probe, as in Go.
pub const IDLE: Duration = Duration::from_secs(15);
/// The time between two probes, as in Go.
const INTERVAL: Duration = Duration::from_secs(15);
/// Unanswered probes in a row before the connection is closed, as in Go.
const PROBES: u32 = 9;

/// Enables keepalive. The probes begin after `idle` without traffic.
pub fn enable<'a>(socket: impl Into<SockRef<'a>>, idle: Duration) {
    let probes = TcpKeepalive::new().with_time(idle).with_interval(INTERVAL).with_retries(PROBES);
    let _ = socket.into().set_tcp_keepalive(&probes);
}

/// Closes the connection if sent data stays unacknowledged for as long as keepalive takes to detect
/// a dead peer. This works only on Linux.
///
/// Keepalive covers only idle connections; with data in flight, the kernel retransmits for about 15
/// minutes. This timeout also disconnects a peer that stops reading, so use it only for protocols
/// in which the peer always reads.
pub fn limit_unacknowledged<'a>(socket: impl Into<SockRef<'a>>, idle: Duration) {
    let (socket, limit) = (socket.into(), idle + INTERVAL * PROBES);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(limit));
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, limit);
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::{DialOptions, dial};

    #[tokio::test]
    async fn a_dialed_connection_has_keepalive_and_waits_for_a_peer_that_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("bound").port();
        let stream = dial("127.0.0.1", port, DialOptions::default()).await.expect("connected");
        let socket = SockRef::from(&stream);
        assert_eq!(socket.keepalive().ok(), Some(true));
        assert_eq!(socket.tcp_keepalive_time().ok(), Some(Duration::from_secs(15)));
        assert_eq!(socket.tcp_keepalive_interval().ok(), Some(Duration::from_secs(15)));
        assert_eq!(socket.tcp_keepalive_retries().ok(), Some(9));
        assert_eq!(socket.tcp_user_timeout().ok(), Some(None));
        limit_unacknowledged(&stream, IDLE);
        assert_eq!(socket.tcp_user_timeout().ok(), Some(Some(Duration::from_secs(150))));
    }
}
