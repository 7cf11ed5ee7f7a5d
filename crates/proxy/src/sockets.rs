//! The sockets of both proxies: listening, the options of connections, limits.

use std::fs;
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use etch_gotext::os_error_text;
use etch_net::keepalive;
use etch_os::logging::Logger;
use etch_os::{log_warn, tcp};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A port gets this many connections however low the limit of open files is.
const MIN_CONNECTIONS: usize = 8;
/// The minimum interval between warnings that a port has reached its connection limit.
const WARN_EVERY: Duration = Duration::from_secs(60);

/// Returns whether `ip` is known to be an address of this machine. The test is to bind to the
/// address. If the system allows binding to any address (`ip_nonlocal_bind`, used on hosts with
/// floating addresses), only loopback addresses count.
pub(crate) fn is_our_own(ip: IpAddr) -> bool {
    let family = if ip.is_ipv4() { "ipv4" } else { "ipv6" };
    let binds_all = fs::read_to_string(format!("/proc/sys/net/{family}/ip_nonlocal_bind"))
        .is_ok_and(|setting| setting.trim() != "0");
    ip.is_loopback() || (!binds_all && UdpSocket::bind((ip, 0)).is_ok())
}

/// Listens on `host:port`.
///
/// # Errors
/// Returns the bind error, worded as in Go.
pub(crate) fn listen(address: &str) -> anyhow::Result<TcpListener> {
    tcp::listen_on(address, false)
        .map_err(|error| anyhow!("listen tcp {address}: bind: {}", os_error_text(&error)))
}

/// Connects to an endpoint directly. The timeout starts after the lookup of its name.
///
/// Unacknowledged data has only the kernel's limit. The gateway does not know what its connections
/// carry, and a member that is alive may stop reading for a long time.
pub(crate) async fn dial(
    host: &str,
    port: u16,
    timeout: Duration,
) -> Result<TcpStream, etch_net::Error> {
    let options = etch_net::DialOptions { local: None, timeout: Some(timeout) };
    etch_net::dial(host, port, options).await
}

/// Sends an endpoint one of the requests of [`etch_rpc::probe`], and returns the start of its answer.
/// Returns `None` if the endpoint cannot be reached. The caller sets the timeout.
pub(crate) async fn probe(host: &str, port: u16, request: &[u8]) -> Option<Vec<u8>> {
    let options = etch_net::DialOptions { local: None, timeout: None };
    let mut stream = etch_net::dial(host, port, options).await.ok()?;
    stream.write_all(request).await.ok()?;
    stream.shutdown().await.ok()?;
    let mut answer = Vec::new();
    // A server that expects TLS may reset the connection, which is an answer too.
    let _ = stream.take(etch_rpc::probe::BYTES_MAX as u64).read_to_end(&mut answer).await;
    Some(answer)
}

/// Sets `TCP_NODELAY` and keepalive on an accepted connection. Errors are ignored.
pub(crate) fn tune(stream: &TcpStream) {
    tcp::tune(stream, keepalive::IDLE);
}

/// Closes an HTTP/2 connection whose client has vanished while data was on its way.
pub(crate) fn limit_unacknowledged(socket: BorrowedFd<'_>) {
    tcp::limit_unacknowledged(&socket, keepalive::IDLE);
}

/// Raises the limit of open files to its maximum, and returns it.
pub(crate) fn open_many_files() -> usize {
    etch_os::system::raise_file_limit();
    usize::try_from(etch_os::system::file_limit()).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS)
}

/// A limit on the connections of a port, which leaves the proxy descriptors to reach its endpoints.
pub(crate) struct ConnectionLimit {
    permits: Arc<Semaphore>,
    max: usize,
    warned: Option<Instant>,
}

impl ConnectionLimit {
    pub(crate) fn new(max: usize) -> Self {
        let max = max.max(MIN_CONNECTIONS);
        Self { permits: Arc::new(Semaphore::new(max)), max, warned: None }
    }

    /// Waits for the permit of one more connection. The semaphore is never closed, so the result is never `None`.
    pub(crate) async fn admit(&mut self, log: &Logger) -> Option<OwnedSemaphorePermit> {
        if self.permits.available_permits() == 0
            && self.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY)
        {
            self.warned = Some(Instant::now());
            log_warn!(
                log,
                "too many connections; close unused ones, or raise the limit of open files",
                "max-connections" => self.max,
            );
        }
        Arc::clone(&self.permits).acquire_owned().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn our_own_addresses_are_known() {
        assert!(is_our_own("127.0.0.1".parse().expect("an address")));
        // This address is reserved for documentation, so no machine has it.
        assert!(!is_our_own("192.0.2.1".parse().expect("an address")));
    }
}
