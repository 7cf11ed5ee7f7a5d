//! The stream that keeps a prefix current, and the other lists and watches that seek a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use etch_client::concurrency::Session;
use etch_client::mirror::{PrefixStream, PrefixUpdate};
use etch_client::naming::Manager;
use etch_client::recipes::{Barrier, DoubleBarrier, Queue};
use etch_client::{Bytes, Client, Config, Error, EtcdError, HasHeader};
use futures_util::{FutureExt, StreamExt};

use crate::common::{Mock, Mode, Proxy, Server, client, each, until};

/// The reader of a stream.
struct Reader {
    updates: PrefixStream,
    copy: BTreeMap<Bytes, Bytes>,
    /// How often the stream has yielded all keys.
    lists: usize,
}

impl Reader {
    fn new(client: &Client, prefix: &str) -> Reader {
        Reader { updates: client.follow_prefix(prefix), copy: BTreeMap::new(), lists: 0 }
    }

    /// Reads until the copy has exactly these keys.
    async fn await_keys(&mut self, keys: &[&str]) {
        while !self.copy.keys().eq(keys) {
            if let Ok(update) = self.updates.next().await.expect("the stream goes on") {
                self.lists += usize::from(matches!(update, PrefixUpdate::State(_)));
                update.apply_to(&mut self.copy);
            }
        }
    }
}

/// Replaces one key by another, and returns the last revision.
async fn replace(server: &Server, old: &str, new: &str) -> i64 {
    let client = server.client().await;
    client.delete(old).await.expect("delete");
    client.put(new, "").await.expect("put").revision()
}

#[test]
fn a_copy_stays_current_through_kills_freezes_compactions_and_restores() {
    each(async |mut server| {
        let proxies = [Proxy::start(server.address()).await, Proxy::start(server.address()).await];
        let set = |mode| proxies.iter().for_each(|proxy| proxy.set(mode));
        let config = Config::new([&proxies[0].endpoint])
            .dial_timeout(Duration::from_secs(1))
            .dial_keep_alive_time(Duration::from_secs(1))
            .dial_keep_alive_timeout(Duration::from_secs(1));
        let client = Client::connect(config).await.expect("a client");
        let mut reader = Reader::new(&client, "p/");
        replace(&server, "none", "outside").await;
        replace(&server, "none", "p/a").await;
        reader.await_keys(&["p/a"]).await;
        replace(&server, "p/a", "p/b").await;
        reader.await_keys(&["p/b"]).await;

        server.kill();
        assert!(reader.updates.next().await.expect("an item").is_err(), "the outage is reported");
        server.spawn();
        server.wait().await;
        replace(&server, "p/b", "p/c").await;
        reader.await_keys(&["p/c"]).await;

        proxies[0].set(Mode::Hang);
        client.set_endpoints(proxies.iter().map(|proxy| &proxy.endpoint)).expect("endpoints");
        replace(&server, "p/c", "p/d").await;
        reader.await_keys(&["p/d"]).await;
        assert_eq!(reader.lists, 1, "the watch has resumed each time");

        set(Mode::Cut);
        until("no connection", || async { proxies.iter().all(|proxy| proxy.open() == 0) }).await;
        let revision = replace(&server, "p/d", "p/e").await;
        server.client().await.compact(revision).await.expect("compact");
        set(Mode::Pass);
        reader.await_keys(&["p/e"]).await;
        replace(&server, "p/e", "p/f").await;
        reader.await_keys(&["p/f"]).await;
        assert_eq!(reader.lists, 2);

        // The cluster keeps its ID, and has a lower revision.
        server.wipe().await;
        replace(&server, "none", "p/g").await;
        reader.await_keys(&["p/g"]).await;

        client.close();
        assert_eq!(reader.updates.collect::<Vec<_>>().await.pop(), Some(Err(Error::Closed)));
    });
}

#[test]
fn a_long_list_arrives_whole_and_no_change_is_lost_with_a_future() {
    each(async |server| {
        let direct = server.client().await.namespaced("inner/");
        let keys: Vec<String> = (100..200).map(|n| n.to_string()).collect();
        let puts = keys.iter().map(|key| etch_client::put(key, ""));
        direct.txn().then_all(puts).await.expect("txn");
        let mut updates = direct.follow_prefix("");
        let Some(Ok(PrefixUpdate::State(kvs))) = updates.next().await else { panic!("no state") };
        assert!(kvs.iter().map(|kv| &kv.key).eq(&keys));
        direct.delete("").prefix().await.expect("delete");
        let changes = loop {
            match updates.next().now_or_never() {
                Some(update) => break update,
                None => tokio::time::sleep(Duration::from_millis(1)).await,
            }
        };
        assert!(matches!(changes, Some(Ok(PrefixUpdate::Changes(events))) if events.len() == 100));
    });
}

#[test]
fn a_refusal_ends_a_resolver_but_not_a_prefix_stream() {
    crate::common::run(async {
        let server =
            Mock::start(async |call| call.end(7, EtcdError::PermissionDenied.message())).await;
        let client = client(&server.endpoint).await;
        let denied = || Error::from(EtcdError::PermissionDenied);
        let errors: Vec<_> = client.follow_prefix("p/").take(3).collect().await;
        assert_eq!(errors, [Err(denied()), Err(denied()), Err(denied())]);
        let service = Manager::new(&client, "cart").expect("a name");
        assert_eq!(service.resolve().collect::<Vec<_>>().await, [Err(denied())]);
        assert_eq!(service.follow(&client).await, Err(denied()));
    });
}

/// Starts a member that is cut off from its cluster, and reports each call that requires a leader.
/// Other calls get no answer.
async fn cut_off_member() -> (Mock, tokio::sync::mpsc::UnboundedReceiver<()>) {
    let (refused, refusals) = tokio::sync::mpsc::unbounded_channel();
    let member = Mock::start(move |call| {
        let refused = refused.clone();
        async move {
            if !call.head.headers.contains_key("hasleader") {
                std::future::pending::<()>().await;
            }
            call.end(14, EtcdError::NoLeader.message());
            let _ = refused.send(());
        }
    });
    (member.await, refusals)
}

#[test]
fn lists_leave_a_member_without_a_leader() {
    each(async |server| {
        let (member, mut refusals) = cut_off_member().await;
        while refusals.try_recv().is_err() {
            let both = [member.endpoint.as_str(), &server.endpoint];
            let client = Client::connect(both).await.expect("a client");
            Barrier::new(&client, "open").wait().await.expect("it is open");
            Manager::new(&client, "cart").expect("a name").list().await.expect("a list");
        }
    });
}

#[test]
fn watches_leave_a_member_without_a_leader() {
    each(async |server| {
        let direct = server.client().await;
        Barrier::new(&direct, "held").hold().await.expect("held");
        for user in 0..7 {
            let (member, mut refusals) = cut_off_member().await;
            let client = direct.with_watcher(client(&member.endpoint).await.watcher());
            let service = Manager::new(&client, "cart").expect("a name");
            let watching = async {
                match user {
                    0 => service.resolve().for_each(async |_| ()).await,
                    1 => drop(service.watch(None).await),
                    2 => drop(Barrier::new(&client, "held").wait().await),
                    3 => drop(Queue::new(&client, "empty").dequeue().await),
                    4 => drop(client.leasing("owners/").await),
                    5 => drop(client.watch("plain").await),
                    _ => {
                        let session = Session::new(&client).await.expect("a session");
                        drop(DoubleBarrier::new(&session, "pair", 2).enter().await);
                    }
                }
            };
            // A second refusal shows that the watch has moved on.
            tokio::select! {
                () = watching => panic!("watch {user} has ended"),
                _ = async { (refusals.recv().await, refusals.recv().await) } => {}
            }
        }
    });
}

#[test]
fn a_session_is_closed_at_another_member() {
    each(async |server| {
        let direct = server.client().await;
        let (cut_off, _) = cut_off_member().await;
        let frozen = Mock::start(async |call| {
            let _unanswered = call;
            std::future::pending().await
        })
        .await;
        let wiped = Mock::start(async |call| call.end(5, EtcdError::LeaseNotFound.message())).await;
        let client = client(&server.endpoint).await;
        for bad in [&cut_off, &frozen, &wiped] {
            client.set_endpoints([&server.endpoint]).expect("an endpoint");
            let mut sessions = Vec::new();
            for _ in 0..2 {
                sessions.push(Session::new(&client).ttl(600).await.expect("a session"));
            }
            // The calls alternate between the two endpoints, once both are connected.
            client.set_endpoints([&bad.endpoint, &server.endpoint]).expect("endpoints");
            let hasty = client.with_timeout(std::time::Duration::from_millis(20));
            until("the member is connected", || async {
                hasty.status(&bad.endpoint).await.is_err_and(|error| {
                    !matches!(error, Error::Deadline { sent: false } | Error::NoEndpoint(_))
                })
            })
            .await;
            for session in sessions {
                session.close().await.expect("closed");
            }
            assert_eq!(direct.leases().await.expect("leases").leases, []);
        }
    });
}
