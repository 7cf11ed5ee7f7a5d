//! The library as another program uses it.

use std::error::Error as _;
use std::fs;
use std::io;
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::Duration;

use etch_server::{Cluster, End, Fatal, LogLevel, Server, StartError};

const LONG: Duration = Duration::from_secs(60);

fn address(url: &str) -> &str {
    url.trim_start_matches("http://")
}

fn flags(dir: &tempfile::TempDir, more: &[&str]) -> Vec<String> {
    let data_dir = format!("--data-dir={}", dir.path().display());
    let own = [
        &data_dir,
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--log-level=fatal",
    ];
    own.iter().chain(more).map(|flag| flag.to_string()).collect()
}

#[tokio::test]
async fn a_write_survives_a_drop_without_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(flags(&dir, &[])).unwrap();
    server.client().await.unwrap().put("color", "blue").await.unwrap();
    drop(server);
    let server = Server::start(flags(&dir, &[])).unwrap();
    let answer = server.client().await.unwrap().get("color").await.unwrap();
    assert_eq!(answer.kvs[0].value, "blue");
}

#[tokio::test]
async fn a_server_on_port_0_advertises_the_port_of_each_start() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let server = Server::start(flags(&dir, &[])).unwrap();
        let list = server.client().await.unwrap().member_list().await.unwrap();
        assert_eq!(list.members[0].client_ur_ls, server.client_urls());
    }
}

#[test]
fn wrong_flags_are_errors_and_store_nothing() {
    let dir = tempfile::tempdir().unwrap();
    for (flag, text) in [
        ("--colour=blue", "flag provided but not defined: -colour"),
        ("--version", "--help, --version and --check-config start no server"),
        ("--election-timeout=0", "--election-timeout must be >0 (set to 0ms)"),
        #[cfg(feature = "archive")]
        ("--archive-url=/a", "--archive-url must be s3://BUCKET/PREFIX or file:///DIRECTORY"),
        #[cfg(not(feature = "archive"))]
        ("--archive-url=/a", "--archive-url needs the Cargo feature \"archive\" of etch-server"),
        #[cfg(not(feature = "pprof"))]
        ("--enable-pprof", "--enable-pprof needs the Cargo feature \"pprof\" of etch-server"),
    ] {
        let error = Server::start(flags(&dir, &[flag])).unwrap_err();
        assert_eq!(error, StartError::Flags(text.into()));
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    assert!(matches!(Cluster::start(0), Err(StartError::Flags(_))));
}

#[test]
fn a_port_in_use_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let flags = flags(&dir, &[&format!("--listen-client-urls=http://{address}")]);
    let text = format!("listen tcp {address}: bind: address already in use");
    let error = Server::start(flags).unwrap_err();
    assert!(matches!(error, StartError::AddressInUse(_)) && error.to_string() == text, "{error:?}");
    let source = error.source().and_then(|source| source.downcast_ref());
    assert_eq!(source.map(io::Error::kind), Some(io::ErrorKind::AddrInUse));
}

#[test]
fn damaged_data_is_told_from_other_failures() {
    let dir = tempfile::tempdir().unwrap();
    let start = |more| Server::start(flags(&dir, more));
    assert!(matches!(start(&["--wal-dir=/dev/null/wal"]), Err(StartError::Failed(_))));
    start(&[]).unwrap().wait_ready(LONG).unwrap();
    fs::write(dir.path().join("member/snap/db"), [0xff; 1 << 15]).unwrap();
    assert!(matches!(start(&[]), Err(StartError::Damaged(why)) if why.source().is_some()));
}

#[test]
fn the_host_receives_the_whole_log_even_if_its_callback_panics() {
    let dir = tempfile::tempdir().unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    let output = format!("--log-outputs={}", file.path().display());
    let (sender, lines) = mpsc::channel();
    let builder = Server::builder(flags(&dir, &["--log-level=info", &output]));
    let builder = builder.on_log(move |level, line| {
        sender.send((level, line.to_owned())).unwrap();
        assert!(!line.contains("ready to serve client requests"));
    });
    let server = builder.start().unwrap();
    server.wait_ready(LONG).unwrap();
    assert_eq!(server.stop(), Ok(End::Stopped));
    let lines = Vec::from_iter(lines.try_iter());
    let written = fs::read_to_string(file).unwrap();
    assert_eq!(lines.len(), written.lines().count());
    assert!(lines.contains(&(LogLevel::Info, written.lines().last().unwrap().into())));
}

#[test]
fn a_member_without_a_quorum_is_not_ready_and_can_be_stopped() {
    let mut cluster = Cluster::start(2).unwrap();
    cluster.stop_member(0).unwrap();
    cluster.start_member(1).unwrap();
    let member = cluster.member(1).unwrap();
    assert_eq!(member.wait_ready(Duration::ZERO), Err(StartError::Timeout));
    member.stopper().stop();
    assert_eq!(member.wait_ready(LONG), Err(StartError::Ended(End::Stopped)));
    assert_eq!(member.wait(), Ok(End::Stopped));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_of_the_storage_is_a_value_and_ends_the_service() {
    let cluster = Cluster::with_flags(1, ["--log-level=fatal"]).unwrap();
    let member = cluster.member(0).unwrap();
    let client = cluster.client().await.unwrap();
    client.put("color", "blue").await.unwrap();
    fs::remove_file(cluster.dir().join("m0/member/snap/db")).unwrap();
    let fatal = member.wait().unwrap_err();
    assert!(matches!(&fatal, Fatal::Storage(why) if why.contains("snap/db")), "{fatal}");
    let put =
        tokio::time::timeout(Duration::from_secs(1), async { client.put("color", "red").await });
    assert!(!matches!(put.await, Ok(Ok(_))));
    // The server is not dropped: it closes its ports by itself.
    while TcpStream::connect(address(&cluster.client_urls()[0])).is_ok() {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_ends() {
    let cluster = Cluster::with_flags(3, ["--strict-reconfig-check=false"]).unwrap();
    let client = cluster.member(0).unwrap().client().await.unwrap();
    let members = client.member_list().await.unwrap().members;
    client.member_remove(members.iter().find(|m| m.name == "m2").unwrap().id).await.unwrap();
    assert_eq!(cluster.member(2).unwrap().wait(), Ok(End::Removed));
}
