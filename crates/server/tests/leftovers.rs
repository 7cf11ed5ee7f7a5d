//! A cluster leaves no thread, descriptor or file behind. This is a program with one test, since it counts the threads and
//! descriptors of the whole process.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use etch_server::{Cluster, StartError};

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

/// Has the members start each kind of thread that they have.
async fn work(cluster: &mut Cluster) {
    let client = cluster.member(0).unwrap().client().await.unwrap();
    let url = cluster.client_urls()[0].clone();
    cluster.stop_member(2).unwrap();
    for number in 0..100 {
        client.put(format!("key{number}"), "value").await.unwrap();
    }
    // It gets a snapshot.
    cluster.start_member(2).unwrap();
    cluster.member(2).unwrap().wait_ready(Duration::from_secs(60)).unwrap();
    client.defragment(&url).await.unwrap();
    client.hash_kv(&url, 0).await.unwrap();
    // A crash of a member that has a client.
    cluster.start_member(0).unwrap();
    // A password hash cannot be interrupted, and is still running when the cluster is dropped.
    let client = cluster.member(1).unwrap().client().await.unwrap();
    let adding = tokio::spawn(async move { client.user_add("shop", "secret").await });
    while !adding.is_finished() && !resources().0.iter().any(|thread| thread == "password") {
        tokio::task::yield_now().await;
    }
}

#[test]
fn nothing_is_left() {
    let runtime = || tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    // The first runtime of a process opens a pipe for signals, which stays.
    drop(runtime());
    let (before, logs) = (resources(), tempfile::tempdir().unwrap());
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

    // These fail after the data is recovered, the second also after a thread was started.
    for flag in ["--auth-token=jwt,sign-method=RS256", "--limits-file=/nowhere"] {
        let failed = Cluster::with_flags(1, [&access_log, flag]);
        assert!(matches!(failed, Err(StartError::Failed(_) | StartError::Flags(_))), "{flag}");
        assert_eq!(resources(), before, "{flag}");
    }
}
