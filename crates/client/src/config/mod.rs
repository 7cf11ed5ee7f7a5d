//! The client's configuration.

pub(crate) mod address;
pub(crate) mod env;
mod policy;
mod tls;
mod yaml;

use std::time::Duration;

pub(crate) use policy::Policy;
pub use tls::{Pem, Tls};

use crate::error::{Error, Result};

/// The limit for all configured durations, so that adding them to a time cannot overflow: 30 years.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

/// The configuration of a client, with the fields of Go's `clientv3.Config`. `Debug` hides the secrets.
///
/// ```
/// use std::time::Duration;
/// use etch_client::Config;
///
/// let config = Config::new(["10.0.0.1:2379", "10.0.0.2:2379"])
///     .user("alice", "secret")
///     .dial_timeout(Duration::from_secs(2))
///     .require_leader(true);
/// assert_eq!(config.endpoints.len(), 2);
/// ```
#[derive(Clone, PartialEq)]
pub struct Config {
    /// The addresses of the members: `host:port`, `http://host:port`, `https://host:port`,
    /// `unix:path`, `unixs:path`, or `srv:domain`. SRV records are looked up once, when the client
    /// is created.
    pub endpoints: Vec<String>,
    /// How often to replace the endpoints with the client URLs in the member list. Zero disables
    /// the updates.
    pub auto_sync_interval: Duration,
    /// How long a call waits for a connection, and the timeout of each attempt to connect. With zero, only the call's
    /// own timeout applies.
    pub dial_timeout: Duration,
    /// How long a connection with open calls may be idle before the client sends a keepalive ping.
    /// Zero disables the pings. By default, servers disconnect clients that ping more often than
    /// every 5 s.
    pub dial_keep_alive_time: Duration,
    /// How long to wait for the ping's acknowledgement before closing the connection.
    pub dial_keep_alive_timeout: Duration,
    /// The largest request that is sent, in bytes.
    pub max_call_send_msg_size: usize,
    /// The largest response that is accepted, in bytes.
    pub max_call_recv_msg_size: usize,
    /// The TLS settings. If they are given, endpoints without a scheme use TLS too.
    pub tls: Option<Tls>,
    /// The user to log in as. If empty, the client does not log in.
    pub username: String,
    /// The user's password.
    pub password: String,
    /// A token (JWT) to send instead of logging in; empty for none.
    pub token: String,
    /// Whether to refuse a cluster whose servers are older than 3.6.
    pub reject_old_cluster: bool,
    /// Whether to send keepalive pings on connections without open calls too.
    pub permit_without_stream: bool,
    /// The maximum number of attempts of a call, including the first.
    pub max_unary_retries: u32,
    /// The pause between retries of a call. The client pauses each time it has tried a majority of
    /// the endpoints.
    pub backoff_wait_between: Duration,
    /// The random variation of `backoff_wait_between`, as a fraction between 0 and 1.
    pub backoff_jitter_fraction: f64,
    /// Whether calls and streams fail on a member without a leader.
    pub require_leader: bool,
}

debug_fields!(Config {
    endpoints: without_passwords,
    auto_sync_interval, dial_timeout, dial_keep_alive_time, dial_keep_alive_timeout,
    max_call_send_msg_size, max_call_recv_msg_size, tls, username, reject_old_cluster,
    permit_without_stream, max_unary_retries, backoff_wait_between, backoff_jitter_fraction,
    require_leader; password, token
});

fn without_passwords(endpoints: &[String]) -> Vec<String> {
    endpoints.iter().map(|endpoint| address::without_password(endpoint)).collect()
}

impl Default for Config {
    fn default() -> Config {
        Config {
            endpoints: Vec::new(),
            auto_sync_interval: Duration::ZERO,
            dial_timeout: Duration::from_secs(5),
            dial_keep_alive_time: Duration::from_secs(10),
            dial_keep_alive_timeout: Duration::from_secs(6),
            max_call_send_msg_size: 2 << 20,
            max_call_recv_msg_size: i32::MAX as usize,
            tls: None,
            username: String::new(),
            password: String::new(),
            token: String::new(),
            reject_old_cluster: false,
            permit_without_stream: false,
            max_unary_retries: 100,
            backoff_wait_between: Duration::from_millis(25),
            backoff_jitter_fraction: 0.10,
            require_leader: false,
        }
    }
}

/// Generates a builder method for each listed field, with the name of the field.
macro_rules! setters {
    ($($(#[$doc:meta])* $field:ident: $type:ty;)*) => {
        $(
            $(#[$doc])*
            #[must_use]
            pub fn $field(mut self, $field: $type) -> Config {
                self.$field = $field;
                self
            }
        )*
    };
}

impl Config {
    /// Creates a default configuration with these endpoints.
    pub fn new<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> Config {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        Config { endpoints, ..Config::default() }
    }

    /// Logs in as this user.
    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Config {
        self.username = name.into();
        self.password = password.into();
        self
    }

    /// Sends this token (a JWT) instead of logging in.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Config {
        self.token = token.into();
        self
    }

    /// Uses TLS with these settings.
    #[must_use]
    pub fn tls(mut self, tls: Tls) -> Config {
        self.tls = Some(tls);
        self
    }

    setters! {
        /// See [`Config::auto_sync_interval`](struct@Config).
        auto_sync_interval: Duration;
        /// See [`Config::dial_timeout`](struct@Config).
        dial_timeout: Duration;
        /// See [`Config::dial_keep_alive_time`](struct@Config).
        dial_keep_alive_time: Duration;
        /// See [`Config::dial_keep_alive_timeout`](struct@Config).
        dial_keep_alive_timeout: Duration;
        /// See [`Config::max_call_send_msg_size`](struct@Config).
        max_call_send_msg_size: usize;
        /// See [`Config::max_call_recv_msg_size`](struct@Config).
        max_call_recv_msg_size: usize;
        /// See [`Config::reject_old_cluster`](struct@Config).
        reject_old_cluster: bool;
        /// See [`Config::permit_without_stream`](struct@Config).
        permit_without_stream: bool;
        /// See [`Config::max_unary_retries`](struct@Config).
        max_unary_retries: u32;
        /// See [`Config::backoff_wait_between`](struct@Config).
        backoff_wait_between: Duration;
        /// See [`Config::backoff_jitter_fraction`](struct@Config).
        backoff_jitter_fraction: f64;
        /// See [`Config::require_leader`](struct@Config).
        require_leader: bool;
    }

    /// Limits all durations to [`DURATION_MAX`].
    pub(crate) fn limit_durations(&mut self) {
        for duration in [
            &mut self.auto_sync_interval,
            &mut self.dial_timeout,
            &mut self.dial_keep_alive_time,
            &mut self.dial_keep_alive_timeout,
            &mut self.backoff_wait_between,
        ] {
            *duration = DURATION_MAX.min(*duration);
        }
    }

    /// Validates the configuration, without connecting.
    pub fn check(&self) -> Result<()> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid("at least one endpoint is required".into()));
        }
        let logs_in = !self.username.is_empty() || !self.password.is_empty();
        if logs_in && !self.token.is_empty() {
            let why = "a user with a password and a token exclude each other";
            return Err(Error::Invalid(why.into()));
        }
        if !self.username.is_empty() && self.password.is_empty() {
            let why = format!("user {} has no password", self.username);
            return Err(Error::Invalid(why));
        }
        if self.max_call_send_msg_size > self.max_call_recv_msg_size {
            let why = format!(
                "gRPC message recv limit ({} bytes) must be greater than send limit ({} bytes)",
                self.max_call_recv_msg_size, self.max_call_send_msg_size
            );
            return Err(Error::Invalid(why));
        }
        if !(0.0..=1.0).contains(&self.backoff_jitter_fraction) {
            return Err(Error::Invalid("the backoff's jitter must be between 0 and 1".into()));
        }
        for endpoint in &self.endpoints {
            if address::srv_domain(endpoint).is_none() {
                address::parse(endpoint, self.tls.is_some())?;
            }
        }
        if let Some(tls) = &self.tls {
            tls.load()?;
        }
        Ok(())
    }
}

/// Reads a duration as Go writes it (`1m30s`, `250ms`); `None` if it is malformed or negative.
fn parse_duration(text: &str) -> Option<Duration> {
    etch_gotext::parse_duration(text).ok()?.try_into().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_makes_no_sense_is_refused_before_anything_is_sent() {
        let cases = [
            Config::default(),
            Config::new(["127.0.0.1:1"]).user("a", "b").token("t"),
            Config::new(["127.0.0.1:1"]).user("a", ""),
            Config::new(["127.0.0.1:1"]).max_call_recv_msg_size(10),
            Config::new(["127.0.0.1:1"]).backoff_jitter_fraction(-1.0),
            Config::new(["127.0.0.1:1"]).tls(Tls::new().ca_pem("nothing")),
            Config::new(["127.0.0.1:1"]).tls(Tls::new().ca_file("/no/such/file")),
            Config::new(["no port"]),
        ];
        for config in cases {
            assert!(matches!(config.check(), Err(Error::Invalid(_))), "{config:?}");
        }
        assert_eq!(Config::new(["127.0.0.1:1"]).check(), Ok(()));
    }

    #[test]
    fn the_password_in_an_endpoint_is_not_printed() {
        for endpoint in ["https://u:hunter2@h:1", "u:hunter2@h:1", "http://u:a/@hunter2@h:1"] {
            let config = Config::new([endpoint]);
            let printed = format!("{config:?} {:?}", config.check().expect_err(endpoint));
            assert_eq!(printed.matches("u:xxxxx@h:1").count(), 2, "{printed}");
        }
    }

    #[test]
    fn a_duration_is_not_negative() {
        assert_eq!(parse_duration("1m30s"), Some(Duration::from_secs(90)));
        assert_eq!(parse_duration("-5s"), None);
    }
}
