//! Validates the configuration as a whole, with etcd's error messages, and refuses flags that would
//! be dangerous to ignore.

use anyhow::{anyhow, bail};
use etch_os::logging::Level;
use etch_tls::Version;
use serde_json::json;

use crate::note::{Note, NoteKind};
use crate::tls::options;
use crate::{AutoCompaction, Config, table, urls};

/// etcd's error for client URLs that are listened on but not advertised.
pub(super) const UNSET_ADVERTISE: &str =
    "--advertise-client-urls is required when --listen-client-urls is set explicitly";

/// The least memory limit that is accepted without a warning. An idle server takes up to 30 MiB, and each of its queues
/// may take 8 MiB whatever the limit.
const MIN_MEMORY_LIMIT: u64 = 64 << 20;

/// Gates that change something in this release.
pub(super) const GATES_IN_USE: [&str; 6] = [
    "CompactHashCheck",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
];

impl Config {
    /// Checks all settings. The limits file and the TLS files are not read.
    pub(super) fn validate(&self, notes: &mut Vec<Note>) -> anyhow::Result<()> {
        self.log_settings()?;
        for listen in
            [&self.listen_peer_urls, &self.listen_client_urls, &self.listen_client_http_urls]
        {
            urls::check_bind(listen)?;
        }
        if self.listen_client_http_urls.is_empty() {
            notes.push(warn(
                "Running http and grpc server on single port. This is not recommended for production.",
            ));
        }
        urls::check_bind(&self.listen_metrics_urls)?;
        self.check_advertised()?;
        self.check_cluster_flags()?;
        self.check_times()?;
        if self.advertise_client_urls.is_empty() {
            notes.push(Note {
                kind: NoteKind::Refusal,
                ..warn("advertise client URLs are not set")
            });
            bail!(UNSET_ADVERTISE);
        }
        match self.auto_compaction_mode.as_str() {
            "periodic" | "revision" => {}
            "" => bail!("undefined auto-compaction-mode"),
            other => bail!("unknown auto-compaction-mode {other:?}"),
        }
        self.check_extensions()?;
        self.warn_of_risky_values(notes);
        if self.name == "default" {
            let mut note = warn(
                "it isn't recommended to use default name, please set a value for --name. \
                 Note that etcd might run into issue when multiple members have the same default name",
            );
            note.fields.push(("name", json!(self.name)));
            notes.push(note);
        }
        self.check_tls_versions()?;
        self.check_compaction(notes)?;
        if !matches!(self.auth_token.split(',').next(), Some("simple" | "jwt" | "")) {
            bail!("auth: invalid auth options");
        }
        self.warn_of_unused_flags(notes);
        Ok(())
    }

    fn check_advertised(&self) -> anyhow::Result<()> {
        let peers = &self.initial_advertise_peer_urls;
        urls::check_host_given(peers).map_err(|why| {
            let list = urls::join(peers);
            anyhow!("--initial-advertise-peer-urls {list:?} must be \"host:port\" ({why})")
        })?;
        let clients = &self.advertise_client_urls;
        urls::check_host_given(clients).map_err(|why| {
            let list = urls::join(clients);
            anyhow!(
                "--advertise-client-urls {list:?} must be in the format \"host:port\", \
                 \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" ({why})"
            )
        })
    }

    fn check_cluster_flags(&self) -> anyhow::Result<()> {
        if !matches!(self.initial_cluster_state.as_str(), "new" | "existing") {
            bail!("unexpected clusterState {:?}", self.initial_cluster_state);
        }
        let discovery = &self.discovery;
        let ways = [
            !self.initial_cluster.is_empty(),
            !discovery.srv.is_empty(),
            !discovery.endpoints.is_empty(),
        ];
        if ways.iter().filter(|set| **set).count() > 1 {
            bail!(
                "multiple discovery or bootstrap flags are set. Choose one of \
                 \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\""
            );
        }
        if discovery.token.is_empty() != discovery.endpoints.is_empty() {
            bail!("both --discovery-token and --discovery-endpoints must be set");
        }
        if discovery.endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
            bail!("--discovery-endpoints must not contain empty endpoints");
        }
        if discovery.fallback == "proxy" {
            bail!(
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \
                 \"proxy\""
            );
        }
        Ok(())
    }

    fn check_times(&self) -> anyhow::Result<()> {
        const MAX_ELECTION_MS: u64 = 50_000;
        let tick = self.heartbeat_interval;
        let election = self.election_timeout;
        if tick == 0 {
            bail!("--heartbeat-interval must be >0 (set to {tick}ms)");
        }
        if election == 0 {
            bail!("--election-timeout must be >0 (set to {election}ms)");
        }
        if tick.saturating_mul(5) > election {
            bail!(
                "--election-timeout[{election}ms] should be at least as 5 times as \
                 --heartbeat-interval[{tick}ms]"
            );
        }
        if election > MAX_ELECTION_MS {
            bail!(
                "--election-timeout[{election}ms] is too long, and should be set less than \
                 {MAX_ELECTION_MS}ms"
            );
        }
        // A configuration file reads a number without a unit as nanoseconds.
        if !self.drain_timeout.is_zero() && self.drain_timeout.as_millis() == 0 {
            bail!("--drain-timeout is less than 1ms: give a unit, as in 20s, or 0 for no drain");
        }
        Ok(())
    }

    /// Validates the settings that can come from flags that etcd 3.7 lacks: etch's own flags and
    /// deprecated flag names.
    pub(super) fn check_extensions(&self) -> anyhow::Result<()> {
        const MILLION: i64 = 1_000_000;
        let rate = self.tracing.sampling_rate;
        if self.tracing.enable && !(0..=MILLION).contains(&rate) {
            let why = if rate < 0 {
                "tracing sampling rate must be positive"
            } else {
                "tracing sampling rate must be less than 1000000"
            };
            bail!("distributed tracing configurition is not valid: ({why})");
        }
        let gates = &self.feature_gates;
        if gates.enabled("LeaseCheckpointPersist") && !gates.enabled("LeaseCheckpoint") {
            bail!(
                "enabling feature gate LeaseCheckpointPersist requires enabling \
                 feature gate LeaseCheckpoint"
            );
        }
        self.check_console()?;
        self.check_access_log()?;
        if self.access_log_sample == 0 {
            bail!("--access-log-sample must be >0 (set to 0)");
        }
        if self.compact_hash_check_time.is_zero() {
            bail!(
                "--compact-hash-check-time must be >0 (set to {})",
                etch_gotext::duration(self.compact_hash_check_time)
            );
        }
        Ok(())
    }

    fn warn_of_risky_values(&self, notes: &mut Vec<Note>) {
        let gates = &self.feature_gates;
        if gates.enabled("LeaseCheckpoint") && !gates.enabled("LeaseCheckpointPersist") {
            notes.push(warn(
                "Detected that checkpointing is enabled without persistence. \
                 Consider enabling feature gate LeaseCheckpointPersist",
            ));
        }
        if (1..MIN_MEMORY_LIMIT).contains(&self.memory_limit) {
            let mut note = warn(
                "--memory-limit is too small: the server may refuse watches and large reads. Give at \
                 least 64MiB; a number without a unit is bytes",
            );
            note.fields.push(("bytes", json!(self.memory_limit)));
            notes.push(note);
        }
    }

    fn check_compaction(&self, notes: &mut Vec<Note>) -> anyhow::Result<()> {
        if let AutoCompaction::Revision(kept) = self.auto_compaction()?
            && self.auto_compaction_retention.parse() != Ok(kept)
        {
            let mut note = warn(
                "--auto-compaction-retention is a time, but --auto-compaction-mode=revision counts \
                 revisions: so many will hardly ever be there",
            );
            note.fields.push(("revisions", json!(kept)));
            notes.push(note);
        }
        Ok(())
    }

    fn check_tls_versions(&self) -> anyhow::Result<()> {
        let min = Version::parse(&self.tls_min_version)?;
        let max = Version::parse(&self.tls_max_version)?;
        if max.is_some() && min > max {
            bail!(
                "min version ({}) is greater than max version ({})",
                self.tls_min_version,
                self.tls_max_version
            );
        }
        if min == Some(Version::Tls13) && !self.cipher_suites.is_empty() {
            bail!("cipher suites cannot be configured when only TLS1.3 is enabled");
        }
        Ok(())
    }

    /// Refuses a console URL without TLS if client certificates are required, because clients could
    /// use that URL to bypass the requirement.
    fn check_console(&self) -> anyhow::Result<()> {
        urls::check_bind(&self.listen_console_urls)?;
        let demands_certificates = options(&self.client_tls, self)?.demands_certificates();
        let plain = self.listen_console_urls.iter().find(|url| !url.is_tls());
        match plain.filter(|_| demands_certificates) {
            Some(url) => Err(anyhow!(
                "--client-cert-auth or --trusted-ca-file asks clients for a certificate, and \
                 --listen-console-urls would let them in without one: use https:// instead of {url}"
            )),
            None => Ok(()),
        }
    }

    /// Adds one warning for all given flags that have no effect, and one for all such feature
    /// gates.
    fn warn_of_unused_flags(&self, notes: &mut Vec<Note>) {
        let none: Vec<String> = table::all()
            .filter(|flag| !flag.has_effect && self.given.contains(flag.name))
            .map(|flag| format!("--{}", flag.name))
            .collect();
        if !none.is_empty() {
            let mut note =
                warn("these flags are accepted but have no effect in this release of etch");
            note.fields.push(("flags", json!(none)));
            notes.push(note);
        }
        let gates = &self.feature_gates;
        let moot: Vec<&str> = gates
            .all()
            .filter(|(gate, open)| *open != gate.default && !GATES_IN_USE.contains(&gate.name))
            .map(|(gate, _)| gate.name)
            .collect();
        if !moot.is_empty() {
            let mut note =
                warn("these feature gates are accepted but have no effect in this release of etch");
            note.fields.push(("feature-gates", json!(moot)));
            notes.push(note);
        }
    }
}

fn warn(message: &str) -> Note {
    Note::new(Level::Warn, message, Vec::new())
}
