//! Tests that configuration files are accepted or refused as in etcd.

use super::*;

fn load(text: &str) -> Result<Config, FileError> {
    let mut config = Config::default();
    apply(&mut config, "c.yml", text.as_bytes(), &mut Vec::new()).map(|()| config)
}

/// The log notes for a valid file.
fn notes(text: &str) -> Vec<String> {
    let mut notes = Vec::new();
    apply(&mut Config::default(), "c.yml", text.as_bytes(), &mut notes).expect("a good file");
    let line = |note: &Note| {
        let fields = note.fields.iter().filter_map(|(_, value)| value.as_str());
        format!("{} {}", fields.collect::<Vec<_>>().join(" "), note.message)
    };
    notes.iter().map(line).collect()
}

#[test]
fn a_file_like_etcds_sample_is_read() {
    let config = load(
        "# This is the configuration file\n\
         name: 'm1'\ndata-dir:\nsnapshot-count: 5000\nheartbeat-interval: 50\n\
         listen-client-urls: http://127.0.0.1:3,http://127.0.0.1:2\ncors:\n\
         discovery-fallback: 'proxy'\nproxy: 'off'\nproxy-failure-wait: 5000\n\
         client-transport-security:\n  cert-file:\n  client-cert-auth: false\n\
         peer-transport-security:\n  allowed-cn:\n  trusted-ca-file: ca.pem\n\
         socket-options:\n  reuse-port: true\n\
         log-outputs: [stderr]\nauto-compaction-retention: \"1\"\npre-vote: no\n\
         quota-backend-bytes: 1e9\nwatch-progress-notify-interval: 600000000000\n\
         cipher-suites: [\n  A,\n  B\n]\n",
    )
    .expect("a good file");
    assert_eq!((config.name.as_str(), config.data_dir.as_str()), ("m1", ""));
    assert_eq!((config.snapshot_count, config.heartbeat_interval), (5000, 50));
    assert_eq!(urls::join(&config.listen_client_urls), "http://127.0.0.1:2,http://127.0.0.1:3");
    assert_eq!(config.peer_tls.options.trusted_ca_file, "ca.pem");
    assert_eq!(config.client_tls, crate::Tls::default());
    assert!(config.socket_reuse_port && !config.pre_vote);
    assert_eq!(config.quota_backend_bytes, 1_000_000_000);
    assert_eq!(config.watch_progress_notify_interval.as_secs(), 600);
    assert_eq!(config.cipher_suites, ["A", "B"]);
    assert!(config.cors.is_empty(), "a key without a value leaves the default");
    assert_eq!(config.discovery.fallback, "exit", "keys of the v2 era count for nothing");
    assert!(config.given.contains("name") && config.given.contains("pre-vote"));
}

#[test]
fn keys_are_case_insensitive_and_unknown_ones_are_ignored() {
    let config = load("Name: foo\nnonsense: 1\ncert-file: x\n").expect("a good file");
    assert_eq!(config.name, "foo");
    assert_eq!(config.client_tls.options.cert_file, "", "TLS has keys in its group alone");
}

#[test]
fn values_are_converted_to_the_type_of_their_flag() {
    let config = load(
        "name: 12\nheartbeat-interval: \"0144\"\nelection-timeout: 1_000\npre-vote: \"no\"\n\
         auto-compaction-retention: 1000\nauto-compaction-mode: revision\n\
         grpc-keepalive-interval: 5s\ngrpc-keepalive-timeout: 3000000000\n\
         listen-client-urls: [http://127.0.0.1:1, http://127.0.0.1:2]\n\
         advertise-client-urls: \"http://a:1, HTTP://b:1\"\n\
         initial-cluster-state:\nself-signed-cert-validity: 0\n\
         feature-gates: [PriorityRequest=true]\nlog-outputs: stdout\n\
         quota-backend-bytes: 1000\nquota-backend-bytes: 2000\n\
         peer-transport-security: {allowed-cn: m1}\n",
    )
    .expect("a good file");
    assert_eq!((config.name.as_str(), config.pre_vote), ("12", false));
    assert_eq!((config.heartbeat_interval, config.election_timeout), (100, 1000));
    assert_eq!(config.auto_compaction_retention, "1000");
    assert_eq!(config.grpc_keepalive_interval.as_secs(), 5);
    assert_eq!(config.grpc_keepalive_timeout.as_secs(), 3);
    assert_eq!(config.listen_client_urls.len(), 2);
    assert_eq!(urls::join(&config.advertise_client_urls), "http://a:1,http://b:1");
    assert_eq!(config.initial_cluster_state, "new");
    assert_eq!(config.self_signed_cert_validity, 1);
    assert!(config.feature_gates.enabled("PriorityRequest"));
    assert_eq!(config.log_outputs.iter().collect::<Vec<_>>(), ["stdout"]);
    assert_eq!(config.quota_backend_bytes, 2000, "the last one counts");
    assert_eq!(config.peer_tls.options.allowed_cns, ["m1"]);
}

#[test]
fn every_key_of_a_group_sets_its_field() {
    let tls = "  cert-file: c\n  key-file: k\n  client-cert-file: cc\n  client-key-file: ck\n  \
               client-cert-auth: true\n  trusted-ca-file: ca\n  crl-file: crl\n  auto-tls: true\n  \
               allowed-cn: [a, b]\n  allowed-hostname: [h]\n  skip-client-san-verification: true\n";
    let config = load(&format!(
        "client-transport-security:\n{tls}peer-transport-security:\n{tls}\
         socket-options: {{reuse-port: true, reuse-address: true}}\n\
         discovery-config:\n  token: t\n  client:\n    endpoints: ['http://a:1']\n    \
         request-timeout: 1s\n    dial-timeout: 2s\n    keepalive-time: 3s\n    \
         keepalive-timeout: 4s\n    secure: {{cert: c, key: k, cacert: ca, \
         insecure-transport: false, insecure-skip-tls-verify: true}}\n    \
         auth: {{username: u, password: p}}\n"
    ))
    .expect("a good file");
    let text = str::to_owned;
    let options = etch_tls::Options {
        cert_file: text("c"),
        key_file: text("k"),
        client_cert_file: text("cc"),
        client_key_file: text("ck"),
        client_cert_auth: true,
        trusted_ca_file: text("ca"),
        crl_file: text("crl"),
        allowed_cns: vec![text("a"), text("b")],
        allowed_hostnames: vec![text("h")],
        ..Default::default()
    };
    let tls = crate::Tls { options, auto: true, skip_client_san_verification: true };
    assert_eq!((&config.client_tls, &config.peer_tls), (&tls, &tls));
    assert!(config.socket_reuse_port && config.socket_reuse_address);
    let discovery = &config.discovery;
    let times = [
        discovery.request_timeout,
        discovery.dial_timeout,
        discovery.keepalive_time,
        discovery.keepalive_timeout,
    ];
    assert_eq!(times.map(|time| time.as_secs()), [1, 2, 3, 4]);
    assert!(!discovery.insecure_transport && discovery.insecure_skip_tls_verify);
    let names = [
        &discovery.token,
        &discovery.cert,
        &discovery.key,
        &discovery.cacert,
        &discovery.user,
        &discovery.password,
    ];
    assert_eq!(names, ["t", "c", "k", "ca", "u", "p"]);
    assert!(discovery.endpoints.contains("http://a:1"));
    assert_eq!(config.initial_cluster, "", "the members are to be found");
}

/// etcd 3.6 has a top-level key for skipping SAN verification. The current key is in the section
/// `peer-transport-security`.
#[test]
fn certificates_of_members_are_accepted_by_the_former_key_as_well() {
    let config = load("experimental-peer-skip-client-san-verification: true\n");
    assert!(config.expect("a good file").peer_tls.skip_client_san_verification);
    let config = load("peer-skip-client-san-verification: true\n");
    assert!(!config.expect("a good file").peer_tls.skip_client_san_verification);
}

#[test]
fn a_current_key_overrides_its_former_name() {
    let former = "experimental-corrupt-check-time: 1h\nexperimental-initial-corrupt-check: true\n";
    let current = "corrupt-check-time: 2h\nfeature-gates: InitialCorruptCheck=false\n";
    for text in [format!("{former}{current}"), format!("{current}{former}")] {
        let config = load(&text).expect("a good file");
        assert_eq!(config.corrupt_check_time.as_secs(), 7200, "{text}");
        assert!(!config.feature_gates.enabled("InitialCorruptCheck"), "{text}");
    }
}

#[test]
fn invalid_values_are_refused() {
    for (text, error) in [
        ("\nname: [y]", "2: name: expected a text, found a list"),
        (
            "heartbeat-interval: foo",
            "1: heartbeat-interval: expected a number that is not negative, found \"foo\"",
        ),
        (
            "heartbeat-interval: -1",
            "1: heartbeat-interval: expected a number that is not negative, found \"-1\"",
        ),
        ("pre-vote: maybe", "1: pre-vote: expected true or false, found \"maybe\""),
        (
            "corrupt-check-time: soon",
            "1: corrupt-check-time: expected a duration like 10s, or a number of nanoseconds, found \"soon\"",
        ),
        (
            "peer-transport-security: 1",
            "1: peer-transport-security: expected keys, found a single value",
        ),
        ("feature-gates: Foo=true", "1: feature-gates: unrecognized feature gate: Foo"),
        ("cors: foo", "1: cors: URL scheme must be http, https, unix, or unixs: foo"),
        (
            "initial-cluster-state: old",
            "1: initial-cluster-state: expected new or existing, found \"old\"",
        ),
        ("just text", "1: expected keys, found a single value"),
        (
            "client-transport-security:\n  cert-file: c\n  allowed-cns: [alice]\n",
            "3: client-transport-security.allowed-cns: unknown key; there are cert-file, key-file, \
             client-cert-file, client-key-file, client-cert-auth, trusted-ca-file, crl-file, auto-tls, \
             allowed-cn, allowed-hostname, skip-client-san-verification",
        ),
    ] {
        let error = FileError::Invalid(format!("c.yml:{error}"));
        assert_eq!(load(text).expect_err(text), error);
    }
    assert_eq!(
        load("name: x\nlisten-client-urls: foo").expect_err("not a URL"),
        FileError::Url(
            "unexpected error setting up listen-client-urls: \
             URL scheme must be http, https, unix, or unixs: foo (c.yml:2)"
                .to_owned()
        )
    );
}

#[test]
fn keys_without_effect_are_logged() {
    assert_eq!(
        notes("client-cert-auth: true\nsocket-options: {x: 1}\nproxy: 'off'\nname: x\n"),
        [
            "client-cert-auth c.yml:1 this key has an effect in the group client-transport-security only",
            "socket-options.x c.yml:2 unknown key in the configuration file",
            "proxy c.yml:3 unknown key in the configuration file",
        ]
    );
}

/// Such keys occur in real files: `ca-file` is in the sample file of old etcd releases, and
/// `peer-client-cert-auth` is the name of the command-line flag.
#[test]
fn unknown_keys_for_tls_that_restrict_nothing_are_ignored() {
    for group in [
        "ca-file:\n  cert-file: c\n",
        "ca-file: ca\n  trusted-ca-file: ca\n",
        "client-cert-auth: true\n  peer-client-cert-auth: true\n",
        "peer-client-cert-auth: true\n  trusted-ca-file: ca\n",
        "peer-client-cert-auth: false\n",
        "peer-cert-file: c\n  peer-key-file: k\n",
    ] {
        let text = format!("peer-transport-security:\n  {group}");
        let said = notes(&text);
        assert!(said[0].ends_with("unknown key in the configuration file"), "{text}: {said:?}");
    }
    for group in [
        "ca-file: ca\n  cert-file: c\n",
        "ca-file: ca\n  client-cert-auth: true\n",
        "peer-trusted-ca-file: ca\n  client-cert-auth: true\n",
        "peer-client-cert-auth: true\n  client-cert-auth: false\n",
        "allowed-cns: [m1]\n  trusted-ca-file: ca\n",
        "cert-allowed-cn: m1\n  trusted-ca-file: ca\n",
    ] {
        let text = format!("peer-transport-security:\n  {group}");
        load(&text).expect_err(&text);
    }
}

#[test]
fn an_empty_file_is_all_defaults() {
    for text in ["", "# nothing\n", "---\n"] {
        assert_eq!(load(text).expect(text), Config::default(), "{text:?}");
        assert!(notes(text)[0].starts_with("c.yml the configuration file is empty"));
    }
}

#[test]
fn a_duplicate_key_is_logged_unless_it_overrides_a_merged_one() {
    assert_eq!(
        notes("name: a\nsocket-options:\n  reuse-port: no\n  reuse-port: yes\nname: b\n"),
        [
            "name c.yml:5 this key is also in line 1, which is ignored",
            "socket-options.reuse-port c.yml:4 this key is also in line 3, which is ignored",
        ]
    );
    assert_eq!(notes("<<: {name: a}\nname: b\n"), [""; 0]);
}
