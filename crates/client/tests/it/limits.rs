//! Timeouts and leaks: a lost leader, a server that stops within a response, a paused process, counts of streams and
//! tasks.

use std::time::Duration;

use crate::common::{Kind, LIMIT, Mode, Proxy, Server, each, run, until};
use etch_client::{Client, Config, Error, EtcdError, HasHeader};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[test]
fn a_lost_leader_is_told_to_who_requires_one_and_to_nobody_else() {
    for kind in Kind::all() {
        run(async {
            let quick = ["--heartbeat-interval=50", "--election-timeout=500"];
            let server = Server::start_with(kind, &quick).await;
            let client = server.client().await;
            let strict = client.with_require_leader();
            let mut told = strict.watch("a").await.expect("watch");
            let mut untold = client.watch("a").await.expect("watch");
            let lease = client.lease_grant(60).await.expect("grant").id;
            let mut kept = strict.lease_keep_alive(lease).await.expect("kept");
            // Add a second voter that never starts, so that the cluster loses its quorum and then
            // its leader.
            client.member_add(["http://127.0.0.1:9"]).await.expect("added");
            let error = told.next().await.expect("an end").expect_err("no leader");
            assert!(error.is(EtcdError::NoLeader), "{kind:?}: {error:?}");
            assert!(told.next().await.is_none());
            let error = kept.lost().await;
            assert!(error.is(EtcdError::NoLeader), "{kind:?}: {error:?}");
            let error = strict.put("a", "1").await.expect_err("no leader");
            assert!(error.is(EtcdError::NoLeader), "{kind:?}: {error:?}");
            client.get("a").serializable().await.expect("from its own state");
            let waiting = tokio::time::timeout(Duration::from_millis(100), untold.next()).await;
            assert!(waiting.is_err(), "{kind:?}: {waiting:?}");
        });
    }
}

#[test]
fn a_server_that_stops_in_mid_reply_holds_nobody_up() {
    each(async |server| {
        let proxy = Proxy::start(server.address()).await;
        // The dial timeout is chosen so that a call that waited for it on each of 100 attempts
        // would exceed the test's timeout.
        let config = Config::new([proxy.endpoint.as_str()])
            .dial_timeout(LIMIT / 80)
            .dial_keep_alive_time(Duration::from_millis(500))
            .dial_keep_alive_timeout(Duration::from_secs(2));
        let client = Client::connect(config).await.expect("a client");
        client.put("a", vec![b'x'; 300 << 10]).await.expect("put");
        let mut watch = client.watch("w").await.expect("watch");

        proxy.set(Mode::Halve);
        // The call times out before keepalive pings detect the dead connection.
        let late = client.get("a").timeout(Duration::from_secs(1)).await;
        assert_eq!(late.expect_err("half an answer"), Error::Deadline { sent: true });
        // A call without a timeout waits until keepalive pings detect the dead connection. A read
        // is then retried, and a write is not.
        let read = client.get("a").await.expect_err("nobody left");
        assert!(matches!(read, Error::NoEndpoint(_)), "{read:?}");

        proxy.set(Mode::Pass);
        client.get("a").await.expect("get");
        proxy.set(Mode::Halve);
        let write = client.put("a", "2").prev_kv().await.expect_err("half an answer");
        assert!(matches!(write, Error::Unknown(_)), "{write:?}");
        proxy.set(Mode::Pass);
        let answer = client.get("a").await.expect("get");
        assert_eq!((&answer.kvs[0].value[..], answer.kvs[0].version), (&b"2"[..], 2));

        // An interrupted range stream ends with an error, so it cannot be mistaken for a complete
        // result.
        client.put("b", vec![b'x'; 1 << 20]).await.expect("put");
        let mut pieces = client.get("").from_key().stream();
        proxy.set(Mode::Halve);
        let mut ended = None;
        while let Some(piece) = pieces.next().await {
            ended = piece.err();
        }
        assert!(ended.is_some_and(|e| matches!(e, Error::Unknown(_) | Error::NoEndpoint(_))));

        // The watch has survived all the broken connections.
        proxy.set(Mode::Pass);
        client.put("w", "1").await.expect("put");
        let event = watch.next().await.expect("goes on").expect("no error");
        assert_eq!(event.events[0].kv.as_ref().expect("a key").value, "1");
    });
}

/// Sends an HTTP GET to the server's client port, and returns the raw response.
async fn page(address: &str, path: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.expect("connected");
    let request = format!("GET {path} HTTP/1.0\r\nHost: x\r\n\r\n");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("read");
    text
}

/// Sums the values of all Prometheus series whose names begin with `name`.
fn sum(page: &str, name: &str) -> i64 {
    let series = page.lines().filter(|line| line.starts_with(name));
    series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as i64
}

/// Whether the server has neither streams nor watches nor calls under way.
fn nothing_runs(page: &str) -> bool {
    sum(page, "etcd_debugging_mvcc_watcher_total") == 0
        && sum(page, "etcd_debugging_mvcc_watch_stream_total") == 0
        && sum(page, "grpc_server_started_total") == sum(page, "grpc_server_handled_total")
}

/// The metrics that `nothing_runs` reads.
fn counts(page: &str) -> String {
    let told = ["etcd_debugging_mvcc_watch", "grpc_server_started", "grpc_server_handled"];
    let line = |line: &&str| told.iter().any(|t| line.starts_with(t)) && !line.ends_with(" 0");
    page.lines().filter(line).collect::<Vec<_>>().join("\n")
}

#[test]
fn nothing_is_left_on_either_side() {
    each(async |server| {
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        let proxy = Proxy::start(server.address()).await;
        let client = crate::common::client(&proxy.endpoint).await;
        client.put("a", vec![b'x'; 100 << 10]).await.expect("put");
        until("the first client's tasks are gone", || async { proxy.open() == 1 }).await;
        let quiet = tasks();
        let lease = client.lease_grant(600).await.expect("grant").id;
        for round in 0..30 {
            let watch = client.watch("a").rev(1).await.expect("watch");
            let kept = client.lease_keep_alive(lease).await.expect("kept");
            let mut pieces = client.get("").from_key().stream();
            let _ = tokio::time::timeout(Duration::from_micros(50), pieces.next()).await;
            let snapshot = client.snapshot().await.expect("snapshot");
            // Vary the timeout, so that calls are dropped before they are sent, in flight, and
            // after the response.
            let soon = Duration::from_micros(100 * round);
            let _ = tokio::time::timeout(soon, client.put("b", round.to_string())).await;
            let _ = tokio::time::timeout(soon, client.watch("b")).await;
            let _ = tokio::time::timeout(soon, client.lease_keep_alive(lease)).await;
            let _ = client.get("a").timeout(soon).await;
            if round % 10 == 9 {
                proxy.cut_once().await;
            }
            drop((watch, kept, pieces, snapshot));
        }
        client.get("a").await.expect("get");
        until("our tasks are gone", || async { tasks() <= quiet }).await;
        let mut seen = String::new();
        for _ in 0..1000 {
            seen = page(server.address(), "/metrics").await;
            assert!(seen.contains("grpc_server_started_total"), "{seen}");
            if nothing_runs(&seen) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(nothing_runs(&seen), "{:?}: {}", server.kind, counts(&seen));
        assert_eq!(proxy.open(), 1);
    });
}

/// A process that was paused for longer than its lease's TTL learns at once that the lease is lost.
/// The process's watch continues.
#[test]
fn who_was_asleep_for_too_long_is_told_at_once() {
    each(async |server| {
        let client = server.client().await;
        let session =
            etch_client::concurrency::Session::new(&client).ttl(1).await.expect("session");
        let mut watch = client.watch("a").await.expect("watch");
        let at = client.put("a", "1").lease(session.lease()).await.expect("put").revision();
        watch.next().await.expect("goes on").expect("an event");
        // Every thread of this runtime sleeps, as in a process that is stopped.
        let other = server.client().await;
        let asleep = |_| std::thread::sleep(Duration::from_millis(3500));
        let sleepers: Vec<_> =
            (0..crate::common::THREADS).map(|n| tokio::spawn(async move { asleep(n) })).collect();
        for sleeper in sleepers {
            sleeper.await.expect("slept");
        }
        let told = tokio::time::timeout(Duration::from_secs(2), session.lost()).await;
        let told = told.expect("told at once");
        assert!(matches!(told, Error::LeaseLost(_)), "{told:?}");
        let gone = watch.next().await.expect("goes on").expect("no error");
        assert!(gone.events[0].kv.as_ref().expect("a key").mod_revision > at);
        assert_eq!(other.get("a").await.expect("get").count, 0);
    });
}

/// A download outlives its endpoint, and is then the only call on its connection.
#[test]
fn the_last_call_of_a_connection_still_has_pings() {
    run(async {
        let server = crate::common::Mock::start(async |mut call| {
            call.say(&etch_client::pb::SnapshotResponse::default());
            std::future::pending::<()>().await;
        })
        .await;
        let proxy = Proxy::start(server.endpoint.trim_start_matches("http://")).await;
        let config = Config::new([proxy.endpoint.as_str()])
            .dial_keep_alive_time(Duration::from_millis(500))
            .dial_keep_alive_timeout(Duration::from_secs(2));
        let client = Client::connect(config).await.expect("a client");
        let mut snapshot = client.snapshot().await.expect("a snapshot");
        drop(client);
        proxy.set(Mode::Hang);
        snapshot.read_to_end(&mut Vec::new()).await.expect_err("the server is silent");
    });
}
