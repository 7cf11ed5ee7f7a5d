//! Rate-limited log lines for rejected connections, with address and reason.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Instant;

use super::{Level, Logger};
use crate::{log_at, log_warn};

/// The maximum number of log lines about rejected connections, per second and thread. Further rejections are only
/// counted.
const LINES_PER_SECOND_MAX: u32 = 50;

/// The details of a rejected connection.
#[derive(Default)]
pub struct Refusal<'a> {
    /// The client's address.
    pub remote: Option<SocketAddr>,
    /// Why the connection was rejected.
    pub why: &'a str,
    /// Whether the client closed the connection, which needs no warning.
    pub hung_up: bool,
    /// The server name that the client requested.
    pub server_name: &'a str,
    /// The IP addresses in a certificate that does not match the client's address.
    pub ip_addresses: &'a [String],
    /// The DNS names in such a certificate.
    pub dns_names: &'a [String],
}

/// Limits the rate of one thread's log lines about rejected connections.
pub struct Refusals {
    log: Logger,
    created: Instant,
    second: Cell<u64>,
    lines: Cell<u32>,
    left_out: Cell<u32>,
}

impl Refusals {
    /// Creates a rate limiter that writes to `log`.
    pub fn new(log: &Logger) -> Self {
        let (second, lines, left_out) = Default::default();
        Self { log: log.clone(), created: Instant::now(), second, lines, left_out }
    }

    /// Logs a rejected connection: at debug level if the client only hung up, else as a warning.
    pub fn log(&self, message: &str, refusal: &Refusal<'_>) {
        let Refusal { remote, why, hung_up, server_name, ip_addresses, dns_names } = *refusal;
        let level = if hung_up { Level::Debug } else { Level::Warn };
        if !self.log.enabled(level) || !self.may_log(message) {
            return;
        }
        let remote = remote.map(|address| address.to_string()).unwrap_or_default();
        if ip_addresses.is_empty() && dns_names.is_empty() {
            log_at!(self.log, level, message, "remote-addr" => remote, "server-name" => server_name, "error" => why);
        } else {
            log_at!(
                self.log,
                level,
                message,
                "remote-addr" => remote,
                "server-name" => server_name,
                "ip-addresses" => ip_addresses,
                "dns-names" => dns_names,
                "error" => why,
            );
        }
    }

    fn may_log(&self, message: &str) -> bool {
        let second = self.created.elapsed().as_secs();
        if self.second.replace(second) != second {
            self.lines.set(0);
            let left_out = self.left_out.take();
            if left_out > 0 {
                log_warn!(
                    self.log,
                    "more connections were rejected than are logged",
                    "message" => message,
                    "left-out" => left_out,
                );
            }
        }
        self.lines.set(self.lines.get() + 1);
        let may = self.lines.get() <= LINES_PER_SECOND_MAX;
        if !may {
            self.left_out.set(self.left_out.get() + 1);
        }
        may
    }
}
