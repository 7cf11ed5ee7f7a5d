//! The configuration: every flag of etcd's server, from the command line, the environment or a
//! file. `flags` has the table of their names, types and descriptions.

#![forbid(unsafe_code)]

mod archive;
mod auto_join;
mod bootstrap;
mod certs_dir;
mod check;
mod data_dir;
mod env_file;
mod extension;
mod file;
mod flags;
mod former;
pub mod gates;
mod groups;
mod help;
pub mod in_etcd;
mod integrity;
pub mod limits;
mod loaded;
mod logs;
mod mode;
mod note;
mod parse;
mod redact;
mod replica;
mod start;
mod summary;
mod table;
pub mod tls;
mod unapplied;
mod unmet;
mod unread;
mod validate;
pub mod yaml;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::anyhow;

pub use etch_api::ETCD_VERSION;
pub use etch_auto_join_types::Mode;

pub use crate::archive::{Archive, StoreFlags};
pub use crate::auto_join::{AutoJoin, parse as parse_member_list, read_member_list};
pub use crate::bootstrap::AutoCompaction;
pub use crate::check::{Consequence, Finding};
pub use crate::env_file::parse as parse_env_file;
pub use crate::gates::FeatureGates;
pub use crate::help::set_git_sha;
pub use crate::integrity::Integrity;
pub use crate::parse::{flag_names, unknown_flag};
pub use crate::start::{Check, SettingsFile, from_flags, judge, start};
pub use crate::summary::{log_starting, release};
pub use crate::unapplied::Unapplied;
pub use etch_net::{Network, Url, peer_urls, urls};

/// The effective values of all flags. Fields have the names of their flags; sizes are in bytes.
#[derive(Clone, Debug, PartialEq)]
pub struct Config {
    // Member.
    /// Name of this member.
    pub name: String,
    /// The data directory; never empty once the configuration is complete.
    pub data_dir: String,
    /// A directory for the WAL alone; empty is `<data-dir>/member/wal`.
    pub wal_dir: String,
    /// Entries applied between two snapshots; more than 0.
    pub snapshot_count: u64,
    /// The number of raft log entries that are kept after a snapshot, so that slow followers can catch up.
    /// Always greater than 0.
    pub snapshot_catchup_entries: u64,
    /// The maximum number of snapshot files to keep. 0 keeps all files.
    pub max_snapshots: u64,
    /// The maximum number of WAL files to keep. 0 keeps all files.
    pub max_wals: u64,
    /// The heartbeat interval in milliseconds, which is also the length of a raft tick.
    pub heartbeat_interval: u64,
    /// The election timeout, in milliseconds.
    pub election_timeout: u64,
    /// Whether to fast-forward the election timer at the start.
    pub initial_election_tick_advance: bool,
    /// The URLs to listen on for peers.
    pub listen_peer_urls: Vec<Url>,
    /// The URLs to listen on for clients. They serve gRPC, and also HTTP if
    /// `listen_client_http_urls` is empty.
    pub listen_client_urls: Vec<Url>,
    /// The URLs to listen on for HTTP only. If any is set, `listen_client_urls` serve only gRPC.
    pub listen_client_http_urls: Vec<Url>,
    /// The URLs that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// The URLs that serve the web console.
    pub listen_console_urls: Vec<Url>,
    /// The number of leading key segments by which requests are grouped for `etchctl top`. 0
    /// disables the counting.
    pub usage_depth: u32,
    /// The characters that separate the segments of a key, for `usage_depth`.
    pub usage_separators: String,
    /// etcd's flag for locking the database in memory. It has no effect in etch.
    pub memory_mlock: bool,
    /// The space quota: 0 is 2 GiB, negative is unlimited.
    pub quota_backend_bytes: i64,
    /// `map` or `array`.
    pub backend_bbolt_freelist_type: String,
    /// The longest time between two commits of the backend; never zero.
    pub backend_batch_interval: Duration,
    /// The maximum number of changes in one backend commit; more than 0.
    pub backend_batch_limit: i64,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: u64,
    /// The maximum size of a request.
    pub max_request_bytes: u64,
    /// The path of the limits file; empty is no limits.
    pub limits_file: String,
    /// The memory limit in bytes. Large requests are refused when memory use is near this limit. 0 means the
    /// cgroup's limit.
    pub memory_limit: u64,
    /// The number of threads that serve clients. 0 selects the default.
    pub threads: u32,
    /// The maximum number of concurrent streams on one connection.
    pub max_concurrent_streams: u32,
    /// A client that pings more often than this is disconnected.
    pub grpc_keepalive_min_time: Duration,
    /// The idle time after which a client is pinged. Zero is replaced with the default.
    pub grpc_keepalive_interval: Duration,
    /// The timeout for the answer to a ping. Zero is replaced with the default.
    pub grpc_keepalive_timeout: Duration,
    /// Listen with SO_REUSEPORT.
    pub socket_reuse_port: bool,
    /// Listen with SO_REUSEADDR.
    pub socket_reuse_address: bool,
    /// Serve the JSON gateway.
    pub enable_grpc_gateway: bool,
    /// Read timeout of a connection between peers.
    pub raft_read_timeout: Duration,
    /// Write timeout of a connection between peers.
    pub raft_write_timeout: Duration,
    /// The feature gates.
    pub feature_gates: FeatureGates,

    // Clustering.
    /// The URLs at which other members reach this one.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// The members of a new cluster: `name=url,…`.
    pub initial_cluster: String,
    /// `new` or `existing`.
    pub initial_cluster_state: String,
    /// A seed for the cluster and member IDs, so that different clusters get different IDs.
    pub initial_cluster_token: String,
    /// The URLs at which clients reach this member.
    pub advertise_client_urls: Vec<Url>,
    /// Refuse membership changes that would lose the quorum.
    pub strict_reconfig_check: bool,
    /// Whether to use raft's pre-vote phase before an election.
    pub pre_vote: bool,
    /// Whether this member hands its leadership over as soon as another voter is ready.
    pub avoid_leadership: bool,
    /// `periodic` or `revision`.
    pub auto_compaction_mode: String,
    /// The unparsed flag value. [`Config::auto_compaction`] interprets it.
    pub auto_compaction_retention: String,
    /// etcd's deprecation stage of the v2 store. It is always `write-only`, as in etcd 3.7.
    pub v2_deprecation: String,
    /// Whether `--v2-deprecation` permits the first start on etcd's data with keys, users or roles of the v2 API.
    pub may_drop_v2_content: bool,
    /// The settings for discovering the initial members.
    pub discovery: Discovery,
    /// The settings of automatic membership (`--auto-join`, `--observer`).
    pub auto_join: AutoJoin,
    /// The comma-separated peer URLs that a read replica may follow. Empty unless the server is a
    /// read replica.
    pub replica_of: String,
    /// Which read replicas this server feeds: `auto`, `any-peer` or `off`. Empty means `auto`.
    pub replica_feed: String,
    /// Continuous backup.
    pub archive: Archive,
    /// `--integrity-checks` and `--scrub-interval`.
    pub integrity: Integrity,

    // Security.
    /// The certificate directory from which `client_tls` and `peer_tls` are filled in. Empty if not
    /// set.
    pub certs_dir: String,
    /// TLS towards clients.
    pub client_tls: Tls,
    /// TLS towards peers.
    pub peer_tls: Tls,
    /// Years for which a self-signed certificate is valid.
    pub self_signed_cert_validity: u64,
    /// TLS cipher suites.
    pub cipher_suites: Vec<String>,
    /// The oldest version of TLS.
    pub tls_min_version: String,
    /// The newest version of TLS; empty is the newest supported.
    pub tls_max_version: String,
    /// The origins of web pages that may use the API; `*` allows any. An empty set allows any while
    /// authentication is on.
    pub cors: BTreeSet<String>,
    /// The host names accepted in plain HTTP requests; `*` or an empty set allows any.
    pub host_whitelist: BTreeSet<String>,

    // Auth.
    /// Kind of auth token, and its options.
    pub auth_token: String,
    /// Cost of hashing a password.
    pub bcrypt_cost: u64,
    /// Seconds for which a token is valid.
    pub auth_token_ttl: u64,

    // Monitoring, logging, tracing.
    /// Whether to serve CPU profiles under `/debug/pprof/`.
    pub enable_pprof: bool,
    /// `basic` or `extensive`.
    pub metrics: String,
    /// Always `zap`.
    pub logger: String,
    /// Targets of the log.
    pub log_outputs: BTreeSet<String>,
    /// The lowest level that is logged.
    pub log_level: String,
    /// `json` or `console`.
    pub log_format: String,
    /// Rotate log files when they are full.
    pub enable_log_rotation: bool,
    /// The rules of rotation, in JSON.
    pub log_rotation_config_json: String,
    /// Where requests are logged: a file, or `-` for standard output; empty is nowhere.
    pub access_log: String,
    /// One in this many requests is written to the access log; more than 0.
    pub access_log_sample: u64,
    /// A unary call that takes longer is logged.
    pub warning_unary_request_duration: Duration,
    /// Distributed tracing.
    pub tracing: Tracing,

    // Features.
    /// Time between two corruption checks; zero is never.
    pub corrupt_check_time: Duration,
    /// Time between two comparisons of compaction hashes.
    pub compact_hash_check_time: Duration,
    /// Revisions that one step of a compaction deletes; more than 0.
    pub compaction_batch_limit: i64,
    /// Pause between two steps of a compaction; never zero.
    pub compaction_sleep_interval: Duration,
    /// Time between two progress notifications on an idle watch; 100 ms at least.
    pub watch_progress_notify_interval: Duration,
    /// Whether a stop sends a progress notification to quiet gRPC watchers that did not ask for one.
    pub watch_progress_notify_on_stop: bool,
    /// The longest time for which a stopping server sends its clients away gradually; 0 is no drain.
    pub drain_timeout: Duration,
    /// An entry that takes longer to apply is logged.
    pub warning_apply_duration: Duration,
    /// Defragment at the start if that frees at least this many MiB; 0 is never.
    pub bootstrap_defrag_threshold_megabytes: u64,
    /// The maximum number of learners in the cluster.
    pub max_learners: i64,
    /// Time between two checks whether a downgrade is complete.
    pub downgrade_check_time: Duration,

    // Unsafe.
    /// Make this member the only one of its cluster, and keep its data.
    pub force_new_cluster: bool,
    /// Never sync to disk.
    pub unsafe_no_fsync: bool,

    // Sources of the configuration.
    /// The configuration file. If there is one, flags and environment are ignored.
    pub config_file: String,
    /// Print the version and exit.
    pub version: bool,
    /// Check the configuration and exit.
    pub check_config: bool,
    /// Whether the settings are only [judged](judge), so that their files and addresses may not
    /// exist on this machine.
    pub is_elsewhere: bool,
    /// The environment file of a systemd service, which only the check reads.
    pub env_file: String,
    /// The flags that were given, by name.
    pub given: BTreeSet<String>,
    /// The settings that were given but not applied.
    pub unapplied: Vec<Unapplied>,
    /// The variable of Bitnami's image with which the operator has asked for root's password.
    pub root_password_variable: Option<&'static str>,
    /// Whether the setting of a password was joined to `name`, and has been removed from it.
    pub name_had_password: bool,
    /// The command line as it may be shown: without passwords.
    pub command_line: Vec<String>,
}

/// The `--discovery-*` flags.
#[derive(Clone, Debug, PartialEq)]
pub struct Discovery {
    /// The discovery token of the new cluster.
    pub token: String,
    /// Endpoints of the discovery service.
    pub endpoints: BTreeSet<String>,
    /// The timeout for connecting.
    pub dial_timeout: Duration,
    /// The timeout of a request.
    pub request_timeout: Duration,
    /// Idle time after which the service is pinged.
    pub keepalive_time: Duration,
    /// The timeout for the answer to a ping.
    pub keepalive_timeout: Duration,
    /// Connect to the discovery service without TLS.
    pub insecure_transport: bool,
    /// Use TLS without verifying the other side.
    pub insecure_skip_tls_verify: bool,
    /// The client certificate.
    pub cert: String,
    /// The private key of the client certificate.
    pub key: String,
    /// The trusted CAs.
    pub cacert: String,
    /// The user name.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// A domain whose SRV records name the members.
    pub srv: String,
    /// The suffix of the service name in the SRV records.
    pub srv_name: String,
    /// What to do if discovery fails. Only `exit` is accepted.
    pub fallback: String,
}

/// The TLS flags for clients or for peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tls {
    /// The certificate files and verification settings. [`tls::options`] adds the TLS versions and
    /// cipher suites, which client and peer ports share.
    pub options: etch_tls::Options,
    /// Generate a self-signed certificate.
    pub auto: bool,
    /// Accept a client's certificate from any address.
    pub skip_client_san_verification: bool,
}

/// The `--*distributed-tracing*` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tracing {
    /// Send traces.
    pub enable: bool,
    /// The address of the trace collector.
    pub address: String,
    /// Name of the service.
    pub service_name: String,
    /// Name of this instance.
    pub instance_id: String,
    /// Traces sampled per million calls.
    pub sampling_rate: i64,
}

const fn secs(n: u64) -> Duration {
    Duration::from_secs(n)
}

/// Whether this value of `--v2-deprecation` permits the loss of the v2 store.
pub fn may_drop_v2_content(stages: &str) -> bool {
    stages.split(',').any(|stage| matches!(stage, "write-only-drop-data" | "write-only-skip-check"))
}

impl Default for Config {
    fn default() -> Config {
        let urls = |text: &str| urls::parse_list(text).unwrap_or_default();
        Config {
            name: "default".into(),
            data_dir: String::new(),
            wal_dir: String::new(),
            snapshot_count: 10_000,
            snapshot_catchup_entries: 5_000,
            max_snapshots: 5,
            max_wals: 5,
            heartbeat_interval: 100,
            election_timeout: 1_000,
            initial_election_tick_advance: true,
            listen_peer_urls: urls("http://localhost:2380"),
            listen_client_urls: urls("http://localhost:2379"),
            listen_client_http_urls: Vec::new(),
            listen_metrics_urls: Vec::new(),
            listen_console_urls: Vec::new(),
            usage_depth: 2,
            usage_separators: "/".to_owned(),
            memory_mlock: false,
            quota_backend_bytes: 0,
            backend_bbolt_freelist_type: String::new(),
            backend_batch_interval: Duration::from_millis(100),
            backend_batch_limit: 10_000,
            max_txn_ops: 128,
            max_request_bytes: 3 << 19,
            limits_file: String::new(),
            memory_limit: 0,
            threads: 0,
            max_concurrent_streams: u32::MAX,
            grpc_keepalive_min_time: secs(5),
            grpc_keepalive_interval: secs(7_200),
            grpc_keepalive_timeout: secs(20),
            socket_reuse_port: false,
            socket_reuse_address: false,
            enable_grpc_gateway: true,
            raft_read_timeout: secs(5),
            raft_write_timeout: secs(5),
            feature_gates: FeatureGates::default(),
            initial_advertise_peer_urls: urls("http://localhost:2380"),
            initial_cluster: bootstrap::DEFAULT_CLUSTER.into(),
            initial_cluster_state: "new".into(),
            initial_cluster_token: "etcd-cluster".into(),
            advertise_client_urls: urls("http://localhost:2379"),
            strict_reconfig_check: true,
            pre_vote: true,
            avoid_leadership: false,
            auto_compaction_mode: "periodic".into(),
            auto_compaction_retention: "0".into(),
            v2_deprecation: "write-only".into(),
            may_drop_v2_content: false,
            discovery: Discovery::default(),
            auto_join: AutoJoin::default(),
            replica_of: String::new(),
            replica_feed: String::new(),
            archive: Archive::default(),
            integrity: Integrity::default(),
            certs_dir: String::new(),
            client_tls: Tls::default(),
            peer_tls: Tls::default(),
            self_signed_cert_validity: 1,
            cipher_suites: Vec::new(),
            tls_min_version: "TLS1.2".into(),
            tls_max_version: String::new(),
            cors: BTreeSet::new(),
            host_whitelist: BTreeSet::from(["*".to_owned()]),
            auth_token: "simple".into(),
            bcrypt_cost: 10,
            auth_token_ttl: 300,
            enable_pprof: false,
            metrics: "basic".into(),
            logger: "zap".into(),
            log_outputs: BTreeSet::from(["default".to_owned()]),
            log_level: "info".into(),
            log_format: "json".into(),
            enable_log_rotation: false,
            log_rotation_config_json: table::DEFAULT_ROTATION.into(),
            access_log: String::new(),
            access_log_sample: 1,
            warning_unary_request_duration: Duration::from_millis(300),
            tracing: Tracing::default(),
            corrupt_check_time: Duration::ZERO,
            compact_hash_check_time: secs(60),
            compaction_batch_limit: 1_000,
            compaction_sleep_interval: Duration::from_millis(10),
            watch_progress_notify_interval: secs(600),
            watch_progress_notify_on_stop: true,
            drain_timeout: Duration::ZERO,
            warning_apply_duration: Duration::from_millis(100),
            bootstrap_defrag_threshold_megabytes: 0,
            max_learners: 1,
            downgrade_check_time: secs(5),
            force_new_cluster: false,
            unsafe_no_fsync: false,
            config_file: String::new(),
            version: false,
            check_config: false,
            is_elsewhere: false,
            env_file: String::new(),
            given: BTreeSet::new(),
            unapplied: Vec::new(),
            root_password_variable: None,
            name_had_password: false,
            command_line: Vec::new(),
        }
    }
}

impl Default for Discovery {
    fn default() -> Discovery {
        Discovery {
            token: String::new(),
            endpoints: BTreeSet::new(),
            dial_timeout: secs(2),
            request_timeout: secs(5),
            keepalive_time: secs(2),
            keepalive_timeout: secs(6),
            insecure_transport: true,
            insecure_skip_tls_verify: false,
            cert: String::new(),
            key: String::new(),
            cacert: String::new(),
            user: String::new(),
            password: String::new(),
            srv: String::new(),
            srv_name: String::new(),
            fallback: "exit".into(),
        }
    }
}

impl Default for Tracing {
    fn default() -> Tracing {
        Tracing {
            enable: false,
            address: "localhost:4317".into(),
            service_name: "etcd".into(),
            instance_id: String::new(),
            sampling_rate: 0,
        }
    }
}

/// Parses arguments (without the program's name) and the text of a configuration file as the server
/// does at startup. Does not validate the result or fill in derived values.
pub fn read(args: &[String], file: Option<&str>) -> anyhow::Result<Config> {
    let mut config = Config::default();
    parse::command_line(&mut config, args).map_err(|error| anyhow!("{error:?}"))?;
    if let Some(text) = file {
        file::apply(&mut config, "config file", text.as_bytes(), &mut Vec::new())
            .map_err(|error| anyhow!("{error:?}"))?;
    }
    Ok(config)
}

#[cfg(test)]
mod page;
#[cfg(test)]
mod tests;
