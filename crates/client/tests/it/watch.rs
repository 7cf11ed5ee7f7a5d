//! Tests of watches: past and live events, resuming, shared streams, slow readers and cancellation.

use std::time::Duration;

use crate::common::{Mock, Mode, Proxy, each, run, until};
use etch_client::{
    Client, Config, Error, EtcdError, Event, EventType, HasHeader, KeyValue, Overflow, WatchStream,
    pb,
};

/// Reads at least `count` events, and returns their values.
async fn values(watch: &mut WatchStream, count: usize) -> Vec<String> {
    let mut out = Vec::new();
    while out.len() < count {
        let response = watch.next().await.expect("goes on").expect("no error");
        for event in response.events {
            let value = event.kv.expect("a key").value;
            out.push(String::from_utf8(value.to_vec()).expect("text"));
        }
    }
    out
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|n| n.to_string()).collect()
}

#[test]
fn history_then_live_with_each_option() {
    each(async |server| {
        let client = server.client().await;
        let first = client.put("w/a", "0").await.expect("put").revision();
        client.put("w/b", "1").await.expect("put");
        let mut all = client.watch("w/").prefix().rev(first).prev_kv().await.expect("watch");
        let mut live = client.watch("w/a").await.expect("watch");
        let mut deletes = client.watch("w/").prefix().no_put().await.expect("watch");
        let mut puts = client.watch("w/").prefix().no_delete().await.expect("watch");
        client.put("w/a", "2").await.expect("put");
        client.delete("w/b").await.expect("delete");
        let mut history = Vec::new();
        while history.len() < 4 {
            history.extend(all.next().await.expect("goes on").expect("no error").events);
        }
        let puts_of = |e: &etch_client::Event| e.kv.as_ref().map(|kv| kv.value.clone());
        let values_of: Vec<_> = history.iter().take(3).filter_map(puts_of).collect();
        assert_eq!(values_of, ["0", "1", "2"]);
        assert_eq!(history[3].r#type(), EventType::Delete);
        assert_eq!(history[3].prev_kv.as_ref().expect("before").value, "1");
        assert_eq!(values(&mut live, 1).await, ["2"]);
        assert_eq!(values(&mut puts, 1).await, ["2"]);
        let gone = deletes.next().await.expect("goes on").expect("no error");
        assert_eq!(gone.events[0].r#type(), EventType::Delete);
        let both =
            client.txn().then(etch_client::put("w/x", "3")).then(etch_client::put("w/y", "4"));
        both.await.expect("txn");
        let response = all.next().await.expect("goes on").expect("no error");
        assert_eq!(response.events.len(), 2, "one revision comes in one response");
    });
}

#[test]
fn resumes_without_loss_or_doubling_when_connections_break() {
    each(async |server| {
        let direct = server.client().await;
        let proxy = Proxy::start(server.address()).await;
        let client = crate::common::client(&proxy.endpoint).await;
        let mut watches = Vec::new();
        for _ in 0..20 {
            watches.push(client.watch("r/").prefix().await.expect("watch"));
        }
        for round in 0..5 {
            for n in 0..20 {
                let number = round * 20 + n;
                direct.put(format!("r/{n}"), number.to_string()).await.expect("put");
                if n == 10 {
                    proxy.cut_once().await;
                }
            }
        }
        for watch in &mut watches {
            assert_eq!(values(watch, 100).await, numbers(0..100));
        }
    });
}

#[test]
fn resumes_after_the_server_was_killed_and_started_again() {
    each(async |mut server| {
        let client = server.client().await;
        let mut watch = client.watch("k").await.expect("watch");
        client.put("k", "0").await.expect("put");
        assert_eq!(values(&mut watch, 1).await, ["0"]);
        server.kill();
        server.spawn();
        server.wait().await;
        let writer = server.client().await;
        writer.put("k", "1").await.expect("put");
        writer.put("k", "2").await.expect("put");
        assert_eq!(values(&mut watch, 2).await, ["1", "2"]);
    });
}

#[test]
fn a_watch_ends_when_its_server_has_lost_its_data() {
    each(async |mut server| {
        let client = server.client().await;
        client.put("k", "0").await.expect("put");
        let mut all = client.watch("").prefix().await.expect("watch");
        let mut future = client.watch("k").rev(100).await.expect("watch");
        client.put("k", "1").await.expect("put");
        assert_eq!(values(&mut all, 1).await, ["1"]);
        server.wipe().await;
        assert_eq!(all.next().await, Some(Err(Error::RevisionFell { seen: 3, found: 1 })));
        assert_eq!(future.next().await, Some(Err(Error::RevisionFell { seen: 2, found: 1 })));

        let mut again = client.watch("k").await.expect("watch");
        client.put("k", "2").await.expect("put");
        assert_eq!(values(&mut again, 1).await, ["2"]);
    });
}

/// The watch resumes at a member that lags. Only the third linearizable read shows a lower revision:
/// the first read fails, and the second has the revision that the watch has seen.
#[test]
fn only_a_linearizable_read_shows_that_data_is_lost() {
    run(async {
        let header = |revision| Some(pb::ResponseHeader { revision, ..Default::default() });
        let answered = std::sync::Arc::new(tokio::sync::Notify::new());
        let reads = answered.clone();
        let (go_on, gate) = tokio::sync::watch::channel(false);
        let server = Mock::start(move |mut call| {
            let (answered, mut gate) = (reads.clone(), gate.clone());
            async move {
                if call.head.uri.path().ends_with("/Range") {
                    assert!(
                        !call.next::<pb::RangeRequest>().await.expect("a request").serializable
                    );
                    if call.number == 2 {
                        return call.end(8, "etcdserver: too many requests");
                    }
                    let header = header(if call.number == 3 { 9 } else { 8 });
                    call.say(&pb::RangeResponse { header, ..Default::default() });
                    call.end(0, "");
                    return answered.notify_one();
                }
                call.next::<pb::WatchRequest>().await.expect("a request");
                let header = header(if call.number == 0 { 9 } else { 5 });
                call.say(&pb::WatchResponse { header, created: true, ..Default::default() });
                match call.number {
                    0 => {}
                    1 => drop(gate.wait_for(|is_open| *is_open).await),
                    _ => drop(call.next::<pb::WatchRequest>().await),
                }
                call.end_without_status();
            }
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        let mut watch = client.watch("a").await.expect("watch");
        answered.notified().await;
        let early = tokio::time::timeout(Duration::from_millis(100), watch.next()).await;
        assert!(early.is_err(), "{early:?}");
        go_on.send_replace(true);
        assert_eq!(watch.next().await, Some(Err(Error::RevisionFell { seen: 9, found: 8 })));
    });
}

/// When etcd is stopped, it ends its streams over TLS without a gRPC status. The client must reopen
/// such a stream.
#[test]
fn a_stream_that_ends_without_a_status_is_opened_again() {
    run(async {
        let server = Mock::start(async |mut call| {
            let request: pb::WatchRequest = call.next().await.expect("a request");
            let Some(pb::watch_request::RequestUnion::CreateRequest(create)) =
                request.request_union
            else {
                panic!("not a watch")
            };
            let revision = 5 + call.number as i64;
            assert_eq!(create.start_revision, if call.number == 0 { 0 } else { revision + 1 });
            let header = Some(pb::ResponseHeader { revision, ..Default::default() });
            call.say(&pb::WatchResponse { header, created: true, ..Default::default() });
            let kv = KeyValue { mod_revision: revision + 1, ..Default::default() };
            let event = Event { kv: Some(kv), ..Default::default() };
            call.say(&pb::WatchResponse { header, events: vec![event], ..Default::default() });
            call.end_without_status();
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        let mut watch = client.watch("a").await.expect("watch");
        for revision in 6..9 {
            let response = watch.next().await.expect("goes on").expect("no error");
            assert_eq!(response.events[0].kv.as_ref().expect("a key").mod_revision, revision);
        }
    });
}

#[test]
fn compaction_while_away_is_told_with_its_revision() {
    each(async |server| {
        let direct = server.client().await;
        let proxy = Proxy::start(server.address()).await;
        let client = crate::common::client(&proxy.endpoint).await;
        let mut watch = client.watch("c").await.expect("watch");
        proxy.set(Mode::Cut);
        until("the connection is cut", || async { proxy.open() == 0 }).await;
        direct.put("c", "0").await.expect("put");
        direct.put("c", "1").await.expect("put");
        let last = direct.put("c", "2").await.expect("put").revision();
        direct.compact(last).await.expect("compact");
        proxy.set(Mode::Pass);
        let error = watch.next().await.expect("an error").expect_err("compacted");
        assert_eq!(error, Error::Compacted { revision: last });
        assert!(error.is(EtcdError::Compacted));
        assert!(watch.next().await.is_none());
    });
}

#[test]
fn a_slow_reader_waits_without_losing_or_holding_others() {
    each(async |server| {
        let client = server.client().await;
        let mut slow = client.watch("s").buffer(4, Overflow::Wait).await.expect("watch");
        let mut failing = client.watch("s").buffer(4, Overflow::Fail).await.expect("watch");
        let mut quick = client.watch("s").await.expect("watch");
        for n in 0..50 {
            client.put("s", n.to_string()).await.expect("put");
            assert_eq!(values(&mut quick, 1).await, [n.to_string()]);
        }
        assert_eq!(values(&mut slow, 50).await, numbers(0..50));
        client.put("s", "50").await.expect("put");
        assert_eq!(values(&mut slow, 1).await, ["50"]);
        let mut seen = 0;
        let error = loop {
            match failing.next().await.expect("goes on") {
                Ok(response) => seen += response.events.len(),
                Err(error) => break error,
            }
        };
        assert_eq!((error, seen), (Error::SlowConsumer, 4));
    });
}

#[test]
fn progress_on_request() {
    each(async |server| {
        let client = server.client().await;
        let mut watch = client.watch("p").await.expect("watch");
        let revision = client.put("elsewhere", "1").await.expect("put").revision();
        client.request_progress().await.expect("asked");
        let response = watch.next().await.expect("goes on").expect("no error");
        assert!(response.is_progress());
        assert_eq!(response.header.revision, revision);
    });
}

#[test]
fn large_responses_are_joined() {
    each(async |server| {
        let client = server.client().await;
        let first = client.put("f", "").await.expect("put").revision();
        let mut txn = client.txn();
        for n in 0..10 {
            txn = txn.then(etch_client::put(format!("f/{n}"), vec![b'x'; 100 << 10]));
        }
        txn.await.expect("txn");
        for n in 0..3 {
            client.put(format!("f/{n}"), vec![b'y'; 1 << 20]).await.expect("put");
        }
        let mut watch = client.watch("f").prefix().rev(first + 1).await.expect("watch");
        let mut events = Vec::new();
        while events.len() < 13 {
            events.extend(watch.next().await.expect("goes on").expect("no error").events);
        }
        let revisions: Vec<i64> =
            events.iter().map(|e| e.kv.as_ref().expect("a key").mod_revision - first).collect();
        assert_eq!(revisions, [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 2, 3, 4]);
    });
}

#[test]
fn what_cannot_be_watched_is_refused() {
    each(async |server| {
        let client = server.client().await;
        let error = client.watch("b").range("a").await.expect_err("an empty range");
        assert!(
            matches!(&error, Error::Refused(r) if r.message.contains("range is empty")),
            "{error:?}"
        );
        let config = Config::new([crate::common::server::closed_endpoint()])
            .dial_timeout(Duration::from_millis(200));
        let alone = Client::connect(config).await.expect("a client");
        let error = alone.watch("a").await.expect_err("nobody there");
        assert!(matches!(error, Error::NoEndpoint(_)), "{error:?}");
        let late = alone.watch("a").timeout(Duration::from_millis(20)).await.err();
        assert!(matches!(late, Some(Error::NoEndpoint(_))), "{late:?}");
    });
}

/// Simulates a member that has restarted without a quorum: the member refuses the old auth token,
/// and logins fail for a while.
#[test]
fn a_watch_outlives_a_login_that_fails_for_a_while() {
    run(async {
        let server = Mock::start(async |mut call| match call.number {
            2 => call.end(14, "etcdserver: no leader"),
            0 | 4 => {
                call.say(&pb::AuthenticateResponse { token: "t".into(), ..Default::default() });
                call.end(0, "");
            }
            number => {
                call.next::<pb::WatchRequest>().await.expect("a request");
                let mut created = pb::WatchResponse { created: true, ..Default::default() };
                if number < 5 {
                    created.canceled = true;
                    created.cancel_reason = "etcdserver: invalid auth token".into();
                }
                call.say(&created);
                // Keep the call open until the client ends the stream.
                call.next::<pb::WatchRequest>().await;
            }
        })
        .await;
        let mut config = Config::new([server.endpoint.as_str()]).user("alice", "a");
        config.max_unary_retries = 1;
        let client = Client::connect(config).await.expect("a client");
        drop(client.watch("a").await.expect("a watch"));
    });
}

/// Two endpoints lead to one mock server, which refuses each stream as a learner would and then
/// accepts the retry.
#[test]
fn streams_are_opened_elsewhere_than_at_a_learner() {
    run(async {
        const REFUSED: &str = "etcdserver: rpc not supported for learner";
        let server = Mock::start(async |mut call| match call.number {
            0 => {
                call.next::<pb::WatchRequest>().await.expect("a request");
                call.end(9, REFUSED);
            }
            2 => call.end(9, REFUSED),
            1 => {
                call.next::<pb::WatchRequest>().await.expect("a request");
                call.say(&pb::WatchResponse { created: true, ..Default::default() });
                // Keep the call open until the client ends the stream.
                call.next::<pb::WatchRequest>().await;
            }
            _ => {
                let kvs = vec![KeyValue::default()];
                let range_response = Some(pb::RangeResponse { kvs, ..Default::default() });
                call.say(&pb::RangeStreamResponse { range_response });
                call.end(0, "");
            }
        })
        .await;
        let address = server.endpoint.trim_start_matches("http://");
        let client = Client::connect([server.endpoint.as_str(), address]).await.expect("a client");
        let _watch = client.watch("a").await.expect("a watch");
        let piece = client.get("a").prefix().stream().next().await;
        assert_eq!(piece.expect("a piece").expect("no error").kvs.len(), 1);
    });
}

/// Starts a mock server that sends each watch one event at `mod_revision`.
async fn telling(mod_revision: i64) -> Mock {
    Mock::start(move |mut call| async move {
        call.next::<pb::WatchRequest>().await.expect("a request");
        call.say(&pb::WatchResponse { created: true, ..Default::default() });
        let kv = KeyValue { mod_revision, ..Default::default() };
        let events = vec![Event { kv: Some(kv), ..Default::default() }];
        call.say(&pb::WatchResponse { events, ..Default::default() });
        // Keep the call open until the client ends the stream.
        call.next::<pb::WatchRequest>().await;
    })
    .await
}

#[test]
fn a_watch_leaves_an_endpoint_that_is_taken_out() {
    run(async {
        let one = telling(6).await;
        let two = telling(7).await;
        let client = crate::common::client(&one.endpoint).await;
        let mut watch = client.watch("a").await.expect("a watch");
        for (revision, next) in [(6, &two), (7, &one)] {
            let response = watch.next().await.expect("goes on").expect("no error");
            let kv = response.events[0].kv.as_ref().expect("a key");
            assert_eq!(kv.mod_revision, revision);
            client.set_endpoints([next.endpoint.as_str()]).expect("an endpoint");
        }
    });
}

#[test]
fn dropping_the_watches_ends_stream_and_task_and_closing_says_so() {
    run(async {
        let server = crate::common::Server::start(crate::common::Kind::Etch).await;
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        until("the first client's tasks are gone", || async { tasks() == 0 }).await;
        let client = server.client().await;
        client.get("a").await.expect("get");
        // The task of the call above may not have ended yet, so this count can be too high.
        let quiet = tasks();
        let mut watches = Vec::new();
        for _ in 0..10 {
            watches.push(client.watch("d").await.expect("watch"));
        }
        let watching = tasks();
        drop(watches);
        until("the stream's tasks are gone", || async { tasks() <= quiet && tasks() < watching })
            .await;
        let mut watch = client.watch("d").await.expect("watch again");
        client.close();
        assert_eq!(watch.next().await, Some(Err(Error::Closed)));
        assert_eq!(watch.next().await, None);
        assert_eq!(client.watch("d").await.err(), Some(Error::Closed));
        drop(client);
        until("no task is left", || async { tasks() == 0 }).await;
    });
}
