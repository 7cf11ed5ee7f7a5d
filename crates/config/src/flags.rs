//! Every flag of etcd's server, in the groups of the help text.

use crate::archive::ARCHIVE;
use crate::integrity::INTEGRITY;
use crate::table::Kind::*;
use crate::table::{Flag, flag, no_effect, own};

/// The flags in the groups of the help text.
pub(super) static GROUPS: &[(&str, &[Flag])] = &[
    ("Member", MEMBER),
    ("Clustering", CLUSTERING),
    ("Automatic membership", AUTO_JOIN),
    ("Continuous backup", ARCHIVE),
    ("Integrity", INTEGRITY),
    ("Security", SECURITY),
    ("Auth", AUTH),
    ("Profiling and Monitoring", MONITORING),
    ("Logging", LOGGING),
    ("Distributed tracing", TRACING),
    ("Features", FEATURES),
    ("Unsafe feature", UNSAFE),
];

static MEMBER: &[Flag] = &[
    flag(
        "name",
        Text(|c| &mut c.name),
        "Name of this member, for people and for --initial-cluster.",
    ),
    flag("data-dir", Text(|c| &mut c.data_dir), "The data directory."),
    flag(
        "wal-dir",
        Text(|c| &mut c.wal_dir),
        "A separate directory for the write-ahead log, for example on its own disk.",
    ),
    flag(
        "snapshot-count",
        Unsigned(|c| &mut c.snapshot_count),
        "Applied entries between two raft snapshots on disk (0: 10000).",
    ),
    flag(
        "heartbeat-interval",
        Unsigned(|c| &mut c.heartbeat_interval),
        "Milliseconds between two heartbeats of the leader.",
    ),
    flag(
        "election-timeout",
        Unsigned(|c| &mut c.election_timeout),
        "Milliseconds without a leader until an election. At least 5 heartbeats.",
    ),
    flag(
        "initial-election-tick-advance",
        Switch(|c| &mut c.initial_election_tick_advance),
        "Shorten the wait for the first election after a start.",
    ),
    flag(
        "listen-peer-urls",
        Urls(|c| &mut c.listen_peer_urls),
        "Where to listen for other members.",
    ),
    flag(
        "listen-client-urls",
        Urls(|c| &mut c.listen_client_urls),
        "Where to listen for clients: gRPC and HTTP.",
    ),
    flag(
        "listen-client-http-urls",
        Urls(|c| &mut c.listen_client_http_urls),
        "Where to listen for HTTP only. --listen-client-urls then serves gRPC only.",
    ),
    no_effect(
        "max-snapshots",
        Unsigned(|c| &mut c.max_snapshots),
        "Snapshot files to keep (0: all). Deprecated.",
    ),
    flag("max-wals", Unsigned(|c| &mut c.max_wals), "Log files to keep (0: all)."),
    no_effect("memory-mlock", Switch(|c| &mut c.memory_mlock), "Lock the data in memory."),
    flag(
        "quota-backend-bytes",
        SignedSize(|c| &mut c.quota_backend_bytes),
        "Database size limit, in bytes or with a unit such as 8GiB. 0: 2 GiB; negative: unlimited.",
    ),
    no_effect(
        "backend-bbolt-freelist-type",
        Text(|c| &mut c.backend_bbolt_freelist_type),
        "'map' or 'array'.",
    ),
    flag(
        "backend-batch-interval",
        Time(|c| &mut c.backend_batch_interval),
        "Longest time between two commits of the database (0: 100ms).",
    ),
    flag(
        "backend-batch-limit",
        Signed(|c| &mut c.backend_batch_limit),
        "Most changes in one commit of the database (0: 10000).",
    ),
    flag("max-txn-ops", Unsigned(|c| &mut c.max_txn_ops), "Most operations in a transaction."),
    flag(
        "max-request-bytes",
        Size(|c| &mut c.max_request_bytes),
        "Largest request, in bytes or with a unit such as 4MiB.",
    ),
    own(
        "limits-file",
        Text(|c| &mut c.limits_file),
        "YAML or JSON file with limits for users, certificates, addresses and key prefixes. Read again when it changes.",
    ),
    own(
        "memory-limit",
        Size(|c| &mut c.memory_limit),
        "Memory limit, in bytes or with a unit such as 512MiB. Near it, reads that need much memory are refused. 0: the limit of the cgroup, if there is one.",
    ),
    flag(
        "max-concurrent-streams",
        Unsigned32(|c| &mut c.max_concurrent_streams),
        "Most concurrent calls on one connection (0: no limit).",
    ),
    flag(
        "grpc-keepalive-min-time",
        Time(|c| &mut c.grpc_keepalive_min_time),
        "Shortest time allowed between two pings of a client.",
    ),
    flag(
        "grpc-keepalive-interval",
        Time(|c| &mut c.grpc_keepalive_interval),
        "Ping a client after this time without activity. If this or the timeout is 0, both have their defaults.",
    ),
    flag(
        "grpc-keepalive-timeout",
        Time(|c| &mut c.grpc_keepalive_timeout),
        "Close the connection if a ping is not answered in this time.",
    ),
    flag(
        "socket-reuse-port",
        Switch(|c| &mut c.socket_reuse_port),
        "Listen with SO_REUSEPORT: several processes may have the same port.",
    ),
    flag(
        "socket-reuse-address",
        Switch(|c| &mut c.socket_reuse_address),
        "Listen with SO_REUSEADDR: a port can be used again at once. etch always does this.",
    ),
    flag(
        "enable-grpc-gateway",
        Switch(|c| &mut c.enable_grpc_gateway),
        "Serve the API as JSON over HTTP.",
    ),
    flag(
        "raft-read-timeout",
        Time(|c| &mut c.raft_read_timeout),
        "Read timeout of connections between members.",
    ),
    flag(
        "raft-write-timeout",
        Time(|c| &mut c.raft_write_timeout),
        "Write timeout of connections between members.",
    ),
    flag(
        "feature-gates",
        Gates(|c| &mut c.feature_gates),
        "Features to switch on or off, as 'A=true,B=false'.",
    ),
];

static CLUSTERING: &[Flag] = &[
    flag(
        "initial-advertise-peer-urls",
        Urls(|c| &mut c.initial_advertise_peer_urls),
        "Where other members reach this one. Used at the first start.",
    ),
    flag(
        "initial-cluster",
        Text(|c| &mut c.initial_cluster),
        "Members of a new cluster, as 'name=url,name=url'. Used at the first start.",
    ),
    flag(
        "initial-cluster-state",
        Choice(&["new", "existing"], |c| &mut c.initial_cluster_state),
        "'new', or 'existing' for a member that joins a running cluster. Used at the first start.",
    ),
    flag(
        "initial-cluster-token",
        Text(|c| &mut c.initial_cluster_token),
        "Separates clusters: members with different tokens do not connect.",
    ),
    flag(
        "advertise-client-urls",
        Urls(|c| &mut c.advertise_client_urls),
        "Where clients reach this member. Required with --listen-client-urls.",
    ),
    flag(
        "discovery-token",
        Text(|c| &mut c.discovery.token),
        "Discovery: token of the new cluster.",
    ),
    flag(
        "discovery-endpoints",
        WordSet(|c| &mut c.discovery.endpoints),
        "Discovery: endpoints of the discovery service.",
    ),
    flag(
        "discovery-dial-timeout",
        Time(|c| &mut c.discovery.dial_timeout),
        "Discovery: time limit for a connection.",
    ),
    flag(
        "discovery-request-timeout",
        Time(|c| &mut c.discovery.request_timeout),
        "Discovery: time limit for a request.",
    ),
    flag(
        "discovery-keepalive-time",
        Time(|c| &mut c.discovery.keepalive_time),
        "Discovery: ping after this time without activity.",
    ),
    flag(
        "discovery-keepalive-timeout",
        Time(|c| &mut c.discovery.keepalive_timeout),
        "Discovery: time limit for the answer to a ping.",
    ),
    flag(
        "discovery-insecure-transport",
        Switch(|c| &mut c.discovery.insecure_transport),
        "Discovery: connect without TLS.",
    ),
    flag(
        "discovery-insecure-skip-tls-verify",
        Switch(|c| &mut c.discovery.insecure_skip_tls_verify),
        "Discovery: do not verify the service's certificate.",
    ),
    flag("discovery-cert", Text(|c| &mut c.discovery.cert), "Discovery: client certificate."),
    flag("discovery-key", Text(|c| &mut c.discovery.key), "Discovery: its private key."),
    flag("discovery-cacert", Text(|c| &mut c.discovery.cacert), "Discovery: trusted CAs."),
    flag(
        "discovery-user",
        Text(|c| &mut c.discovery.user),
        "Discovery: 'name' or 'name:password'.",
    ),
    flag("discovery-password", Text(|c| &mut c.discovery.password), "Discovery: password."),
    no_effect(
        "discovery-fallback",
        Choice(&["exit", "proxy"], |c| &mut c.discovery.fallback),
        "What to do when discovery fails: only 'exit'.",
    ),
    flag(
        "discovery-srv",
        Text(|c| &mut c.discovery.srv),
        "Find the members in the SRV records of this domain.",
    ),
    flag(
        "discovery-srv-name",
        Text(|c| &mut c.discovery.srv_name),
        "Suffix of the service name in these records.",
    ),
    flag(
        "strict-reconfig-check",
        Switch(|c| &mut c.strict_reconfig_check),
        "Refuse membership changes that could lose the quorum.",
    ),
    flag(
        "pre-vote",
        Switch(|c| &mut c.pre_vote),
        "Before an election, ask whether it can be won, so that a returning member does not disturb the leader.",
    ),
    flag(
        "auto-compaction-retention",
        Text(|c| &mut c.auto_compaction_retention),
        "History to keep: a time (hours without a unit) or a number of revisions, by --auto-compaction-mode. 0: keep all.",
    ),
    flag(
        "auto-compaction-mode",
        Text(|c| &mut c.auto_compaction_mode),
        "'periodic' or 'revision': the unit of --auto-compaction-retention.",
    ),
    no_effect(
        "v2-deprecation",
        Phases(&["gone", "write-only", "write-only-drop-data", "write-only-skip-check"]),
        "Deprecated; the value is not used.",
    ),
];

static AUTO_JOIN: &[Flag] = &[
    own(
        "auto-join",
        Switch(|c| &mut c.auto_join.is_on),
        "Treat --initial-cluster as the list of the members that should exist: join, repair and leave by it. The name and the advertised URLs follow from the list. Create the cluster once with `etchctl cluster init`.",
    ),
    own(
        "auto-join-file",
        Text(|c| &mut c.auto_join.file),
        "File with that list: name=url, separated by commas or lines. Read again when it changes. Implies --auto-join, unless --observer is given.",
    ),
    own(
        "auto-join-init",
        Switch(|c| &mut c.auto_join.founds),
        "Create a cluster whenever all listed members are empty: from the archive if that has data, and with authentication if there is a password file. Only for members without lasting disks, since it hides the loss of all data.",
    ),
    own(
        "auto-join-password-file",
        Text(|c| &mut c.auto_join.password_file),
        "File with the password of the user root, for member calls when authentication is on.",
    ),
    own(
        "auto-join-cert",
        Text(|c| &mut c.auto_join.cert),
        "Certificate for the client ports of the other members. Default: the peer certificate.",
    ),
    own("auto-join-key", Text(|c| &mut c.auto_join.key), "Key of --auto-join-cert."),
    own(
        "auto-join-cacert",
        Text(|c| &mut c.auto_join.cacert),
        "CAs of the client ports of the other members. Default: no verification with --auto-tls, else --peer-trusted-ca-file, else --trusted-ca-file.",
    ),
    own(
        "observer",
        Switch(|c| &mut c.auto_join.is_observer),
        "Join the cluster of --initial-cluster as a learner that never votes, and serve reads, watches and snapshots. Needs --initial-advertise-peer-urls.",
    ),
    own(
        "replica-of",
        Text(|c| &mut c.replica_of),
        "Serve the whole API from a copy of the data, without being a member. Takes the peer URLs of members, observers or other replicas, and follows one of them.",
    ),
    own(
        "replica-feed",
        Choice(&["auto", "any-peer", "off"], |c| &mut c.replica_feed),
        "Which read replicas may copy the data from the peer port. 'auto' (the default) refuses certificates that could be a user's, 'any-peer' accepts every certificate that the peer port accepts, and 'off' refuses all replicas.",
    ),
];

static SECURITY: &[Flag] = &[
    own(
        "certs-dir",
        Text(|c| &mut c.certs_dir),
        "Directory with ca.crt, member.crt and member.key, from `etch certs`. Client and peer ports then use TLS and require a certificate; peer ports that of a member.",
    ),
    flag(
        "cert-file",
        Text(|c| &mut c.client_tls.options.cert_file),
        "Server certificate for https:// and unixs:// URLs. Read again when it changes.",
    ),
    flag("key-file", Text(|c| &mut c.client_tls.options.key_file), "Its private key."),
    flag(
        "client-cert-auth",
        Switch(|c| &mut c.client_tls.options.client_cert_auth),
        "Require a client certificate.",
    ),
    flag(
        "client-cert-file",
        Text(|c| &mut c.client_tls.options.client_cert_file),
        "Certificate for connections that this member opens as a client.",
    ),
    flag(
        "client-key-file",
        Text(|c| &mut c.client_tls.options.client_key_file),
        "Its private key.",
    ),
    flag(
        "client-crl-file",
        Text(|c| &mut c.client_tls.options.crl_file),
        "List of revoked client certificates.",
    ),
    flag(
        "client-cert-allowed-hostname",
        Words(|c| &mut c.client_tls.options.allowed_hostnames),
        "Accept only client certificates for these host names.",
    ),
    flag(
        "trusted-ca-file",
        Text(|c| &mut c.client_tls.options.trusted_ca_file),
        "CAs whose client certificates are accepted. Read again when it changes.",
    ),
    flag(
        "auto-tls",
        Switch(|c| &mut c.client_tls.auto),
        "Use a self-signed certificate for clients.",
    ),
    flag(
        "peer-cert-file",
        Text(|c| &mut c.peer_tls.options.cert_file),
        "Certificate for connections between members.",
    ),
    flag("peer-key-file", Text(|c| &mut c.peer_tls.options.key_file), "Its private key."),
    flag(
        "peer-client-cert-auth",
        Switch(|c| &mut c.peer_tls.options.client_cert_auth),
        "Require a certificate from other members.",
    ),
    flag(
        "peer-client-cert-file",
        Text(|c| &mut c.peer_tls.options.client_cert_file),
        "Certificate for connections to other members, if not --peer-cert-file.",
    ),
    flag(
        "peer-client-key-file",
        Text(|c| &mut c.peer_tls.options.client_key_file),
        "Its private key.",
    ),
    flag(
        "peer-trusted-ca-file",
        Text(|c| &mut c.peer_tls.options.trusted_ca_file),
        "CAs whose certificates are accepted from other members. Read again when it changes.",
    ),
    flag(
        "peer-cert-allowed-cn",
        Words(|c| &mut c.peer_tls.options.allowed_cns),
        "Accept only member certificates with these common names.",
    ),
    flag(
        "peer-cert-allowed-hostname",
        Words(|c| &mut c.peer_tls.options.allowed_hostnames),
        "Accept only member certificates for these host names.",
    ),
    flag(
        "peer-auto-tls",
        Switch(|c| &mut c.peer_tls.auto),
        "Use self-signed certificates between members.",
    ),
    flag(
        "self-signed-cert-validity",
        Unsigned(|c| &mut c.self_signed_cert_validity),
        "Years that self-signed certificates are valid.",
    ),
    flag(
        "peer-crl-file",
        Text(|c| &mut c.peer_tls.options.crl_file),
        "List of revoked member certificates.",
    ),
    flag(
        "cipher-suites",
        Words(|c| &mut c.cipher_suites),
        "Cipher suites for TLS 1.2, by Go's names. Default: all secure ones.",
    ),
    flag("cors", Origins(|c| &mut c.cors), "Origins allowed in browsers ('*' or empty: all)."),
    flag(
        "host-whitelist",
        WordSet(|c| &mut c.host_whitelist),
        "Host names allowed in plain HTTP requests ('*' or empty: all).",
    ),
    flag(
        "tls-min-version",
        Text(|c| &mut c.tls_min_version),
        "Oldest TLS version: TLS1.2 or TLS1.3.",
    ),
    flag(
        "tls-max-version",
        Text(|c| &mut c.tls_max_version),
        "Newest TLS version: TLS1.2 or TLS1.3.",
    ),
];

static AUTH: &[Flag] = &[
    flag(
        "auth-token",
        Text(|c| &mut c.auth_token),
        "Kind of token: 'simple', or 'jwt' with its options.",
    ),
    flag("bcrypt-cost", Unsigned(|c| &mut c.bcrypt_cost), "Cost of password hashes, 4 to 31."),
    flag(
        "auth-token-ttl",
        Unsigned(|c| &mut c.auth_token_ttl),
        "Seconds that an unused simple token stays valid.",
    ),
];

static MONITORING: &[Flag] = &[
    flag(
        "enable-pprof",
        Switch(|c| &mut c.enable_pprof),
        "Serve CPU profiles for `go tool pprof` under /debug/pprof/. The log level debug does so too.",
    ),
    flag(
        "metrics",
        Text(|c| &mut c.metrics),
        "'basic', or 'extensive' with latency histograms for gRPC calls.",
    ),
    flag(
        "listen-metrics-urls",
        Urls(|c| &mut c.listen_metrics_urls),
        "Where to listen for /metrics and health pages only.",
    ),
    own(
        "listen-console-urls",
        Urls(|c| &mut c.listen_console_urls),
        "Where to serve the console, a web page. Not served by default.",
    ),
    own(
        "usage-depth",
        Unsigned32(|c| &mut c.usage_depth),
        "Number of key parts by which 'etchctl top' counts requests: 2 for /registry/pods/. 0: do not count.",
    ),
    own(
        "usage-separators",
        Text(|c| &mut c.usage_separators),
        "Characters that end a part of a key.",
    ),
];

static LOGGING: &[Flag] = &[
    flag("logger", Text(|c| &mut c.logger), "Only 'zap': log lines in its format."),
    flag(
        "log-outputs",
        WordSet(|c| &mut c.log_outputs),
        "'default', 'stderr', 'stdout', 'systemd/journal' or files.",
    ),
    flag("log-level", Text(|c| &mut c.log_level), "debug, info, warn, error, panic or fatal."),
    flag("log-format", Text(|c| &mut c.log_format), "'json' or 'console'."),
    flag(
        "enable-log-rotation",
        Switch(|c| &mut c.enable_log_rotation),
        "Start a new log file when the current one is full.",
    ),
    flag(
        "log-rotation-config-json",
        Text(|c| &mut c.log_rotation_config_json),
        "Rotation limits: maxsize (MiB, or a text with a unit), maxage (days), maxbackups, compress (gzip). localtime is not used.",
    ),
    own(
        "access-log",
        Text(|c| &mut c.access_log),
        "Log each request to this file, or to standard output with '-'.",
    ),
    own(
        "access-log-sample",
        Unsigned(|c| &mut c.access_log_sample),
        "Write only one in this many requests to --access-log.",
    ),
    flag(
        "warning-unary-request-duration",
        Time(|c| &mut c.warning_unary_request_duration),
        "Log requests that take longer than this.",
    ),
];

static TRACING: &[Flag] = &[
    no_effect(
        "enable-distributed-tracing",
        Switch(|c| &mut c.tracing.enable),
        "Send traces to a collector.",
    ),
    no_effect(
        "distributed-tracing-address",
        Text(|c| &mut c.tracing.address),
        "Address of the collector.",
    ),
    no_effect(
        "distributed-tracing-service-name",
        Text(|c| &mut c.tracing.service_name),
        "Service name in traces, the same on all members.",
    ),
    no_effect(
        "distributed-tracing-instance-id",
        Text(|c| &mut c.tracing.instance_id),
        "Instance name in traces, different on each member.",
    ),
    no_effect(
        "distributed-tracing-sampling-rate",
        Signed(|c| &mut c.tracing.sampling_rate),
        "Traces sampled per million requests.",
    ),
];

static FEATURES: &[Flag] = &[
    flag(
        "corrupt-check-time",
        Time(|c| &mut c.corrupt_check_time),
        "Time between two comparisons of the members' data (0: never).",
    ),
    flag(
        "compact-hash-check-time",
        Time(|c| &mut c.compact_hash_check_time),
        "Time between two comparisons of the members' compaction hashes, if the feature gate CompactHashCheck is on.",
    ),
    flag(
        "compaction-batch-limit",
        Signed(|c| &mut c.compaction_batch_limit),
        "Revisions between two pauses of a compaction; more if writes require it (0: 1000).",
    ),
    flag(
        "peer-skip-client-san-verification",
        Switch(|c| &mut c.peer_tls.skip_client_san_verification),
        "Accept a member's certificate from any address.",
    ),
    flag(
        "watch-progress-notify-interval",
        Time(|c| &mut c.watch_progress_notify_interval),
        "Time between progress notifications on an idle watch (0: 10m).",
    ),
    flag(
        "warning-apply-duration",
        Time(|c| &mut c.warning_apply_duration),
        "Log reads and entries that take longer than this.",
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        Mebibytes(|c| &mut c.bootstrap_defrag_threshold_megabytes),
        "Defragment at the start if that frees at least this much, in MiB or with a unit (0: never).",
    ),
    flag(
        "max-learners",
        Signed(|c| &mut c.max_learners),
        "Most learners in the cluster. Must be the same on all members.",
    ),
    flag(
        "compaction-sleep-interval",
        Time(|c| &mut c.compaction_sleep_interval),
        "Pause between two steps of a compaction (0: 10ms).",
    ),
    flag(
        "downgrade-check-time",
        Time(|c| &mut c.downgrade_check_time),
        "Time between two checks whether a downgrade is complete.",
    ),
    flag(
        "snapshot-catchup-entries",
        Unsigned(|c| &mut c.snapshot_catchup_entries),
        "Log entries to keep behind a snapshot for slow members (0: 5000).",
    ),
];

static UNSAFE: &[Flag] = &[
    flag(
        "force-new-cluster",
        Switch(|c| &mut c.force_new_cluster),
        "Make this member the only one of a new cluster, with its data. For a lost quorum.",
    ),
    flag(
        "unsafe-no-fsync",
        Switch(|c| &mut c.unsafe_no_fsync),
        "Do not sync to disk: a crash can lose or corrupt data.",
    ),
];

/// The flags that are in no group of the help text.
pub(super) static OTHERS: &[Flag] = &[
    flag("config-file", Text(|c| &mut c.config_file), "The configuration file."),
    flag("version", Switch(|c| &mut c.version), "Print the version and exit."),
    own("check-config", Switch(|c| &mut c.check_config), "Check the configuration and exit."),
    no_effect("cluster-active-size", Ignored, ""),
    no_effect("cluster-remove-delay", Ignored, ""),
    no_effect("cluster-sync-interval", Ignored, ""),
    no_effect("config", Ignored, ""),
    no_effect("force", Ignored, ""),
    no_effect("max-result-buffer", Ignored, ""),
    no_effect("max-retry-attempts", Ignored, ""),
    no_effect("peer-heartbeat-interval", Ignored, ""),
    no_effect("peer-election-timeout", Ignored, ""),
    no_effect("retry-interval", Ignored, ""),
    no_effect("snapshot", Ignored, ""),
    no_effect("v", Ignored, ""),
    no_effect("vv", Ignored, ""),
    no_effect("test.coverprofile", Ignored, ""),
    no_effect("test.outputdir", Ignored, ""),
];
