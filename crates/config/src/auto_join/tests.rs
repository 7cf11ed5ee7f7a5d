//! Tests of the `--auto-join` flags, and of finding this machine's entry in the member list.

use super::*;
use crate::loaded::Loaded;
use crate::tests::{config, run, run_with_file};
use crate::urls;

const LOCAL: &str = "a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3";
const NAMED: &str = "a=http://a.example:1,b=http://b.example:1,c=http://c.example:1";
const OPEN: &str = "--listen-client-urls=http://0.0.0.0:9";

fn words(flags: &str) -> Vec<&str> {
    flags.split_whitespace().collect()
}

fn refused(flags: &str) -> String {
    let checked = run(&words(&format!("{flags} --check-config")), &[]).0;
    match (run(&words(flags), &[]).0, checked) {
        (Loaded::Refuse(why), Loaded::Complain(report, 1)) if report.contains(&why) => why,
        other => panic!("{flags}: {other:?}"),
    }
}

fn summary(config: &Config) -> String {
    let lists = [
        &config.initial_advertise_peer_urls,
        &config.listen_peer_urls,
        &config.advertise_client_urls,
    ];
    format!("{} {}", config.name, lists.map(|list| urls::join(list)).join(" "))
}

/// Returns the name, advertised peer URLs, listen peer URLs and advertised client URLs that are
/// derived for a simulated machine. Makes no DNS lookup.
fn place(name: &str, own: &[(&str, &str)], list: &str, flags: &str) -> anyhow::Result<String> {
    let address = |(host, ip): &(&str, &str)| ((*host).to_owned(), vec![ip.parse().expect(ip)]);
    let host = Host { name: name.to_owned(), addresses: own.iter().map(address).collect() };
    let args: Vec<String> = words(flags).into_iter().map(str::to_owned).collect();
    let mut config = crate::read(&args, None)?;
    config.take_place(&parse(list)?, &host)?;
    Ok(summary(&config))
}

#[test]
fn a_machine_is_found_by_its_host_name_although_no_name_resolves() {
    for name in ["b", "B.internal", "b.example"] {
        let found = place(name, &[], NAMED, OPEN).expect(name);
        assert_eq!(found, "b http://b.example:1 http://0.0.0.0:1 http://b.example:9");
    }
    let why = place("d", &[], NAMED, OPEN).expect_err("not listed").to_string();
    assert!(why.starts_with("this machine is not in the list") && why.contains("\"d\""), "{why}");
}

#[test]
fn a_machine_is_found_by_its_address_and_listens_only_there() {
    let own = [("c.example", "10.0.0.3")];
    let flags = "--listen-client-urls=http://127.0.0.1:9,https://10.0.0.3:9";
    let found = place("x", &own, NAMED, flags).expect("listed");
    assert_eq!(found, "c http://c.example:1 http://10.0.0.3:1 https://c.example:9");
    let list = "a=http://[fd00::1]:1,b=http://[fd00::2]:1";
    let found = place("x", &[("fd00::2", "fd00::2")], list, OPEN).expect("listed");
    assert_eq!(found, "b http://[fd00::2]:1 http://[fd00::2]:1 http://[fd00::2]:9");
}

#[test]
fn a_loopback_address_of_the_own_name_is_not_enough_for_other_machines() {
    let own = [("a.example", "127.0.1.1")];
    let found = place("a", &own, NAMED, OPEN).expect("listed");
    assert_eq!(found, "a http://a.example:1 http://0.0.0.0:1 http://a.example:9");
    let why = place("a", &own, NAMED, "").expect_err("the default client port").to_string();
    assert!(
        why.contains("b cannot reach http://localhost:2379: give --listen-client-urls"),
        "{why}"
    );
}

#[test]
fn of_several_entries_on_one_machine_the_listened_one_is_taken() {
    let own = [("127.0.0.1", "127.0.0.1")];
    for host in ["127.0.0.1", "0.0.0.0", "localhost"] {
        // The machine's host name is `a`, but the listen port must select the entry `b`.
        let found = place("a", &own, LOCAL, &format!("--listen-peer-urls=http://{host}:2"));
        assert!(found.expect(host).starts_with("b http://127.0.0.1:2 "));
    }
    for flags in ["", "--listen-peer-urls=http://127.0.0.2:2"] {
        let why = place("a", &own, LOCAL, flags).expect_err("ambiguous").to_string();
        assert!(why.ends_with("on this machine (a, b, c): give --name"), "{why}");
    }
}

#[test]
fn a_name_the_list_and_a_client_port_are_enough() {
    let start = |flags: &str| {
        let flags = format!("--auto-join --initial-cluster={LOCAL} {flags}");
        crate::from_flags(flags.split(' ').map(str::to_owned), |_, _| Ok(()), None)
            .expect("valid")
            .0
    };
    let config = start(&format!("--name=b {OPEN} --log-level=error"));
    assert_eq!(summary(&config), "b http://127.0.0.1:2 http://127.0.0.1:2 http://127.0.0.1:9");
    assert_eq!(config.data_dir, "b.etcd");
    assert!(!config.feature_gates.enabled("InitialCorruptCheck"));
    let config = start(
        "--listen-peer-urls=http://127.0.0.1:3 --feature-gates=InitialCorruptCheck=true \
         --advertise-client-urls=http://127.0.0.1:8 --log-level=error",
    );
    assert_eq!(summary(&config), "c http://127.0.0.1:3 http://127.0.0.1:3 http://127.0.0.1:8");
    assert!(config.feature_gates.enabled("InitialCorruptCheck"));
}

#[test]
fn an_unlisted_member_and_an_observer_give_their_own_url() {
    let own = format!("--initial-cluster={LOCAL} --initial-advertise-peer-urls=http://127.0.0.1:4");
    for (flags, name) in [("--auto-join --name=d", "d"), ("--observer", "observer")] {
        let config = config(&words(&format!("{own} {flags}")), &[]);
        let urls = "http://127.0.0.1:4 http://127.0.0.1:4 http://localhost:2379";
        assert_eq!(summary(&config), format!("{name} {urls}"));
    }
}

#[test]
fn bad_input_is_refused_with_its_cause() {
    let at = |port| format!("--initial-advertise-peer-urls=http://127.0.0.1:{port}");
    let list = |list| format!("--auto-join --name=a --initial-cluster=a=http://127.0.0.1:1,{list}");
    let member = |flags: &str| format!("--auto-join --initial-cluster={LOCAL} {flags}");
    let observer = |flags: &str| format!("--observer --initial-cluster={LOCAL} {flags}");
    for (flags, cause) in [
        (list("a=http://127.0.0.1:2"), "--initial-cluster: the list of members has the name \"a\""),
        (list("b=HTTP://127.0.0.1:1"), "has the URL http://127.0.0.1:1 twice"),
        (list("http://127.0.0.1:2"), "a name is missing"),
        (list("b=http://0.0.0.0:2"), "wildcard address"),
        (list("b=http://127.0.0.1:"), "the port must be"),
        (list("b=http://$(IP):1"), "neither a host name"),
        ("--auto-join".to_owned(), "--auto-join needs the list of members"),
        (member("--auto-join-file=f"), "two lists"),
        (member(""), "give --name"),
        (member("--name=d"), "--name is d, but the list of members has no such entry"),
        (member(&at(4)), "127.0.0.1:4, but the list of members has no such entry"),
        (
            member(&format!("--name=a {}", at(2))),
            "but the list of members has a=http://127.0.0.1:1",
        ),
        (
            member(&format!("--name=d {}", at(2))),
            "but the list of members has b=http://127.0.0.1:2",
        ),
        (member(&format!("{},http://127.0.0.2:1", at(1))), "exactly one URL"),
        (member("--observer"), "--observer cannot be used with --auto-join"),
        (member("--force-new-cluster"), "cannot be used with --force-new-cluster"),
        (member("--discovery-srv=example"), "cannot be used with the --discovery flags"),
        (member("--strict-reconfig-check=false"), "cannot be used with --strict-reconfig-check"),
        (member("--auto-join-password-file=/nonexistent"), "-password-file: open /nonexistent"),
        (member("--auto-join-password-file=/dev/null"), "-password-file: /dev/null is empty"),
        (member("--auto-join-cert=c"), "--auto-join-key must be given together"),
        (member("--auto-join-cert=/dev/null --auto-join-key=/dev/null"), "--auto-join-cert, "),
        (member("--auto-join-cacert=/nonexistent"), "--auto-join-cacert: open /nonexistent"),
        (observer(""), "--observer needs --initial-advertise-peer-urls"),
        (observer(&at(2)), "must not be in the list of members, which has b="),
        (observer(&format!("--name=c {}", at(4))), "must not be in the list of members"),
    ] {
        let why = refused(&flags);
        assert!(why.contains(cause), "{flags}: {why}");
    }
}

#[test]
fn the_files_are_read_at_each_call() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = |name| dir.path().join(name).display().to_string();
    let write = |name, text: &str| std::fs::write(path(name), text).expect("written");
    write("list", "# the members\nb=http://127.0.0.1:2\r\n a=http://127.0.0.1:1, # first\n");
    write("password", " secret \r\n");
    let list = path("list");
    let password = path("password");
    let env = [("ETCD_AUTO_JOIN_FILE", &*list), ("ETCD_AUTO_JOIN_PASSWORD_FILE", &*password)];
    let config = config(&["--name=a"], &env);
    assert!(config.auto_join.is_on);
    assert_eq!(config.initial_cluster, "a=http://127.0.0.1:1,b=http://127.0.0.1:2");
    assert_eq!(config.join_password().expect("readable").as_deref(), Some("secret"));
    for text in ["\u{feff}a b\r\n", "a b\n  \n", "\na b\t"] {
        write("password", text);
        assert_eq!(config.join_password().expect("readable").as_deref(), Some("a b"));
    }
    write("password", "secret\nuser: root\n");
    let why = config.join_password().expect_err("a second line").to_string();
    assert!(why.contains("several lines") && !why.contains("secret"), "{why}");
    for (text, cause) in
        [(";a=http://a:1", "comment"), ("// a=http://a:1", "comment"), ("a\0=\0", "UTF-8")]
    {
        write("list", text);
        assert!(config.member_list().is_err_and(|why| why.to_string().contains(cause)), "{text}");
    }
    write("list", &format!("\u{feff}{}", LOCAL.replace(',', " # old Mac\r")));
    assert_eq!(config.member_list().expect("valid").to_string(), LOCAL);
    write("list", "\n");
    assert!(
        config
            .member_list()
            .is_err_and(|why| why.to_string().ends_with("the list of members is empty"))
    );
}

#[test]
fn a_key_is_never_dropped_in_favour_of_a_static_cluster() {
    let file = format!("auto-join: true\nname: b\ninitial-cluster: {LOCAL}\n");
    let loaded = run_with_file(&["--check-config"], &file).0;
    let line = "this member is b: peers http://127.0.0.1:2, clients http://localhost:2379\n";
    assert!(matches!(&loaded, Loaded::Print(text) if text.contains(line)), "{loaded:?}");
    let loaded = run_with_file(&[], &format!("{file}force-new-cluster: true\n")).0;
    assert!(matches!(loaded, Loaded::Refuse(_)), "{loaded:?}");
}

#[test]
fn certificates_default_to_the_peers() {
    let peer = "--peer-cert-file=pc --peer-key-file=pk --trusted-ca-file=ca";
    for (flags, files) in [
        ("", ["pc", "pk", "ca"]),
        ("--peer-client-cert-file=c --peer-client-key-file=k", ["c", "k", "ca"]),
        ("--peer-trusted-ca-file=pca", ["pc", "pk", "pca"]),
        ("--auto-tls", ["pc", "pk", ""]),
    ] {
        let all = format!("--auto-join --name=a --initial-cluster={LOCAL} {peer} {flags}");
        let AutoJoin { cert, key, cacert, .. } = config(&words(&all), &[]).auto_join;
        assert_eq!([cert, key, cacert], files, "{flags}");
    }
}

#[test]
fn credentials_without_auto_join_are_reported() {
    let notes = run(&["--auto-join-cert=c"], &[]).1;
    let unused = notes.iter().find(|note| note.message.contains("without --auto-join"));
    assert_eq!(unused.map(|note| &note.fields[0].1), Some(&json!(["--auto-join-cert"])));
}
