//! Rate-limited log lines for rejected connections, with address and reason.

use std::cell::Cell;
use std::net::SocketAddr;

use etch_member::clock::Clock;
use etch_os::logging::{Level, Logger};
use etch_os::{log_at, log_warn};
use etch_tls::Refused;

/// The maximum number of log lines about rejected connections, per second and thread. Further rejections are only
/// counted.
const LINES_PER_SECOND_MAX: u32 = 50;

/// Limits the rate of one thread's log lines about rejected connections.
pub struct Refusals {
    log: Logger,
    clock: Clock,
    second: Cell<u64>,
    lines: Cell<u32>,
    left_out: Cell<u32>,
}

impl Refusals {
    /// Creates a rate limiter that writes to `log`.
    pub fn new(log: &Logger) -> Self {
        let (second, lines, left_out) = Default::default();
        Self { log: log.clone(), clock: Clock::start(), second, lines, left_out }
    }

    /// Logs a rejected connection: at debug level if the client only hung up, else as a warning.
    pub fn log(&self, message: &str, remote: Option<SocketAddr>, refused: &Refused) {
        let level = if refused.hung_up { Level::Debug } else { Level::Warn };
        if !self.log.enabled(level) || !self.may_log(message) {
            return;
        }
        let remote = remote.map(|address| address.to_string()).unwrap_or_default();
        let Refused { why, server_name, ip_addresses, dns_names, .. } = refused;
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
        let second = self.clock.now_ms() / 1000;
        if self.second.replace(second) != second {
            self.lines.set(0);
            let left_out = self.left_out.take();
            if left_out > 0 {
                log_warn!(self.log, "more connections were rejected than are logged", "message" => message, "left-out" => left_out);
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
