//! A cluster leaves no thread, descriptor or file behind. This is a program with one test, since it counts the threads and
//! descriptors of the whole process.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use etch_server::{Cluster, End, Server, StartError};

/// The names of the threads that are not exiting, and the targets of the open descriptors.
fn resources() -> (Vec<String>, BTreeSet<String>) {
    const PF_EXITING: u64 = 4;
    let entries = |dir| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    // A thread that was joined is still listed for a moment.
    let live = |stat: String| {
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
        let flags: u64 = rest.split_whitespace().nth(6)?.parse().ok()?;
        (flags & PF_EXITING == 0).then(|| name.to_owned())
    };
    let threads =
        entries("/proc/self/task").filter_map(|task| fs::read_to_string(task.join("stat")).ok());
    let files = entries("/proc/self/fd").filter_map(|fd| fs::read_link(fd).ok());
    (threads.filter_map(live).collect(), files.map(|file| file.display().to_string()).collect())
}

/// Runs a workload that makes the members start every kind of thread.
async fn work(cluster: &mut Cluster) {
    let client = cluster.member(0).unwrap().client().await.unwrap();
    let url = cluster.client_urls()[0].clone();
    cluster.stop_member(2).unwrap();
    for number in 0..100 {
        client.put(format!("key{number}"), "value").await.unwrap();
    }
    // The restarted member is far enough behind to receive a snapshot.
    cluster.start_member(2).unwrap();
    cluster.member(2).unwrap().wait_ready(Duration::from_secs(60)).unwrap();
    client.defragment(&url).await.unwrap();
    client.hash_kv(&url, 0).await.unwrap();
    // Restarting a running member simulates a crash while a client is connected.
    cluster.start_member(0).unwrap();
    // A password hash cannot be interrupted, and is still running when the cluster is dropped.
    let client = cluster.member(1).unwrap().client().await.unwrap();
    let adding = tokio::spawn(async move { client.user_add("shop", "secret").await });
    while !adding.is_finished() && !resources().0.iter().any(|thread| thread == "password") {
        tokio::task::yield_now().await;
    }
}

/// The response to a request without a body.
fn http(method: &str, url: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    write!(stream, "{method} {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timeout: {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A server with `--auto-join` is stopped while it waits, and dropped after it has founded a cluster.
fn auto_join_leaves_nothing() {
    // Borrow a port from a cluster, which keeps the ports of its stopped member reserved.
    let mut lender = Cluster::start(1).unwrap();
    lender.stop_member(0).unwrap();
    let before = resources();
    let peer = &lender.client_urls()[0];
    let flags = [
        "--auto-join",
        "--name=a",
        &format!("--initial-cluster=a={peer}"),
        &format!("--data-dir={}/a", lender.dir().display()),
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        "--log-level=fatal",
    ];
    let server = Server::start(flags).unwrap();
    let get = |path| http("GET", &server.client_urls()[0], path);
    until("it waits", || get("/readyz").contains("[-]auto_join failed: empty"));
    assert!(get("/livez").starts_with("HTTP/1.1 200"));
    assert!(get("/metrics").contains("etch_join_state{state=\"empty\"} 1"));
    assert!(http("GET", peer, "/members").starts_with("HTTP/1.1 503"));
    assert_eq!(server.wait_ready(Duration::ZERO), Err(StartError::Timeout));
    assert_eq!(server.stop(), Ok(End::Stopped));
    assert_eq!(resources(), before);

    let server = Server::start(flags).unwrap();
    // Retry, since `/etch/init` is refused until the member has found itself empty, and if a probe
    // times out.
    until("it founds", || http("POST", peer, "/etch/init").starts_with("HTTP/1.1 200"));
    server.wait_ready(Duration::from_secs(60)).unwrap();
    assert!(http("POST", peer, "/etch/init").starts_with("HTTP/1.1 409"));
    drop(server);
    assert_eq!(resources(), before);
}

#[test]
fn nothing_is_left() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    // The first runtime of a process opens a pipe for signals, which stays.
    drop(runtime());
    let before = resources();
    let logs = tempfile::tempdir().unwrap();
    let access_log = format!("--access-log={}/access", logs.path().display());
    let flags = [
        &access_log,
        "--memory-limit=4000000000",
        "--snapshot-count=10",
        "--snapshot-catchup-entries=1",
        "--bcrypt-cost=13",
    ];
    let mut cluster = Cluster::with_flags(3, flags).unwrap();
    runtime().block_on(work(&mut cluster));
    let dir = cluster.dir().to_owned();
    assert!(resources().0.iter().any(|thread| thread == "wal"));
    drop(cluster);
    assert_eq!(resources(), before);
    assert!(!dir.exists());

    // Both flags make startup fail after the data is recovered. The second fails after a thread has
    // started.
    for flag in ["--auth-token=jwt,sign-method=RS256", "--limits-file=/nowhere"] {
        let failed = Cluster::with_flags(1, [&access_log, flag]);
        assert!(matches!(failed, Err(StartError::Failed(_) | StartError::Flags(_))), "{flag}");
        assert_eq!(resources(), before, "{flag}");
    }

    auto_join_leaves_nothing();
}
