//! `etch certs`, the checks of `--certs-dir`, `etch demo` and the hints, through the program. Not here: clusters with
//! these certificates (`tests/interop`).

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

struct Dir(TempDir);

impl Dir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn with_certs() -> Self {
        let dir = Self::new();
        dir.succeeds(
            "certs create m1=https://127.0.0.11:1,m2=https://[fd00::2]:1 --user shop",
            "Made a CA",
        );
        dir
    }

    /// Builds an `etch` command from `line`. Words that begin with `ETC` set environment variables.
    fn command(&self, line: &str) -> Command {
        let (env, args): (Vec<_>, Vec<_>) = line.split(' ').partition(|w| w.starts_with("ETC"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_etch"));
        command.args(args).envs(env.iter().filter_map(|pair| pair.split_once('=')));
        command.current_dir(&self.0).env("TMPDIR", self.0.path());
        command
    }

    fn expect(&self, line: &str, is_success: bool, text: &str) {
        let output = self.command(line).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.success() == is_success && printed.contains(text),
            "{line}: {printed}"
        );
    }

    fn succeeds(&self, line: &str, text: &str) {
        self.expect(line, true, text);
    }

    fn fails(&self, line: &str, text: &str) {
        self.expect(line, false, text);
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap()
    }

    fn write(&self, path: &str, text: &str) {
        fs::write(self.0.path().join(path), text).unwrap();
    }

    fn is_empty(&self) -> bool {
        fs::read_dir(&self.0).unwrap().next().is_none()
    }
}

#[test]
fn secrets_are_private_and_never_overwritten() {
    let dir = Dir::with_certs();
    let secrets = ["certs/ca.key", "certs/m1/member.key", "certs/password", "certs/root/user.key"];
    let before = secrets.map(|path| dir.read(path));
    let cert = dir.read("certs/m1/member.crt");
    dir.fails("certs create", "is not empty");
    dir.write("members", "\u{feff}m1=https://127.0.0.11:1\r\nm3=https://DB3.example:1\r\n");
    dir.succeeds(
        "certs add --members-file members",
        "Kept certs/m1 for the member m1.\nMade certs/m3",
    );
    dir.fails("certs add m1=https://127.0.0.12:1", "renew m1 --host 127.0.0.12");
    dir.fails("certs add --user m1", "is not for the user m1");
    dir.fails("certs renew m1 m9", "certs/m9; the known names are m1, m2, m3, root, shop");
    assert_eq!(dir.read("certs/m1/member.crt"), cert);
    dir.succeeds("certs renew m1 --host 127.0.0.12", "Renewed m1.");
    dir.succeeds("certs renew", "Renewed m1, m2, m3, root, shop.");
    for hosts in ["127.0.0.11,127.0.0.12", "fd00::2", "db3.example"] {
        dir.succeeds("certs list", hosts);
    }
    assert_eq!(secrets.map(|path| dir.read(path)), before);
    for path in secrets {
        assert_eq!(dir.0.path().join(path).metadata().unwrap().permissions().mode() & 0o077, 0);
    }
}

#[test]
fn only_create_writes_the_member_list_and_the_settings() {
    let dir = Dir::with_certs();
    dir.succeeds("certs add m3=https://127.0.0.13:1", "Made certs/m3");
    assert_eq!(dir.read("certs/members"), "m1=https://127.0.0.11:1\nm2=https://[fd00::2]:1\n");
    assert!(dir.read("certs/etcd.env").contains("\nETCD_DRAIN_TIMEOUT=20s\n"));
    assert!(!dir.read("certs/etcd.env").contains(dir.read("certs/password").trim()));
    // A copy of a member's directory must never replace the list that the member uses.
    assert_eq!(fs::read_dir(dir.0.path().join("certs/m1")).unwrap().count(), 3);
    dir.succeeds("certs create --dir other m1=https://127.0.0.11:1 --user members", "Made a CA");
}

#[test]
fn a_renewal_keeps_the_lifetime_of_a_user_certificate() {
    let dir = Dir::with_certs();
    let days = |user: &str| {
        let text = dir.read(&format!("certs/{user}/user.crt"));
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.as_bytes()).unwrap();
        let validity = pem.parse_x509().unwrap().validity().clone();
        // The certificate is backdated by a day.
        (validity.not_after - validity.not_before).unwrap().whole_days() - 1
    };
    std::fs::create_dir(dir.0.path().join("certs/lost+found")).unwrap();
    for line in ["certs renew shop --days 7", "certs renew"] {
        dir.succeeds(line, "Renewed");
        assert_eq!(["root", "shop"].map(days), [365, 7], "{line}");
    }
}

#[test]
fn members_last_as_long_as_their_ca_unless_days_are_given() {
    let dir = Dir::with_certs();
    let ends_with_ca = || {
        let [ca, member] = ["certs/ca.crt", "certs/m1/member.crt"].map(|path| {
            let (_, pem) = x509_parser::pem::parse_x509_pem(dir.read(path).as_bytes()).unwrap();
            pem.parse_x509().unwrap().validity().not_after
        });
        ca == member
    };
    assert!(ends_with_ca());
    dir.succeeds("certs renew m1 --days 365", "Renewed");
    assert!(!ends_with_ca());
    dir.succeeds("certs renew", "Renewed");
    assert!(ends_with_ca());
}

#[test]
fn a_used_name_needs_reissue_while_its_ca_is_trusted() {
    let dir = Dir::with_certs();
    let delete = |name| fs::remove_dir_all(dir.0.path().join("certs").join(name)).unwrap();
    // Release 0.8.0 has kept no record. Any command that issues certificates creates the record.
    fs::remove_file(dir.0.path().join("certs/ca.issued")).unwrap();
    dir.succeeds("certs add --user shop", "Kept certs/shop");
    delete("shop");
    dir.fails("certs add --user billing --user shop", "shop has had a certificate before");
    dir.succeeds("certs add --user billing", "Made certs/billing");
    dir.succeeds("certs add --user shop --reissue", "Made certs/shop");

    delete("shop");
    dir.succeeds("certs create --dir next", "Made a CA");
    dir.write("certs/ca.crt", &(dir.read("certs/ca.crt") + &dir.read("next/ca.crt")));
    dir.write("certs/ca.key", &dir.read("next/ca.key"));
    dir.succeeds("certs renew", "Renewed");
    dir.fails("certs add --user shop", "--reissue");
    dir.write("certs/ca.crt", &dir.read("next/ca.crt"));
    dir.succeeds("certs add --user shop", "Made certs/shop");
    delete("billing");
    dir.fails("certs add --user billing", "--reissue");
}

#[test]
fn a_new_member_gets_the_password_only_if_another_member_has_it() {
    let dir = Dir::with_certs();
    assert!(!dir.0.path().join("certs/m1/password").exists());
    dir.write("certs/m1/password", &dir.read("certs/password"));
    dir.succeeds("certs add m3=https://127.0.0.13:1", "Made certs/m3");
    assert_eq!(dir.read("certs/m3/password"), dir.read("certs/password"));
}

#[test]
fn an_invalid_request_makes_no_file() {
    let dir = Dir::new();
    for (args, error) in [
        ("--user member", "peer ports accept that name"),
        ("--user ../x", "invalid name"),
        ("--user ca.key", "invalid name"),
        ("root=https://a:1", "both a member and a user"),
        ("m1=https://0.0.0.0:1", "wildcard"),
        ("m1=https://a:1 --host a:2379", "neither a DNS name"),
        ("--days 0", "--days must be"),
    ] {
        dir.fails(&format!("certs create {args}"), error);
    }
    dir.fails("certs add --user shop", "etch certs create");
    assert!(dir.is_empty());
}

#[test]
fn files_of_another_ca_are_refused() {
    let dir = Dir::with_certs();
    dir.succeeds("certs create --dir other", "Made a CA");
    for (file, error) in [("root/user.key", "is not the key of"), ("root/user.crt", "another CA")] {
        dir.write(&format!("certs/{file}"), &dir.read(&format!("other/{file}")));
        dir.fails("certs renew", error);
        dir.fails("certs list", error);
    }
    dir.write("certs/m2/ca.crt", &dir.read("other/ca.crt"));
    dir.fails(
        "--certs-dir certs/m2 --check-config",
        "no certificate of certs/m2/ca.crt has signed it",
    );
    dir.write("certs/ca.key", &dir.read("other/ca.key"));
    dir.fails("certs renew m1", "no certificate for ca.key");
}

#[test]
fn a_certs_dir_is_never_ignored_or_weakened() {
    let dir = Dir::with_certs();
    // If `--certs-dir` passes validation, the start fails later, on this invalid election timeout.
    let flag = "--election-timeout=0";
    let key = "election-timeout: 0";
    let passed = "must be >0";
    for (more, error) in [
        ("--client-cert-auth", passed),
        ("ETCD_CERTS_DIR=missing", "open missing"),
        ("ETCD_CERTS_DIR=certs/shop", "has no member.crt"),
        ("--certs-dir=", "is empty"),
        ("--peer-client-cert-auth=false", "replaces --peer-client-cert-auth"),
        ("--peer-cert-allowed-cn=shop", "replaces --peer-cert-allowed-cn"),
        ("--trusted-ca-file=x", "replaces --trusted-ca-file"),
        ("--listen-client-http-urls=http://127.0.0.1:0", "has no TLS"),
        ("--auto-join --name=m1 --initial-cluster=m1=http://127.0.0.11:1", "has no TLS"),
        ("--initial-advertise-peer-urls=https://127.0.0.12:1", "not 127.0.0.12"),
    ] {
        dir.fails(&format!("ETCD_CERTS_DIR=certs/m1 {flag} {more}"), error);
    }
    for (value, error) in [("certs/m1", passed), ("[a]", "file:1: certs-dir"), ("", "is empty")] {
        dir.write("file", &format!("certs-dir: {value}\n{key}"));
        dir.fails("--config-file file", error);
        let log = dir.command("--config-file file").output().unwrap().stderr;
        assert_eq!(String::from_utf8_lossy(&log).contains(passed), error == passed);
    }
    dir.write("file", key);
    dir.fails("ETCD_CERTS_DIR=certs/m1 --config-file file", "beside a configuration file");
    dir.fails(
        "--certs-dir certs/m1 --check-config ETCD_LISTEN_CONSOLE_URLS=http://127.0.0.1:0",
        "use https://",
    );
    dir.write("certs/m1/ca.crt", "");
    dir.fails(&format!("{flag} --certs-dir certs/m1"), "ca.crt");

    let get = "ctl get a --endpoints unixs://none";
    dir.fails(&format!("{get} ETCDCTL_CERTS_DIR=certs"), "has no user.crt or member.crt");
    dir.fails(&format!("{get} ETCDCTL_CERT=root.crt --certs-dir certs/shop"), "replaces --cert");
    dir.fails(&format!("{get},http://127.0.0.1:0 --certs-dir certs/shop"), ":0 has none");
}

#[test]
fn mistakes_get_a_hint() {
    let dir = Dir::new();
    for (line, hint) in [
        ("put a b", "`etch ctl put`?"),
        ("version", "`etch --version`?"),
        ("start", "To start a server, run `etch` without the word `start`."),
        ("cert create", "`etch certs`?"),
        ("--name a --datadir b", "Did you mean --data-dir?"),
        ("--port 1", "Did you mean --listen-client-urls?"),
        ("--election-timeout 1s", "Did you mean --election-timeout=1000?"),
        ("--name a --heartbeat-interval=50ms", "Did you mean --heartbeat-interval=50?"),
        ("ctl delete a", "Did you mean this?\n\tdel\n"),
        ("ctl endpoint heath", "Did you mean this?\n\thealth\n"),
        ("utl snapshot verify broken.db", "unknown command \"verify\""),
        ("ctl get a --prefx", "Did you mean --prefix?"),
        ("ctl top --sort size --endpoints unix://none", "the choices are requests"),
        ("ETCHCTL_USER=a ctl get a --cert= --endpoints unix://none", "ETCHCTL_USER is ignored"),
    ] {
        dir.fails(line, hint);
    }
    dir.succeeds("ETCH_NAME=a --check-config", "the setting is named ETCD_NAME");
}

#[test]
fn the_check_takes_the_variables_of_s3_and_of_tracing_from_the_file() {
    let dir = Dir::new();
    let check = "--check-config --env-file settings";
    let valid = "ETCD_ARCHIVE_URL=s3://bucket\nETCD_ARCHIVE_UNENCRYPTED=true\nAWS_REGION=here\n\
                 AWS_ENDPOINT_URL=https://127.0.0.1:1\nAWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n\
                 ETCD_ENABLE_DISTRIBUTED_TRACING=true\n";
    dir.write("settings", valid);
    dir.succeeds(check, "the configuration is valid");
    dir.write("settings", &format!("{valid}OTEL_EXPORTER_OTLP_HEADERS=a"));
    dir.fails(check, "is not a list of NAME=VALUE");
}

const PATIENCE: Duration = Duration::from_secs(120);

struct Demo(Child, Receiver<String>);

impl Demo {
    fn start(dir: &Dir) -> Self {
        // The members would fail to start if they inherited `ETCD_NAME`.
        let mut command = dir.command("ETCD_NAME=other demo");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (sender, lines) = mpsc::channel();
        let output = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || output.lines().try_for_each(|line| sender.send(line.unwrap())));
        Self(child, lines)
    }

    fn wait_for(&self, is_it: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let line = self.1.recv_timeout(deadline - Instant::now()).unwrap();
            println!("{line}");
            assert!(!line.contains("\"level\""));
            if is_it(&line) {
                return line;
            }
        }
    }

    /// Waits until the member votes with an ID that is not in `old`.
    fn wait_for_new_id(&self, name: &str, old: &str) {
        let votes = |line: &str| {
            ["voter", "leader"].iter().any(|role| line.contains(&format!("{name}: {role}, ID")))
        };
        self.wait_for(|line| votes(line) && !old.contains(line.split_whitespace().nth(3).unwrap()));
    }

    fn enter(&mut self, line: &str) {
        writeln!(self.0.stdin.as_ref().unwrap(), "{line}").unwrap();
    }

    fn interrupt(&mut self) {
        kill_process(Pid::from_child(&self.0), Signal::INT).unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits until the demo's writes have changed the output of the command `get` twice.
fn wait_for_writes(dir: &Dir, get: &str) {
    let deadline = Instant::now() + PATIENCE;
    let mut outputs = BTreeSet::new();
    while outputs.len() < 3 {
        assert!(Instant::now() < deadline, "the demo does not write");
        let output = dir.command(get).output().unwrap();
        outputs.extend(output.status.success().then_some(output.stdout));
    }
}

/// Waits until the demo has a lease, and its first member has a watcher.
fn wait_for_lease_and_watcher(dir: &Dir, get: &str) {
    let leases = get.replace("get --prefix shop/", "lease list");
    let first = get.split([' ', ',']).find(|word| word.starts_with("127.")).unwrap();
    let has_watcher = || {
        let mut stream = TcpStream::connect(first).unwrap();
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        let page = std::io::read_to_string(stream).unwrap();
        page.split_once("\netcd_debugging_mvcc_watcher_total ")
            .is_some_and(|(_, count)| !count.starts_with('0'))
    };
    // A client that has started again leaves a second lease behind, and the election has a watcher too.
    let has_lease = || {
        let output = dir.command(&leases).output().unwrap();
        output.status.success() && !output.stdout.starts_with(b"found 0 leases")
    };
    let deadline = Instant::now() + PATIENCE;
    while !(has_lease() && has_watcher()) {
        assert!(Instant::now() < deadline, "the demo has no lease, or no watcher");
    }
}

#[test]
fn the_demo_repairs_its_members_and_leaves_nothing() {
    let dir = Dir::new();
    let mut early = Demo::start(&dir);
    early.wait_for(|line| line.starts_with("Starting"));
    early.interrupt();
    assert!(dir.is_empty());

    let mut demo = Demo::start(&dir);
    let [get, backup] = ["Keys", "Backup"].map(|label| {
        demo.wait_for(|line| line.starts_with(label)).split_once("etch ").unwrap().1.to_owned()
    });
    let list = get.replace("get --prefix shop/", "member list --command-timeout=60s");
    let founders = String::from_utf8(dir.command(&list).output().unwrap().stdout).unwrap();
    assert_eq!(founders.lines().count(), 3);
    wait_for_writes(&dir, &get);
    wait_for_lease_and_watcher(&dir, &get);
    demo.enter("damage m2");
    while demo
        .wait_for(|line| line.contains("database file") && !line.starts_with(' '))
        .ends_with("try later")
    {
        demo.enter("damage m2");
    }
    demo.wait_for_new_id("m2", &founders);
    demo.enter("wipe m3");
    demo.wait_for_new_id("m3", &founders);
    dir.succeeds(&backup, "");
    // The repair of m2 is still reported after its restart, but the loss of a disk is not a repair.
    demo.enter("stop m2");
    demo.enter("start m2");
    demo.wait_for(|line| line == "Started m2.");
    demo.wait_for_new_id("m2", &founders);
    demo.enter("status");
    demo.enter("help");
    let repair = demo.wait_for(|line| line.contains("replaced its damaged data"));
    assert!(repair.starts_with("m2: "));
    demo.wait_for(|line| {
        assert!(!line.contains("replaced its damaged data"));
        line.starts_with("Type one")
    });
    demo.enter("stop m9");
    demo.wait_for(|line| line == "There is no member m9.");
    demo.enter("stop m1");
    demo.wait_for(|line| line == "m1 is stopped.");
    dir.succeeds(&format!("{get} --command-timeout=60s"), "balance=1000000");
    wait_for_writes(&dir, &get);
    let endpoint = get.split(',').nth(1).unwrap();
    demo.interrupt();
    assert!(dir.is_empty() && TcpStream::connect(endpoint).is_err());
}

#[test]
fn the_demo_allows_editing_and_survives_the_loss_of_most_and_of_all_members() {
    let dir = Dir::new();
    let mut demo = Demo::start(&dir);
    let keys = demo.wait_for(|line| line.starts_with("Keys"));
    let get = format!("{} --command-timeout=60s", keys.split_once("etch ").unwrap().1);
    let get_as_root = format!("{get} --user root:demo --dial-timeout=60s");
    demo.enter("edit");
    demo.wait_for(|line| line.starts_with("Authentication is on"));
    dir.expect(&get, false, "user name is empty");
    // Stop m2 first, so that m1 cannot rejoin in between.
    for command in ["stop m2", "wipe m1", "wipe m2"] {
        demo.enter(command);
    }
    demo.wait_for(|line| line.contains("type `recover`"));
    // The recovery is refused until m3 has noticed that it has no leader.
    demo.enter("recover");
    while demo
        .wait_for(|line| line.starts_with("Error") || line.starts_with("Recovered"))
        .starts_with("Error")
    {
        demo.enter("recover");
    }
    dir.succeeds(&get_as_root, "balance=1000000");
    demo.enter("restore");
    demo.enter("help");
    demo.wait_for(|line| line.starts_with("Type one"));
    dir.succeeds(&get_as_root, "balance=1000000");
    wait_for_writes(&dir, &get_as_root);
    demo.interrupt();
}
