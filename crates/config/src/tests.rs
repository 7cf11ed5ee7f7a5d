//! Tests that command lines, environments and files are accepted or refused as in etcd 3.7.1.

use crate::loaded::Loaded;
use crate::note::Note;
use crate::start::load;
use crate::*;

pub(super) fn run(args: &[&str], env: &[(&str, &str)]) -> (Loaded, Vec<Note>) {
    let args: Vec<String> =
        std::iter::once("etcd").chain(args.iter().copied()).map(str::to_owned).collect();
    let env: Vec<(String, String)> =
        env.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    let mut notes = Vec::new();
    (load(&args, &env, |_, _| Ok(()), None, &mut notes), notes)
}

/// Like [`run`], with a configuration file of this text.
pub(super) fn run_with_file(args: &[&str], text: &str) -> (Loaded, Vec<Note>) {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, text).expect("written");
    run(&[args, &["--config-file", file.path().to_str().expect("UTF-8")]].concat(), &[])
}

pub(super) fn config(args: &[&str], env: &[(&str, &str)]) -> Config {
    match run(args, env).0 {
        Loaded::Serve(config, _) => *config,
        other => panic!("{args:?}: {other:?}"),
    }
}

fn refused(args: &[&str]) -> String {
    match run(args, &[]).0 {
        Loaded::Refuse(error) => error,
        other => panic!("{args:?}: {other:?}"),
    }
}

/// Flags that the help text of etcd 3.7.1 still lists, but that neither etcd nor etch accepts.
const GONE: [&str; 2] = ["discovery", "discovery-proxy"];

#[test]
fn every_flag_of_etcds_help_is_known() {
    let names: Vec<&str> = include_str!("testdata/flags.txt").lines().collect();
    assert!(names.len() > 100);
    for name in names {
        assert_eq!(table::find(name).is_some(), !GONE.contains(&name), "--{name}");
    }
    let mut all: Vec<&str> = table::all().map(|flag| flag.name).collect();
    all.sort_unstable();
    let mut once = all.clone();
    once.dedup();
    assert_eq!(all, once, "a flag stands twice in the table");
}

#[test]
fn help_names_the_subcommands_and_then_every_flag_with_its_default() {
    let Loaded::Print(text) = run(&["--help"], &[]).0 else { panic!("no help on standard output") };
    assert!(text.starts_with("Usage:") && text.contains("\n  etch demo "), "{text}");
    for name in include_str!("testdata/flags.txt").lines().filter(|name| !GONE.contains(name)) {
        assert!(text.contains(&format!("\n  --{name} '")), "--{name}");
    }
    assert!(text.contains("--quota-backend-bytes '0'") && text.contains("--pre-vote 'true'"));
    assert!(text.contains("--grpc-keepalive-interval '2h0m0s'"));
    assert!(matches!(run(&["--name", "x", "-h"], &[]).0, Loaded::Print(_)));
}

#[test]
fn version_has_etcds_lines() {
    match run(&["--test.coverprofile", "--v", "--version", "--max-wals=3"], &[]).0 {
        Loaded::Print(text) => {
            assert!(text.starts_with(&format!("etcd Version: {ETCD_VERSION}\nGit SHA: ")));
            assert!(text.contains("\nGo Version: ") && text.contains("\nGo OS/Arch: "));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn flags_take_every_form_and_the_last_one_wins() {
    let c = config(
        &[
            "--name=a",
            "-name",
            "b",
            "--snapshot-count",
            "0x1_0",
            "-pre-vote=false",
            "--strict-reconfig-check=f",
            "--socket-reuse-port",
            "--backend-batch-interval=1m30.5s",
            "--log-outputs=stderr,stdout,stderr",
            "--max-concurrent-streams=7",
            "--listen-client-urls",
            "http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:2",
            "--advertise-client-urls=http://h:1",
            "--quota-backend-bytes=-1",
            "--data-dir",
            "x y",
            "--cors=http://o:1",
            "--listen-peer-urls=",
        ],
        &[],
    );
    assert_eq!((c.name.as_str(), c.snapshot_count, c.pre_vote), ("b", 16, false));
    assert!(!c.strict_reconfig_check && c.socket_reuse_port);
    assert_eq!(c.backend_batch_interval, Duration::from_millis(90_500));
    assert_eq!(c.log_outputs.len(), 2);
    assert_eq!((c.max_concurrent_streams, c.quota_backend_bytes), (7, -1));
    assert_eq!(urls::join(&c.listen_client_urls), "http://127.0.0.1:1,http://127.0.0.1:2");
    assert_eq!(c.data_dir, "x y");
    assert_eq!(c.cors.iter().collect::<Vec<_>>(), ["http://o:1"]);
    assert_eq!(urls::join(&c.listen_peer_urls), "http://localhost:2380");
}

#[test]
fn nothing_given_is_the_defaults() {
    assert_eq!(config(&[], &[]), Config::default());
    let mut c = config(&[], &[]);
    assert_eq!(c.complete(), None);
    assert_eq!(c.initial_cluster, "default=http://localhost:2380");
}

#[test]
fn zero_stands_for_the_default_where_it_would_make_no_sense() {
    let zeros = [
        "--snapshot-count=0",
        "--snapshot-catchup-entries=0",
        "--backend-batch-interval=0",
        "--backend-batch-limit=0",
        "--compaction-batch-limit=0",
        "--compaction-sleep-interval=0",
        "--watch-progress-notify-interval=0",
        "--warning-unary-request-duration=0",
        "--max-concurrent-streams=0",
        "--grpc-keepalive-timeout=0",
        "--grpc-keepalive-interval=3s",
    ];
    let c = config(&zeros, &[]);
    assert_eq!(Config { given: BTreeSet::new(), ..c }, Config::default());
    let c = config(&["--watch-progress-notify-interval=1ms"], &[]);
    assert_eq!(c.watch_progress_notify_interval, Duration::from_millis(100));
}

#[test]
fn wrong_flags_print_what_go_prints_and_exit_with_2() {
    for (args, error) in [
        (&["--nope"][..], "flag provided but not defined: -nope"),
        (&["-nope=1"], "flag provided but not defined: -nope"),
        (&["--discovery", "http://x"], "flag provided but not defined: -discovery"),
        (&["---x"], "bad flag syntax: ---x"),
        (&["--=x"], "bad flag syntax: --=x"),
        (&["--name"], "flag needs an argument: -name"),
        (&["--pre-vote=maybe"], "invalid boolean value \"maybe\" for -pre-vote: parse error"),
        (
            &["--heartbeat-interval=x"],
            "invalid value \"x\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--heartbeat-interval=-1"],
            "invalid value \"-1\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--backend-batch-interval=5"],
            "invalid value \"5\" for flag -backend-batch-interval: parse error",
        ),
        (
            &["--backend-batch-interval="],
            "invalid value \"\" for flag -backend-batch-interval: parse error",
        ),
        (
            &["--quota-backend-bytes=1e9"],
            "invalid value \"1e9\" for flag -quota-backend-bytes: parse error",
        ),
        (
            &["--quota-backend-bytes=99999999999999999999"],
            "invalid value \"99999999999999999999\" for flag -quota-backend-bytes: value out of range",
        ),
        (
            &["--max-concurrent-streams=4294967296"],
            "invalid value \"4294967296\" for flag -max-concurrent-streams: strconv.ParseUint: parsing \"4294967296\": value out of range",
        ),
        (
            &["--listen-client-urls=http://1.2.3.4"],
            "invalid value \"http://1.2.3.4\" for flag -listen-client-urls: URL address does not have the form \"host:port\": http://1.2.3.4",
        ),
        (
            &["--initial-cluster-state=foo"],
            "invalid value \"foo\" for flag -initial-cluster-state: invalid value",
        ),
        (
            &["-v2-deprecation", "not-yet"],
            "invalid value \"not-yet\" for flag -v2-deprecation: invalid value \"not-yet\"",
        ),
        (
            &["--feature-gates=Foo=true"],
            "invalid value \"Foo=true\" for flag -feature-gates: unrecognized feature gate: Foo",
        ),
        (
            &["--cors=x"],
            "invalid value \"x\" for flag -cors: URL scheme must be http, https, unix, or unixs: x",
        ),
    ] {
        match run(args, &[]).0 {
            Loaded::Complain(text, 2) => {
                assert!(text.starts_with(&format!("{error}\nUsage:\n")), "{text}");
            }
            other => panic!("{args:?}: {other:?}"),
        }
    }
}

#[test]
fn invalid_configurations_are_refused_with_etcds_texts() {
    for (args, error) in [
        (&["foo"][..], "\"foo\" is not a valid flag"),
        (&["-"], "\"-\" is not a valid flag"),
        (&["--pre-vote", "false"], "\"false\" is not a valid flag"),
        (&["--version", "--", "x"], "\"x\" is not a valid flag"),
        (
            &["--listen-client-urls=http://127.0.0.1:1"],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-client-urls=http://foo.bar:1", "--advertise-client-urls", "http://x:1"],
            "expected IP in URL for binding (http://foo.bar:1)",
        ),
        (
            &["--advertise-client-urls=http://:1"],
            "--advertise-client-urls \"http://:1\" must be in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host (http://:1))",
        ),
        (
            &["--initial-advertise-peer-urls=http://:1"],
            "--initial-advertise-peer-urls \"http://:1\" must be \"host:port\" (unexpected empty host (http://:1))",
        ),
        (
            &["--drain-timeout=120ns"],
            "--drain-timeout is less than 1ms: give a unit, as in 20s, or 0 for no drain",
        ),
        (&["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
        (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
        (
            &["--election-timeout=400"],
            "--election-timeout[400ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            &["--election-timeout=50001"],
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        (&["--auto-compaction-mode=foo"], "unknown auto-compaction-mode \"foo\""),
        (&["--auto-compaction-mode="], "undefined auto-compaction-mode"),
        (
            &["--auto-compaction-retention=xx"],
            "error parsing CompactionRetention: time: invalid duration \"xx\"",
        ),
        (&["--compact-hash-check-time=0"], "--compact-hash-check-time must be >0 (set to 0s)"),
        (
            &["--tls-min-version=TLS1.1"],
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=X"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (&["--logger=foo"], "unknown logger option \"foo\""),
        (&["--logger=capnslog"], "--logger=capnslog is removed in v3.5"),
        (&["--log-format=foo"], "unknown log format: foo, supported values json, console"),
        (&["--log-outputs=default,stderr"], "multi logoutput for \"default\" is not supported yet"),
        (
            &["--log-outputs=/nonexistent/dir/x"],
            "open sink \"/nonexistent/dir/x\": open /nonexistent/dir/x: no such file or directory",
        ),
        (
            &["--enable-log-rotation"],
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            &["--limits-file=/nonexistent"],
            "--limits-file: open /nonexistent: no such file or directory",
        ),
        (
            &["--access-log=/nonexistent/dir/x"],
            "--access-log: open /nonexistent/dir/x: no such file or directory",
        ),
        (&["--access-log-sample=0"], "--access-log-sample must be >0 (set to 0)"),
        (&["--discovery-token=x"], "both --discovery-token and --discovery-endpoints must be set"),
        (
            &["--discovery-endpoints=x"],
            "both --discovery-token and --discovery-endpoints must be set",
        ),
        (
            &["--discovery-fallback=proxy"],
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        ),
        (
            &["--discovery-srv=foo", "--initial-cluster=default=http://localhost:2380"],
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        (
            &["--feature-gates=LeaseCheckpointPersist=true"],
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (
            &["--enable-distributed-tracing", "--distributed-tracing-sampling-rate=-1"],
            "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
        ),
        (&["--auth-token=foo"], "auth: invalid auth options"),
        (
            &["--listen-console-urls=http://db1:2381"],
            "expected IP in URL for binding (http://db1:2381)",
        ),
        (
            &[
                "--trusted-ca-file=ca",
                "--listen-console-urls=https://127.0.0.1:1,http://127.0.0.1:2",
            ],
            "--client-cert-auth or --trusted-ca-file asks clients for a certificate, and --listen-console-urls would let them in without one: use https:// instead of http://127.0.0.1:2",
        ),
        (
            &["--trusted-ca-file=ca.crt", "--listen-console-urls=http://127.0.0.1:2"],
            "--client-cert-auth or --trusted-ca-file asks clients for a certificate, and --listen-console-urls would let them in without one: use https:// instead of http://127.0.0.1:2",
        ),
        (&["--config-file=/nonexistent"], "open /nonexistent: no such file or directory"),
    ] {
        assert_eq!(refused(args), error, "{args:?}");
    }
}

/// Returns the concatenated source code in which flags can take effect.
fn acting_code() -> String {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("crates/");
    let mut code = String::new();
    let mut dirs = ["config/src", "member/src", "server/src"].map(|dir| root.join(dir)).to_vec();
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).expect("a directory") {
            let path = entry.expect("an entry").path();
            // The `config` crate only sets, validates and prints values, which does not count as an
            // effect. Three of its files are exceptions.
            let own = path.starts_with(root.join("config"));
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let acts = ["bootstrap.rs", "logs.rs", "tls.rs"].contains(&name);
            if path.is_dir() {
                dirs.push(path);
            } else if name.ends_with(".rs") && name != "tests.rs" && (!own || acts) {
                code.push_str(&std::fs::read_to_string(&path).expect("a source file"));
            }
        }
    }
    code
}

#[test]
fn gates_have_the_effect_that_is_claimed() {
    let code = acting_code();
    for gate in gates::GATES {
        let is_asked = code.contains(&format!("enabled(\"{}\")", gate.name));
        assert_eq!(validate::GATES_IN_USE.contains(&gate.name), is_asked, "{}", gate.name);
    }
}

#[test]
fn the_address_for_other_members_is_the_first_that_they_can_reach() {
    let urls = "--initial-advertise-peer-urls=http://host:1,http://127.0.0.1:1,http://10.0.0.5:1,http://10.0.0.6:1";
    let gate = "--feature-gates=SetMemberLocalAddr=true";
    assert_eq!(config(&[urls, gate], &[]).member_local_address(), "10.0.0.5".parse().ok());
    assert_eq!(config(&[urls], &[]).member_local_address(), None);
    assert_eq!(config(&[gate], &[]).member_local_address(), None);
}

/// A flag must be declared as having an effect exactly if the source code reads its field, so that
/// `--help` and the log tell the truth.
#[test]
fn flags_have_the_effect_that_is_claimed() {
    let code = acting_code();
    let flags = [
        include_str!("flags.rs"),
        include_str!("archive.rs"),
        include_str!("integrity.rs"),
        include_str!("auto_join/flags.rs"),
    ]
    .concat();
    let mut wrong = Vec::new();
    // Skip the flags that the text search cannot find: those that are read while loading the
    // configuration, or by destructuring.
    let others = [
        "config-file",
        "env-file",
        "version",
        "discovery-cert",
        "discovery-key",
        "discovery-cacert",
        "auto-join-cert",
        "auto-join-key",
        "auto-join-cacert",
    ];
    let of_store = [
        "archive-key-file",
        "archive-unencrypted",
        "archive-instance-credentials",
        "archive-read-only",
    ];
    let others = [
        &others[..],
        &["auto-join", "auto-join-file", "observer", "integrity-checks", "certs-dir", "replica-of"],
        &of_store,
    ]
    .concat();
    let has_field =
        |flag: &&table::Flag| !matches!(flag.kind, table::Kind::Ignored | table::Kind::Phases(_));
    for flag in table::all().filter(has_field).filter(|flag| !others.contains(&flag.name)) {
        let (_, after) = flags.split_once(&format!("\"{}\",", flag.name)).expect("declared");
        let field = after.split_once("c.").map(|(_, rest)| rest).unwrap_or_default();
        let end = field.find(|c: char| !matches!(c, 'a'..='z' | '0'..='9' | '_' | '.'));
        let field = &field[..end.unwrap_or(0)];
        // The code that reads `client_tls` and `peer_tls` calls both `tls`.
        let field = match field.split_once("_tls.") {
            Some((_, field)) if field.starts_with("options.") => "..tls.options".to_owned(),
            Some((_, field)) => format!("tls.{field}"),
            None if field.contains('.') => field.to_owned(),
            None => format!(".{field}"),
        };
        let is_read = code.match_indices(&field).any(|(at, found)| {
            !code[at + found.len()..].starts_with(|c: char| c.is_alphanumeric() || c == '_')
        });
        if is_read != flag.has_effect {
            let right = if is_read { "flag" } else { "no_effect" };
            wrong.push(format!("--{} ({field}) is to be declared by `{right}`", flag.name));
        }
    }
    assert!(wrong.is_empty(), "in flags.rs:\n{}", wrong.join("\n"));
}

#[test]
fn flags_without_effect_are_named_in_one_line() {
    let (_, notes) = run(&["--memory-mlock", "--max-snapshots=9", "--name=x"], &[]);
    let said: Vec<&Note> =
        notes.iter().filter(|note| note.message.contains("have no effect")).collect();
    assert_eq!(said.len(), 1);
    assert_eq!(said[0].fields[0].1, serde_json::json!(["--max-snapshots", "--memory-mlock"]));
    assert!(notes.iter().any(|note| note.message.starts_with("--max-snapshots is deprecated")));
    let (_, notes) = run(&["--name=x", "--max-txn-ops=5"], &[]);
    assert!(!notes.iter().any(|note| note.message.contains("no effect")), "{notes:?}");
}

#[test]
fn the_environment_sets_flags_that_the_command_line_does_not() {
    let env = [("ETCD_NAME", "env"), ("ETCD_PRE_VOTE", "false"), ("ETCD_FOO", "1"), ("PATH", "/")];
    let c = config(&["--snapshot-count=3"], &env);
    assert_eq!((c.name.as_str(), c.pre_vote, c.snapshot_count), ("env", false, 3));
    let (_, notes) = run(&[], &env);
    let texts: Vec<&str> = notes.iter().map(|note| note.message.as_str()).collect();
    assert_eq!(texts.iter().filter(|t| t.starts_with("recognized and used")).count(), 2);
    assert_eq!(texts.iter().filter(|t| t.starts_with("unrecognized environment")).count(), 1);

    match run(&["--name=x"], &env).0 {
        Loaded::Refuse(error) => assert!(error.starts_with("conflicting environment variable")),
        other => panic!("{other:?}"),
    }
    match run(&[], &[("ETCD_HEARTBEAT_INTERVAL", "x")]).0 {
        Loaded::Refuse(error) => {
            assert_eq!(error, "invalid value \"x\" for ETCD_HEARTBEAT_INTERVAL: parse error");
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(config(&[], &[("ETCD_VERSION", "3.3"), ("ETCD_NAME", "")]).name, "default");
    assert!(refused_env(&[("ETCD_LISTEN_CLIENT_URLS", "http://127.0.0.1:1")]));
}

fn refused_env(env: &[(&str, &str)]) -> bool {
    matches!(run(&[], env).0, Loaded::Refuse(error) if error == validate::UNSET_ADVERTISE)
}

#[test]
fn with_a_file_flags_and_environment_are_ignored() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("config.yml");
    std::fs::write(&path, "name: from-file\nlisten-client-urls: http://127.0.0.1:1\n")
        .expect("written");
    let name = path.to_str().expect("UTF-8");
    let c = config(&["--config-file", name, "--name=x", "--pre-vote=false"], &[("ETCD_NAME", "y")]);
    assert_eq!((c.name.as_str(), c.pre_vote), ("from-file", true));
    assert_eq!(config(&[], &[("ETCD_CONFIG_FILE", name)]).name, "from-file");
    std::fs::write(&path, "initial-cluster-state: foo\n").expect("written");
    let why = format!("{name}:1: initial-cluster-state: expected new or existing, found \"foo\"");
    assert_eq!(refused(&["--config-file", name]), why);
    std::fs::write(&path, "client-transport-security:\n  auto-tls: true\n").expect("written");
    assert!(config(&["--config-file", name], &[]).client_tls.auto);
}

#[test]
fn the_initial_cluster_follows_the_name() {
    let mut c = config(&["--name=abc"], &[]);
    c.complete();
    assert_eq!(c.initial_cluster, "abc=http://localhost:2380");
}

#[test]
fn compaction_follows_from_two_flags() {
    let mean = |mode: &str, retention: &str| {
        let mode = format!("--auto-compaction-mode={mode}");
        config(&[&mode, &format!("--auto-compaction-retention={retention}")], &[])
            .auto_compaction()
            .expect("checked")
    };
    assert_eq!(mean("periodic", "0"), AutoCompaction::Off);
    assert_eq!(mean("periodic", ""), AutoCompaction::Off);
    assert_eq!(mean("periodic", "2"), AutoCompaction::Periodic(Duration::from_secs(7200)));
    assert_eq!(mean("periodic", "30m"), AutoCompaction::Periodic(Duration::from_secs(1800)));
    assert_eq!(mean("revision", "1000"), AutoCompaction::Revision(1000));
    // A duration is a number of nanoseconds, which etcd interprets as revisions.
    assert_eq!(mean("revision", "1m"), AutoCompaction::Revision(60_000_000_000));
    let (_, notes) =
        run(&["--auto-compaction-mode=revision", "--auto-compaction-retention=1m"], &[]);
    assert!(notes.iter().any(|note| note.message.contains("counts revisions")));
}

#[test]
fn passwords_are_not_shown() {
    let args = ["etcd", "--discovery-password=s3cret", "-discovery-password", "s3cret", "--name=x"];
    let shown = parse::without_secrets(&args.map(str::to_owned));
    assert_eq!(shown.join(" "), "etcd --discovery-password=*** -discovery-password *** --name=x");
    let (_, notes) = run(&[], &[("ETCD_DISCOVERY_PASSWORD", "s3cret")]);
    assert!(!format!("{notes:?}").contains("s3cret"));
}

#[test]
fn the_start_line_has_the_effective_values() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file");
    let out = format!("--log-outputs={}", path.display());
    let args = [out.as_str(), "--snapshot-catchup-entries=1000", "--election-timeout=2000"];
    let Loaded::Serve(config, log) = run(&args, &[]).0 else { panic!("refused") };
    log_starting(&config, &log, true);
    log.flush();
    let text = std::fs::read_to_string(&path).expect("logged");
    for part in [
        "\"msg\":\"starting an etcd server\"",
        "\"snapshot-catchup-entries\":1000",
        "\"election-timeout\":\"2s\"",
        "\"heartbeat-interval\":\"100ms\"",
        "\"member-initialized\":true",
        "\"quota-backend-bytes\":2147483648",
        "\"listen-client-urls\":[\"http://localhost:2379\"]",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }
}

#[test]
fn an_unknown_log_level_ends_with_the_code_of_a_panic() {
    let ended = run(&["--log-level=shout"], &[]).0;
    assert!(
        matches!(&ended, Loaded::Complain(text, 2) if text == "unrecognized level: \"shout\"\n"),
        "{ended:?}"
    );
}

#[test]
fn sizes_take_units_in_flags_variables_and_keys() {
    let settings = [
        ("quota-backend-bytes", "8GB"),
        ("max-request-bytes", "1.5Ki"),
        ("memory-limit", "512M"),
        ("bootstrap-defrag-threshold-megabytes", "1GiB"),
    ];
    let flags = settings.map(|(name, value)| format!("--{name}={value}"));
    let names = settings.map(|(name, _)| parse::variable(name));
    let env: Vec<_> = names.iter().zip(settings).map(|(name, s)| (name.as_str(), s.1)).collect();
    let file = settings.map(|(name, value)| format!("{name}: {value}\n")).concat();
    for c in [
        read(&flags, None).expect("valid"),
        config(&[], &env),
        read(&[], Some(&file)).expect("valid"),
    ] {
        assert_eq!((c.quota_backend_bytes, c.max_request_bytes), (8_000_000_000, 1536));
        assert_eq!((c.memory_limit, c.bootstrap_defrag_threshold_megabytes), (512_000_000, 1024));
    }
}

#[test]
fn a_memory_limit_that_is_too_small_gets_a_warning() {
    for (limit, warns) in [("512", true), ("63MiB", true), ("64MiB", false), ("0", false)] {
        let (_, notes) = run(&["--memory-limit", limit], &[]);
        assert_eq!(notes.iter().any(|note| note.message.contains("too small")), warns, "{limit}");
    }
}
