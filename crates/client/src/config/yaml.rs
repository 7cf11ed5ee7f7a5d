//! Reads the configuration from YAML. Accepts the keys of Go's `clientv3/yaml`, and the other
//! fields of [`Config`] in kebab case.

use std::path::Path;
use std::time::Duration;

use serde::Deserialize;

use super::{Config, Pem, Tls, parse_duration};
use crate::error::{Error, Result};

/// The content of a YAML configuration file. Unknown keys are errors, so that a misspelled setting
/// is not ignored. A key without a value counts as absent, as in Go's client.
#[derive(Deserialize, Default)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct File {
    endpoints: Option<Vec<String>>,
    auto_sync_interval: Option<Span>,
    dial_timeout: Option<Span>,
    dial_keep_alive_time: Option<Span>,
    dial_keep_alive_timeout: Option<Span>,
    #[serde(alias = "MaxCallSendMsgSize")]
    max_call_send_msg_size: Option<usize>,
    #[serde(alias = "MaxCallRecvMsgSize")]
    max_call_recv_msg_size: Option<usize>,
    username: Option<String>,
    password: Option<String>,
    token: Option<String>,
    reject_old_cluster: Option<bool>,
    permit_without_stream: Option<bool>,
    max_unary_retries: Option<u32>,
    backoff_wait_between: Option<Span>,
    backoff_jitter_fraction: Option<f64>,
    require_leader: Option<bool>,
    insecure_transport: Option<bool>,
    insecure_skip_tls_verify: Option<bool>,
    cert_file: Option<String>,
    key_file: Option<String>,
    trusted_ca_file: Option<String>,
    ca_file: Option<String>,
    server_name: Option<String>,
}

/// A duration: nanoseconds, as in Go's client, or text with a unit.
#[derive(Deserialize)]
#[serde(untagged)]
enum Span {
    Nanoseconds(u64),
    Text(String),
}

impl Span {
    fn read(self, key: &str) -> Result<Duration> {
        match self {
            Span::Nanoseconds(n) => Ok(Duration::from_nanos(n)),
            Span::Text(text) => parse_duration(&text)
                .ok_or_else(|| Error::Invalid(format!("{key} must be a duration such as 10s"))),
        }
    }
}

impl Config {
    /// Reads a YAML file in UTF-8, or in UTF-16 with a byte order mark.
    pub fn from_yaml_file(path: impl AsRef<Path>) -> Result<Config> {
        let path = path.as_ref();
        let bytes = std::fs::read(path)
            .map_err(|e| Error::Invalid(format!("cannot read {}: {e}", path.display())))?;
        let (text, _, is_invalid) = encoding_rs::UTF_8.decode(&bytes);
        // UTF-16 without a byte order mark can pass as valid UTF-8 that has NUL characters.
        if is_invalid || text.contains('\0') {
            let why = format!("{} has another encoding; save it as UTF-8", path.display());
            return Err(Error::Invalid(why));
        }
        Config::from_yaml(&text)
    }

    /// Reads YAML text. As in Go's client, TLS is on unless the text has
    /// `insecure-transport: true`.
    ///
    /// ```
    /// use etch_client::Config;
    ///
    /// let config = Config::from_yaml("endpoints: [127.0.0.1:2379]\ndial-timeout: 2s\ninsecure-transport: true\n")?;
    /// assert_eq!(config.dial_timeout.as_secs(), 2);
    /// assert!(config.tls.is_none());
    /// # Ok::<(), etch_client::Error>(())
    /// ```
    pub fn from_yaml(text: &str) -> Result<Config> {
        let file: Option<File> = serde_saphyr::from_str(text).map_err(|error| {
            // The library's message quotes the text. After a typo, any part of it can be the password.
            let place = error.location().map(|at| format!(" in line {}", at.line()));
            Error::Invalid(format!(
                "the configuration is no valid YAML{}: check the syntax, the name of the key and the type of the value",
                place.unwrap_or_default()
            ))
        })?;
        let mut file = file.unwrap_or_default();
        let mut config = Config::new(file.endpoints.take().unwrap_or_default());
        for (key, span, field) in [
            ("auto-sync-interval", file.auto_sync_interval.take(), &mut config.auto_sync_interval),
            ("dial-timeout", file.dial_timeout.take(), &mut config.dial_timeout),
            (
                "dial-keep-alive-time",
                file.dial_keep_alive_time.take(),
                &mut config.dial_keep_alive_time,
            ),
            (
                "dial-keep-alive-timeout",
                file.dial_keep_alive_timeout.take(),
                &mut config.dial_keep_alive_timeout,
            ),
            (
                "backoff-wait-between",
                file.backoff_wait_between.take(),
                &mut config.backoff_wait_between,
            ),
        ] {
            if let Some(span) = span {
                *field = span.read(key)?;
            }
        }
        file.apply_plain(&mut config);
        config.tls = file.tls()?;
        Ok(config)
    }
}

impl File {
    fn apply_plain(&mut self, config: &mut Config) {
        // Zero means the default, as it does for Go's client.
        let size = |given: Option<usize>, default| given.filter(|&n| n > 0).unwrap_or(default);
        config.max_call_send_msg_size =
            size(self.max_call_send_msg_size, config.max_call_send_msg_size);
        config.max_call_recv_msg_size =
            size(self.max_call_recv_msg_size, config.max_call_recv_msg_size);
        config.max_unary_retries =
            self.max_unary_retries.filter(|&n| n > 0).unwrap_or(config.max_unary_retries);
        config.backoff_jitter_fraction =
            self.backoff_jitter_fraction.unwrap_or(config.backoff_jitter_fraction);
        config.username = self.username.take().unwrap_or_default();
        config.password = self.password.take().unwrap_or_default();
        config.token = self.token.take().unwrap_or_default();
        config.reject_old_cluster = self.reject_old_cluster.unwrap_or_default();
        config.permit_without_stream = self.permit_without_stream.unwrap_or_default();
        config.require_leader = self.require_leader.unwrap_or_default();
    }

    fn tls(self) -> Result<Option<Tls>> {
        if self.insecure_transport.unwrap_or_default() {
            return Ok(None);
        }
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let mut tls = Tls::new();
        tls.ca =
            given(self.trusted_ca_file).or(given(self.ca_file)).map(|path| Pem::File(path.into()));
        tls.server_name = given(self.server_name);
        tls.identity = match (given(self.cert_file), given(self.key_file)) {
            (Some(cert), Some(key)) => Some((Pem::File(cert.into()), Pem::File(key.into()))),
            (None, None) => None,
            _ => return Err(Error::Invalid("cert-file needs key-file, and the reverse".into())),
        };
        let skips_verify = self.insecure_skip_tls_verify.unwrap_or_default();
        Ok(Some(if skips_verify { tls.dangerously_skip_verify() } else { tls }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_arrives() {
        let text = "
endpoints: ['https://a:1', 'b:2']
auto-sync-interval: 60000000000
dial-timeout: 5000000000
dial-keep-alive-time: 7s
dial-keep-alive-timeout: 8s
max-call-send-msg-size: 100
MaxCallRecvMsgSize: 200
username: u
password: p
reject-old-cluster: true
permit-without-stream: true
max-unary-retries: 3
backoff-wait-between: 10ms
backoff-jitter-fraction: 0.5
require-leader: true
insecure-skip-tls-verify: true
cert-file: c
key-file: k
trusted-ca-file: ca
server-name: s
";
        let config = Config::from_yaml(text).expect("a configuration");
        let tls = Tls::new().ca_file("ca").identity_files("c", "k").server_name("s");
        let expected = Config::new(["https://a:1", "b:2"])
            .auto_sync_interval(Duration::from_secs(60))
            .dial_timeout(Duration::from_secs(5))
            .dial_keep_alive_time(Duration::from_secs(7))
            .dial_keep_alive_timeout(Duration::from_secs(8))
            .max_call_send_msg_size(100)
            .max_call_recv_msg_size(200)
            .user("u", "p")
            .reject_old_cluster(true)
            .permit_without_stream(true)
            .max_unary_retries(3)
            .backoff_wait_between(Duration::from_millis(10))
            .backoff_jitter_fraction(0.5)
            .require_leader(true)
            .tls(tls.dangerously_skip_verify());
        assert_eq!(config, expected);
    }

    #[test]
    fn a_key_without_a_value_counts_as_absent() {
        let text = "endpoints: [a:1]\nusername:\npassword:\ntoken:\ndial-timeout:\nrequire-leader:\n\
                    insecure-transport:\ncert-file: ''\nkey-file:\ntrusted-ca-file: ''\n";
        assert_eq!(Config::from_yaml(text), Config::from_yaml("endpoints: [a:1]"));
        assert!(Config::from_yaml(text).is_ok_and(|config| config.tls.is_some()));
    }

    #[test]
    fn a_file_may_have_the_encodings_of_windows() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let read = |bytes: Vec<u8>| {
            std::fs::write(&file, bytes).expect("there is room");
            Config::from_yaml_file(&file)
        };
        let marked = "\u{feff}username: é\r\n";
        let wide = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.into(), wide(marked)] {
            assert_eq!(read(bytes).expect("a configuration").username, "é");
        }
        for bytes in [b"username: \xe9".into(), wide("username: e")] {
            assert!(read(bytes).is_err_and(|why| why.to_string().contains("save it as UTF-8")));
        }
    }

    #[test]
    fn aliases_that_nest_or_expand_too_much_are_refused() {
        // The aliases go under `dial-timeout`, because only durations are deserialized from any
        // YAML type. Other settings would fail on the type before the aliases are expanded.
        for (links, link) in [(20_000, "[@]"), (100, "[@, @]"), (20_000, "{<<: @}")] {
            let item = |n| format!("- &a{n} {}\n", link.replace('@', &format!("*a{}", n - 1)));
            let items: String = (1..links).map(item).collect();
            let text = format!("dial-timeout:\n- &a0 {{k: v}}\n{items}");
            let error = Config::from_yaml(&text).expect_err(link).to_string();
            assert!(error.contains("no valid YAML"), "{error}");
        }
    }

    #[test]
    fn a_mistake_near_the_password_does_not_print_the_password() {
        for mistake in ["dial-timeout: [2s", "max-unary-retries: many", "username: b", "tokn: x"] {
            let text = format!("username: a\npassword: hunter2\n{mistake}\n");
            let error = Config::from_yaml(&text).expect_err(mistake).to_string();
            assert!(error.contains("line") && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn a_mistake_in_the_line_of_the_password_does_not_print_the_password() {
        for text in [
            "{username: a, password:hunter2}",
            "password:hunter2",
            "dial-timeout: 2s\n  password:hunter2",
            "require-leader: true\n  password:hunter2",
            "password: *hunter2",
        ] {
            let error = Config::from_yaml(text).expect_err(text).to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn mistakes_are_named() {
        for (text, word) in [
            ("token: t\nendpoint: [a:1]", "line 2"),
            ("dial-timeout: soon", "dial-timeout"),
            ("cert-file: c", "key-file"),
            ("endpoints: [", "YAML"),
        ] {
            let error = Config::from_yaml(text).expect_err(text).to_string();
            assert!(error.contains(word), "{text}: {error}");
        }
    }
}
