//! Every flag of etcd's server, in the groups of the help text.

use crate::archive::ARCHIVE;
use crate::auto_join::flags::AUTO_JOIN;
use crate::integrity::INTEGRITY;
use crate::table::Kind::*;
use crate::table::{Flag, flag, no_effect, own};
use crate::tls::demand;
use crate::unapplied::IfUnapplied::{Depends, Refuse};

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
        "The name of this member. It must match the member's entry in --initial-cluster.",
    ),
    flag(
        "data-dir",
        Text(|c| &mut c.data_dir),
        "The directory in which the member stores its data.",
    ),
    flag(
        "wal-dir",
        Text(|c| &mut c.wal_dir),
        "A separate directory for the write-ahead log, for example on its own disk.",
    ),
    flag(
        "snapshot-count",
        Unsigned(|c| &mut c.snapshot_count),
        "Write a raft snapshot after this many log entries. 0 selects the default.",
    ),
    flag(
        "heartbeat-interval",
        Unsigned(|c| &mut c.heartbeat_interval),
        "The time between two heartbeats of the leader, in milliseconds.",
    ),
    flag(
        "election-timeout",
        Unsigned(|c| &mut c.election_timeout),
        "Start an election after this many milliseconds without a leader. The value must be at least five times --heartbeat-interval.",
    ),
    flag(
        "initial-election-tick-advance",
        Switch(|c| &mut c.initial_election_tick_advance),
        "Wait for less than the election timeout before the first election after a start.",
    ),
    flag(
        "listen-peer-urls",
        Urls(|c| &mut c.listen_peer_urls),
        "The URLs on which this member listens for other members.",
    ),
    flag(
        "listen-client-urls",
        Urls(|c| &mut c.listen_client_urls),
        "The URLs on which this member listens for gRPC and HTTP clients.",
    ),
    flag(
        "listen-client-http-urls",
        Urls(|c| &mut c.listen_client_http_urls),
        "Separate URLs for HTTP clients. If you set them, --listen-client-urls serves only gRPC.",
    ),
    no_effect(
        "max-snapshots",
        Unsigned(|c| &mut c.max_snapshots),
        "The number of raft snapshot files to keep. This flag is deprecated.",
    ),
    flag(
        "max-wals",
        Unsigned(|c| &mut c.max_wals),
        "The number of write-ahead log files to keep. 0 keeps all files.",
    ),
    no_effect("memory-mlock", Switch(|c| &mut c.memory_mlock), "Lock the database in memory."),
    flag(
        "quota-backend-bytes",
        SignedSize(|c| &mut c.quota_backend_bytes),
        "Refuse puts when the database uses more space than this, such as 8GiB. 0 selects 2 GiB, and a negative value removes the limit.",
    ),
    no_effect(
        "backend-bbolt-freelist-type",
        Text(|c| &mut c.backend_bbolt_freelist_type),
        "The type of bbolt's list of free pages: 'map' or 'array'.",
    ),
    flag(
        "backend-batch-interval",
        Time(|c| &mut c.backend_batch_interval),
        "Write changes to the database file at least this often. 0 selects the default.",
    ),
    flag(
        "backend-batch-limit",
        Signed(|c| &mut c.backend_batch_limit),
        "Write changes to the database file when this many are waiting. 0 selects the default.",
    ),
    flag(
        "max-txn-ops",
        Unsigned(|c| &mut c.max_txn_ops),
        "The maximum number of operations in a transaction.",
    ),
    flag(
        "max-request-bytes",
        Size(|c| &mut c.max_request_bytes),
        "The maximum size of a request, in bytes or with a unit, such as 4MiB.",
    ),
    own(
        "drain-timeout",
        Time(|c| &mut c.drain_timeout),
        "The longest time for which a stopping server keeps serving while it sends its clients away gradually. With 0, all clients leave at once. Set 20s for more than 200 connections or 30 passwords, unless the server is alone behind a load balancer. A longer time also lowers the rate.",
    ),
    own(
        "limits-file",
        Text(|c| &mut c.limits_file),
        "A YAML or JSON file with limits for clients and key prefixes. The member reloads the file when it changes.",
    ),
    own(
        "memory-limit",
        Size(|c| &mut c.memory_limit),
        "Refuse large requests when the process uses almost this much memory, such as 512MiB. 0 selects the limit of the cgroup, if there is one.",
    ),
    own(
        "threads",
        Unsigned32(|c| &mut c.threads),
        "The number of threads that serve clients, up to 1024. 0 selects one thread for each core, up to 8. If GOMAXPROCS is set, 0 selects its value, up to 16.",
    ),
    flag(
        "max-concurrent-streams",
        Unsigned32(|c| &mut c.max_concurrent_streams),
        "The maximum number of concurrent calls on one connection. With 0, or with a value above 65536, the maximum is 65536.",
    ),
    flag(
        "grpc-keepalive-min-time",
        Time(|c| &mut c.grpc_keepalive_min_time),
        "Close the connection of a client that keeps sending pings at shorter intervals than this.",
    ),
    flag(
        "grpc-keepalive-interval",
        Time(|c| &mut c.grpc_keepalive_interval),
        "Ping a client whose connection has been idle for this long. If this flag or --grpc-keepalive-timeout is 0, both flags get their defaults.",
    ),
    flag(
        "grpc-keepalive-timeout",
        Time(|c| &mut c.grpc_keepalive_timeout),
        "Close the connection if the client does not answer a ping within this time.",
    ),
    flag(
        "socket-reuse-port",
        Switch(|c| &mut c.socket_reuse_port),
        "Set SO_REUSEPORT, which lets several processes listen on the same port.",
    ),
    flag(
        "socket-reuse-address",
        Switch(|c| &mut c.socket_reuse_address),
        "Set SO_REUSEADDR, which lets a restarted server use its port at once. etch always sets this option.",
    ),
    flag(
        "enable-grpc-gateway",
        Switch(|c| &mut c.enable_grpc_gateway),
        "Serve the API as JSON over HTTP.",
    ),
    flag(
        "raft-read-timeout",
        Time(|c| &mut c.raft_read_timeout),
        "The timeout for reading from a connection to another member.",
    ),
    flag(
        "raft-write-timeout",
        Time(|c| &mut c.raft_write_timeout),
        "The timeout for writing to a connection to another member.",
    ),
    flag(
        "feature-gates",
        Gates(|c| &mut c.feature_gates),
        "Turn optional features on or off, as in 'A=true,B=false'.",
    ),
];

static CLUSTERING: &[Flag] = &[
    flag(
        "initial-advertise-peer-urls",
        Urls(|c| &mut c.initial_advertise_peer_urls),
        "The URLs at which other members reach this member. The first start stores them, and later starts use this flag only for checks.",
    ),
    flag(
        "initial-cluster",
        Text(|c| &mut c.initial_cluster),
        "The members of the cluster, as 'name=url,name=url'. Without --auto-join, the first start stores the list. At later starts, the only voter of a cluster checks that no listed member runs as another cluster.",
    ),
    flag(
        "initial-cluster-state",
        Choice(&["new", "existing"], |c| &mut c.initial_cluster_state),
        "Give 'new' to create a cluster, or 'existing' to join a running cluster. Only the first start uses this flag.",
    ),
    flag(
        "initial-cluster-token",
        Text(|c| &mut c.initial_cluster_token),
        "A name for the new cluster. Members that have first started with different tokens refuse each other.",
    ),
    flag(
        "advertise-client-urls",
        Urls(|c| &mut c.advertise_client_urls),
        "The URLs at which clients reach this member. If you set --listen-client-urls, this flag is required, except with --auto-join or --observer.",
    ),
    flag(
        "discovery-token",
        Text(|c| &mut c.discovery.token),
        "The token under which the new members register with the discovery service.",
    ),
    flag(
        "discovery-endpoints",
        WordSet(|c| &mut c.discovery.endpoints),
        "The endpoints of the cluster that acts as the discovery service.",
    ),
    flag(
        "discovery-dial-timeout",
        Time(|c| &mut c.discovery.dial_timeout),
        "The timeout for connecting to the discovery service.",
    ),
    flag(
        "discovery-request-timeout",
        Time(|c| &mut c.discovery.request_timeout),
        "The timeout for a request to the discovery service.",
    ),
    flag(
        "discovery-keepalive-time",
        Time(|c| &mut c.discovery.keepalive_time),
        "Ping the discovery service when the connection has been idle for this long.",
    ),
    flag(
        "discovery-keepalive-timeout",
        Time(|c| &mut c.discovery.keepalive_timeout),
        "The time within which the discovery service must answer a ping.",
    ),
    flag(
        "discovery-insecure-transport",
        Switch(|c| &mut c.discovery.insecure_transport),
        "Connect to the discovery service without TLS.",
    ),
    flag(
        "discovery-insecure-skip-tls-verify",
        Switch(|c| &mut c.discovery.insecure_skip_tls_verify),
        "Do not verify the certificate of the discovery service.",
    ),
    flag(
        "discovery-cert",
        Text(|c| &mut c.discovery.cert),
        "The client certificate for the discovery service.",
    ),
    flag("discovery-key", Text(|c| &mut c.discovery.key), "The private key for --discovery-cert."),
    flag(
        "discovery-cacert",
        Text(|c| &mut c.discovery.cacert),
        "The CAs with which to verify the discovery service.",
    ),
    flag(
        "discovery-user",
        Text(|c| &mut c.discovery.user),
        "The user for the discovery service, as 'name' or 'name:password'.",
    ),
    flag(
        "discovery-password",
        Text(|c| &mut c.discovery.password),
        "The password for --discovery-user.",
    ),
    no_effect(
        "discovery-fallback",
        Choice(&["exit", "proxy"], |c| &mut c.discovery.fallback),
        "What to do if discovery fails. Only 'exit' is supported.",
    ),
    flag(
        "discovery-srv",
        Text(|c| &mut c.discovery.srv),
        "Find the members in the DNS SRV records of this domain.",
    ),
    flag(
        "discovery-srv-name",
        Text(|c| &mut c.discovery.srv_name),
        "A suffix for the service name in the SRV records.",
    ),
    flag(
        "strict-reconfig-check",
        Switch(|c| &mut c.strict_reconfig_check),
        "Refuse membership changes that could lose the quorum.",
    ),
    flag(
        "pre-vote",
        Switch(|c| &mut c.pre_vote),
        "Start an election only if a majority would vote for this member. A member that returns after an outage then does not disturb the leader.",
    ),
    own(
        "avoid-leadership",
        Switch(|c| &mut c.avoid_leadership),
        "Hand the leadership over as soon as a voter without this flag is ready. The member still votes, and leads if no other member can.",
    ),
    flag(
        "auto-compaction-retention",
        Text(|c| &mut c.auto_compaction_retention),
        "How much history to keep. In the mode 'periodic', give a duration such as 1h, or a number of hours. In the mode 'revision', give a number of revisions. 0 keeps all history.",
    ),
    flag(
        "auto-compaction-mode",
        Text(|c| &mut c.auto_compaction_mode),
        "Whether --auto-compaction-retention is a duration ('periodic') or a number of revisions ('revision').",
    ),
    flag(
        "v2-deprecation",
        Phases(&["gone", "write-only", "write-only-drop-data", "write-only-skip-check"]),
        "With 'write-only-drop-data' or 'write-only-skip-check', start on a data directory of etcd that has keys of the v2 API, and drop those keys. The other values have no effect.",
    ),
];

static SECURITY: &[Flag] = &[
    own(
        "certs-dir",
        Text(|c| &mut c.certs_dir),
        "A directory from `etch certs`, with ca.crt, member.crt and member.key. The client and peer ports then use TLS and require a certificate. The peer ports accept only the certificates of members.",
    )
    .if_unapplied(Refuse),
    flag(
        "cert-file",
        Text(|c| &mut c.client_tls.options.cert_file),
        "The server's certificate for client URLs with https:// or unixs://. The member reloads all TLS files when they change.",
    ),
    flag(
        "key-file",
        Text(|c| &mut c.client_tls.options.key_file),
        "The private key for --cert-file.",
    ),
    flag(
        "client-cert-auth",
        Switch(|c| &mut c.client_tls.options.client_cert_auth),
        "Require a certificate from each client.",
    )
    .if_unapplied(Depends(demand::decide)),
    flag(
        "client-cert-file",
        Text(|c| &mut c.client_tls.options.client_cert_file),
        "The certificate for connections that this member opens as a client.",
    ),
    flag(
        "client-key-file",
        Text(|c| &mut c.client_tls.options.client_key_file),
        "The private key for --client-cert-file.",
    ),
    flag(
        "client-crl-file",
        Text(|c| &mut c.client_tls.options.crl_file),
        "A file that lists revoked client certificates.",
    ),
    flag(
        "client-cert-allowed-hostname",
        Words(|c| &mut c.client_tls.options.allowed_hostnames),
        "Accept a client's certificate only if it is valid for one of these host names.",
    ),
    flag(
        "trusted-ca-file",
        Text(|c| &mut c.client_tls.options.trusted_ca_file),
        "The CAs with which to verify the certificates of clients.",
    ),
    flag(
        "auto-tls",
        Switch(|c| &mut c.client_tls.auto),
        "Generate a self-signed certificate for the client ports.",
    ),
    flag(
        "peer-cert-file",
        Text(|c| &mut c.peer_tls.options.cert_file),
        "The certificate for connections between members.",
    ),
    flag(
        "peer-key-file",
        Text(|c| &mut c.peer_tls.options.key_file),
        "The private key for --peer-cert-file.",
    ),
    flag(
        "peer-client-cert-auth",
        Switch(|c| &mut c.peer_tls.options.client_cert_auth),
        "Require a certificate from each member that connects.",
    )
    .if_unapplied(Depends(demand::decide)),
    flag(
        "peer-client-cert-file",
        Text(|c| &mut c.peer_tls.options.client_cert_file),
        "A separate certificate for outgoing connections to other members. The default is --peer-cert-file.",
    ),
    flag(
        "peer-client-key-file",
        Text(|c| &mut c.peer_tls.options.client_key_file),
        "The private key for --peer-client-cert-file.",
    ),
    flag(
        "peer-trusted-ca-file",
        Text(|c| &mut c.peer_tls.options.trusted_ca_file),
        "The CAs with which to verify the certificates of other members.",
    ),
    flag(
        "peer-cert-allowed-cn",
        Words(|c| &mut c.peer_tls.options.allowed_cns),
        "Accept a member's certificate only if it has one of these common names.",
    ),
    flag(
        "peer-cert-allowed-hostname",
        Words(|c| &mut c.peer_tls.options.allowed_hostnames),
        "Accept a member's certificate only if it is valid for one of these host names.",
    ),
    flag(
        "peer-auto-tls",
        Switch(|c| &mut c.peer_tls.auto),
        "Generate a self-signed certificate for connections between members.",
    ),
    flag(
        "self-signed-cert-validity",
        Unsigned(|c| &mut c.self_signed_cert_validity),
        "The number of years for which a generated certificate is valid.",
    ),
    flag(
        "peer-crl-file",
        Text(|c| &mut c.peer_tls.options.crl_file),
        "A file that lists revoked certificates of members.",
    ),
    flag(
        "cipher-suites",
        Words(|c| &mut c.cipher_suites),
        "The cipher suites for TLS 1.2, with the names that Go uses. By default, all secure suites are allowed.",
    ),
    flag(
        "cors",
        Origins(|c| &mut c.cors),
        "The web origins that may use the API from a browser. '*' allows all origins. By default, pages of other sites may use the API only if authentication is on.",
    ),
    flag(
        "host-whitelist",
        WordSet(|c| &mut c.host_whitelist),
        "The host names that HTTP requests without TLS may use. '*' or an empty list allows all names. If you do not set this flag, the console and other web pages are still limited to IP addresses, local names and the member's own names.",
    ),
    flag(
        "tls-min-version",
        Text(|c| &mut c.tls_min_version),
        "The oldest TLS version to accept: TLS1.2 or TLS1.3.",
    ),
    flag(
        "tls-max-version",
        Text(|c| &mut c.tls_max_version),
        "The newest TLS version to accept: TLS1.2 or TLS1.3.",
    ),
];

static AUTH: &[Flag] = &[
    flag(
        "auth-token",
        Text(|c| &mut c.auth_token),
        "The kind of token that a login returns: 'simple', or 'jwt' followed by its options.",
    ),
    flag(
        "bcrypt-cost",
        Unsigned(|c| &mut c.bcrypt_cost),
        "The cost of hashing a password with bcrypt, from 4 to 31.",
    ),
    flag(
        "auth-token-ttl",
        Unsigned(|c| &mut c.auth_token_ttl),
        "A simple token expires when it has not been used for this many seconds.",
    ),
];

static MONITORING: &[Flag] = &[
    flag(
        "enable-pprof",
        Switch(|c| &mut c.enable_pprof),
        "Serve CPU profiles for `go tool pprof` under /debug/pprof/. The log level debug also turns the profiles on.",
    ),
    flag(
        "metrics",
        Text(|c| &mut c.metrics),
        "Which metrics to serve: 'basic' or 'extensive'. 'extensive' adds latency histograms for gRPC calls.",
    ),
    flag(
        "listen-metrics-urls",
        Urls(|c| &mut c.listen_metrics_urls),
        "Additional URLs that serve only /metrics and the health pages.",
    ),
    own(
        "listen-console-urls",
        Urls(|c| &mut c.listen_console_urls),
        "The URLs on which to serve the web console. By default, the console is off.",
    ),
    own(
        "usage-depth",
        Unsigned32(|c| &mut c.usage_depth),
        "`etchctl top` groups keys by this many leading parts. For example, /registry/pods/ has two parts. 0 turns the counting of requests off.",
    ),
    own(
        "usage-separators",
        Text(|c| &mut c.usage_separators),
        "The characters that end a part of a key, for `etchctl top` and `etchctl usage`.",
    ),
];

static LOGGING: &[Flag] = &[
    flag("logger", Text(|c| &mut c.logger), "The style of the log. Only 'zap' is supported."),
    flag(
        "log-outputs",
        WordSet(|c| &mut c.log_outputs),
        "Where to write the log: 'default', 'stderr', 'stdout', 'systemd/journal', or the paths of files.",
    ),
    flag(
        "log-level",
        Text(|c| &mut c.log_level),
        "The lowest level to log: debug, info, warn, error, panic or fatal.",
    ),
    flag(
        "log-format",
        Text(|c| &mut c.log_format),
        "The format of the log: 'json', or 'console' for plain text.",
    ),
    flag(
        "enable-log-rotation",
        Switch(|c| &mut c.enable_log_rotation),
        "Start a new log file when the current file reaches its maximum size.",
    ),
    flag(
        "log-rotation-config-json",
        Text(|c| &mut c.log_rotation_config_json),
        "The settings for log rotation. maxsize is the size of a file, in MiB or with a unit. maxage (in days) and maxbackups limit the old files, and compress packs them with gzip. localtime is ignored.",
    ),
    own(
        "access-log",
        Text(|c| &mut c.access_log),
        "Log each request to this file. Give '-' for standard output.",
    ),
    own(
        "access-log-sample",
        Unsigned(|c| &mut c.access_log_sample),
        "Write only one in this many requests to the access log.",
    ),
    flag(
        "warning-unary-request-duration",
        Time(|c| &mut c.warning_unary_request_duration),
        "Log a warning for each request that takes longer than this.",
    ),
];

static TRACING: &[Flag] = &[
    flag(
        "enable-distributed-tracing",
        Switch(|c| &mut c.tracing.enable),
        "Send traces of requests to an OpenTelemetry collector.",
    ),
    flag(
        "distributed-tracing-address",
        Text(|c| &mut c.tracing.address),
        "The host and port at which the collector receives OTLP over gRPC, without TLS.",
    ),
    flag(
        "distributed-tracing-service-name",
        Text(|c| &mut c.tracing.service_name),
        "The name of the cluster in traces.",
    ),
    flag(
        "distributed-tracing-instance-id",
        Text(|c| &mut c.tracing.instance_id),
        "The name of this member in traces.",
    ),
    flag(
        "distributed-tracing-sampling-rate",
        Signed(|c| &mut c.tracing.sampling_rate),
        "The number of requests to trace per million. If a request has a traceparent header, that header decides instead.",
    ),
];

static FEATURES: &[Flag] = &[
    flag(
        "corrupt-check-time",
        Time(|c| &mut c.corrupt_check_time),
        "Compare the hashes of all members' keys and history this often. 0 turns this check off.",
    ),
    flag(
        "compact-hash-check-time",
        Time(|c| &mut c.compact_hash_check_time),
        "Compare the hashes of the members' compactions this often, if the feature gate CompactHashCheck is on.",
    ),
    flag(
        "compaction-batch-limit",
        Signed(|c| &mut c.compaction_batch_limit),
        "A compaction pauses after this many revisions. It takes larger steps if it would otherwise fall behind the writes. 0 selects the default.",
    ),
    flag(
        "peer-skip-client-san-verification",
        Switch(|c| &mut c.peer_tls.skip_client_san_verification),
        "Do not check that a member connects from an address in its certificate.",
    ),
    flag(
        "watch-progress-notify-interval",
        Time(|c| &mut c.watch_progress_notify_interval),
        "Send a progress notification this often to an idle watch that has asked for notifications. 0 selects the default.",
    ),
    own(
        "watch-progress-notify-on-stop",
        Switch(|c| &mut c.watch_progress_notify_on_stop),
        "When the server stops, send a progress notification to quiet gRPC watches even if they did not ask for one. Such a watch can then resume after a compaction. Turn this off for programs that fail on a response without events.",
    ),
    flag(
        "warning-apply-duration",
        Time(|c| &mut c.warning_apply_duration),
        "Log a warning if a read, or applying a write, takes longer than this.",
    ),
    flag(
        "bootstrap-defrag-threshold-megabytes",
        Mebibytes(|c| &mut c.bootstrap_defrag_threshold_megabytes),
        "Defragment the database at startup if that frees at least this much space, in MiB or with a unit. 0 turns this off.",
    ),
    flag(
        "max-learners",
        Signed(|c| &mut c.max_learners),
        "The maximum number of learners in the cluster. Give all members the same value.",
    ),
    flag(
        "compaction-sleep-interval",
        Time(|c| &mut c.compaction_sleep_interval),
        "The pause between two steps of a compaction. 0 selects the default.",
    ),
    flag(
        "downgrade-check-time",
        Time(|c| &mut c.downgrade_check_time),
        "During a downgrade, check this often whether the downgrade is complete.",
    ),
    flag(
        "snapshot-catchup-entries",
        Unsigned(|c| &mut c.snapshot_catchup_entries),
        "The number of log entries to keep in memory, so that a slow member can catch up without a snapshot. 0 selects the default.",
    ),
];

static UNSAFE: &[Flag] = &[
    flag(
        "force-new-cluster",
        Switch(|c| &mut c.force_new_cluster),
        "Remove all other members from the cluster, and keep the data of this member. Use this flag to recover from a lost quorum. If the previous start had the flag too, the flag is ignored, unless the cluster has two voters, or a voter and a learner, and the other member does not answer, or this member is a copy at another peer URL.",
    ),
    flag(
        "unsafe-no-fsync",
        Switch(|c| &mut c.unsafe_no_fsync),
        "Do not sync writes to the disk. A crash can then lose or corrupt data.",
    ),
];

/// The flags that are in no group of the help text.
pub(super) static OTHERS: &[Flag] = &[
    flag("config-file", Text(|c| &mut c.config_file), "The configuration file."),
    flag("version", Switch(|c| &mut c.version), "Print the version and exit."),
    own("check-config", Switch(|c| &mut c.check_config), "Check the configuration and exit."),
    own("env-file", Text(|c| &mut c.env_file), "The environment file for --check-config."),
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
