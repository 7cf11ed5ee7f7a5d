//! A client whose cluster gets a new ID. `TestClientsSurviveRestores` runs the real restores.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etch_client::concurrency::Session;
use etch_client::naming::{Endpoint, Manager};
use etch_client::{Client, Config, Error, HasHeader, Route};
use futures_util::StreamExt;

use crate::common::{Mode, Proxy, Server, client, each, until};

/// By how much a restore raises the revision.
const BUMP: i64 = 2_000_000;

/// An endpoint that leads to one server, and later to another.
struct Moving {
    proxy: Proxy,
    target: Arc<Mutex<String>>,
}

impl Moving {
    async fn start(to: &Server) -> Moving {
        let target = Arc::new(Mutex::new(to.address().to_owned()));
        let shared = target.clone();
        Moving { proxy: Proxy::balancer(move || shared.lock().unwrap().clone()).await, target }
    }

    async fn move_to(&self, to: &Server) {
        *self.target.lock().unwrap() = to.address().to_owned();
        self.proxy.cut_once().await;
    }

    /// Refuses all connections until the next `move_to`.
    async fn stop(&self) {
        self.proxy.set(Mode::Cut);
        until("connections are cut", || async { self.proxy.open() == 0 }).await;
    }

    /// Whether `client` refuses the cluster ID of this endpoint.
    async fn is_refused_by(&self, client: &Client) -> bool {
        let status = client.status(&self.proxy.endpoint).await;
        assert!(matches!(status, Ok(_) | Err(Error::ClusterMismatch { .. })), "{status:?}");
        status.is_err()
    }
}

async fn cluster_id(server: &Server) -> u64 {
    server.client().await.get("a").await.expect("get").header().expect("a header").cluster_id
}

#[test]
fn a_new_id_ends_what_began_under_the_old_id() {
    each(async |old| {
        let new = Server::start_restored(old.kind, BUMP).await;
        let address = Moving::start(&old).await;
        let client = client(&address.proxy.endpoint).await;
        // Both clusters have the lease, as after a restore.
        for server in [&old, &new] {
            server.client().await.lease_grant(600).id(7).await.expect("grant");
        }
        let session = Session::new(&client).lease(7).await.expect("a session");
        let mut kept = client.lease_keep_alive(7).await.expect("renewed");
        let mut watch = client.watch("w").await.expect("a watch");
        let ordered = client.ordered(1);
        for _ in 0..5 {
            ordered.put("a", "old").await.expect("put");
        }
        let cached = client.leasing("owners/").await.expect("leasing");
        cached.get("a").await.expect("get");

        address.move_to(&new).await;
        assert_eq!(ordered.get("a").await.expect("get").count, 0);
        assert!(session.is_lost());
        assert_eq!(cached.get("a").await.expect("get").count, 0);
        let (expected, found) = (cluster_id(&old).await, cluster_id(&new).await);
        let mismatch = Error::ClusterMismatch { expected, found };
        assert_eq!(session.lost().await, mismatch);
        assert_eq!(kept.lost().await, mismatch);
        assert_eq!(watch.next().await, Some(Err(mismatch)));

        let session = Session::new(&client).lease(7).await.expect("a session");
        let mut watch = client.watch("w").await.expect("a watch");
        client.put("w", "new").await.expect("put");
        assert!(watch.next().await.expect("an item").is_ok() && !session.is_lost());
    });
}

#[test]
fn a_stream_alone_notices_a_new_id() {
    each(async |old| {
        let new = Server::start_restored(old.kind, BUMP).await;
        let address = Moving::start(&old).await;
        for server in [&old, &new] {
            server.client().await.lease_grant(15).id(7).await.expect("grant");
        }
        let renewing = client(&address.proxy.endpoint).await;
        let session = Session::new(&renewing).lease(7).await.expect("a session");
        let watching = client(&address.proxy.endpoint).await;
        let mut watch = watching.watch("w").await.expect("a watch");
        address.move_to(&new).await;
        assert!(matches!(watch.next().await, Some(Err(Error::ClusterMismatch { .. }))));
        assert!(matches!(session.lost().await, Error::ClusterMismatch { .. }));
        for client in [renewing, watching] {
            client.put("a", "1").await.expect("put");
        }
    });
}

#[test]
fn only_an_endpoint_that_has_answered_with_the_old_id_brings_a_new_id() {
    each(async |old| {
        let new = Server::start_restored(old.kind, BUMP).await;
        let address = Moving::start(&old).await;
        let client = client(&address.proxy.endpoint).await;
        client.get("a").await.expect("get");
        let config = Config::new([address.proxy.endpoint.as_str()]);
        let tool = Client::connect_internal(config, Route::Direct).await.expect("a client");
        tool.get("a").await.expect("get");
        let is_refused = async |client: &Client, endpoint: &str| {
            client.set_endpoints([endpoint]).expect("an endpoint");
            matches!(client.get("a").await, Err(Error::ClusterMismatch { .. }))
        };
        assert!(is_refused(&client, &new.endpoint).await);
        let mut sets = Manager::new(&client, "cart").expect("a name").resolve();
        assert!(matches!(sets.next().await, Some(Err(Error::ClusterMismatch { .. }))));
        assert_eq!(sets.next().await, None);
        assert!(!is_refused(&client, &old.endpoint).await);

        // The client remembers an endpoint that was out of its list for a while.
        address.move_to(&new).await;
        assert!(!is_refused(&client, &address.proxy.endpoint).await);
        assert!(!is_refused(&client, &new.endpoint).await);
        assert!(is_refused(&client, &old.endpoint).await);
        assert!(is_refused(&tool, &address.proxy.endpoint).await);
    });
}

/// Starts three endpoints that lead to `cluster`, and a client that has used each of them.
async fn with_three_members(cluster: &Server) -> ([Moving; 3], Client) {
    let members =
        [Moving::start(cluster).await, Moving::start(cluster).await, Moving::start(cluster).await];
    let endpoints = members.iter().map(|member| &member.proxy.endpoint);
    let client = Client::connect(Config::new(endpoints)).await.expect("a client");
    client.put("a", "1").await.expect("put");
    for member in &members {
        assert!(!member.is_refused_by(&client).await);
    }
    (members, client)
}

#[test]
fn a_wiped_member_does_not_take_the_client_from_its_cluster() {
    each(async |cluster| {
        let stray = Server::start(cluster.kind).await;
        let (members, client) = with_three_members(&cluster).await;
        members[0].move_to(&stray).await;
        assert!(members[0].is_refused_by(&client).await);

        for member in &members[1..] {
            member.stop().await;
        }
        assert!(members[0].is_refused_by(&client).await, "the other members are only down");
    });
}

#[test]
fn a_client_follows_a_restore_on_fewer_machines_until_the_majority_returns() {
    each(async |cluster| {
        let restored = Server::start_restored(cluster.kind, BUMP).await;
        let (members, client) = with_three_members(&cluster).await;
        members[2].stop().await;
        members[0].move_to(&restored).await;
        assert!(members[0].is_refused_by(&client).await, "an old member still answers");

        let mut watch = client.watch("w").await.expect("a watch");
        members[1].stop().await;
        let count = async || client.get("a").await.map(|found| found.count);
        until("the restore is followed", || async { count().await == Ok(0) }).await;
        assert!(matches!(watch.next().await, Some(Err(Error::ClusterMismatch { .. }))));

        members[1].move_to(&cluster).await;
        assert!(members[1].is_refused_by(&client).await, "one member is no majority");
        members[2].move_to(&cluster).await;
        until("the majority wins", || async { count().await == Ok(1) }).await;
        assert!(members[0].is_refused_by(&client).await);
    });
}

#[test]
fn calls_avoid_a_wiped_member_until_it_is_repaired() {
    each(async |cluster| {
        let mut stray = Server::start(cluster.kind).await;
        let members = [
            Moving::start(&stray).await,
            Moving::start(&cluster).await,
            Moving::start(&cluster).await,
        ];
        let endpoints = members.iter().map(|member| &member.proxy.endpoint);
        let client = Client::connect(Config::new(endpoints)).await.expect("a client");
        for member in &members[1..] {
            assert!(!member.is_refused_by(&client).await);
        }
        assert!(members[0].is_refused_by(&client).await);
        let lease = client.lease_grant(600).await.expect("grant").id;
        // The calls must go on for longer than the client avoids an endpoint that has failed once.
        let began = Instant::now();
        while began.elapsed() < Duration::from_millis(1500) {
            client.put("a", "2").lease(lease).await.expect("put");
        }

        // `move_to` may refuse a connection, after which the client prefers other endpoints anyway.
        *members[0].target.lock().unwrap() = cluster.address().to_owned();
        stray.kill();
        let value = "x".repeat(50_000);
        until("the member gets calls", || async {
            let asked = members[0].proxy.asked();
            client.get(value.as_str()).await.expect("get");
            members[0].proxy.asked() >= asked + value.len()
        })
        .await;
    });
}

#[test]
fn a_client_with_one_endpoint_does_not_follow_a_wiped_member() {
    each(async |cluster| {
        let stray = Server::start(cluster.kind).await;
        let address = Moving::start(&cluster).await;
        let client = client(&address.proxy.endpoint).await;
        client.put("a", "1").await.expect("put");
        address.move_to(&stray).await;
        // Other clients raise the empty cluster's revision above that of the real cluster.
        let other = stray.client().await;
        for _ in 0..5 {
            other.put("b", "").await.expect("put");
        }
        assert!(address.is_refused_by(&client).await);
        for _ in 0..5 {
            let error = client.put("a", "2").await.expect_err("another cluster");
            assert!(matches!(error, Error::ClusterMismatch { .. }), "{error:?}");
            assert!(error.to_string().ends_with("restart the program"));
        }
        assert_eq!(other.get("a").await.expect("get").count, 0, "no write was sent");
        address.move_to(&cluster).await;
        assert_eq!(client.get("a").await.expect("get").kvs[0].value, "1");
    });
}

#[test]
fn a_restore_without_a_raised_revision_ends_watches_and_fails_calls() {
    each(async |cluster| {
        let restored = Server::start(cluster.kind).await;
        let (members, client) = with_three_members(&cluster).await;
        let mut watch = client.watch("w").await.expect("a watch");
        for member in &members {
            member.move_to(&restored).await;
        }
        assert!(matches!(watch.next().await, Some(Err(Error::ClusterMismatch { .. }))));
        for member in &members {
            assert!(member.is_refused_by(&client).await);
        }
    });
}

#[test]
fn a_response_without_a_revision_can_bring_the_id_of_a_restore() {
    each(async |old| {
        let new = Server::start_restored(old.kind, BUMP).await;
        let address = Moving::start(&old).await;
        let client = client(&address.proxy.endpoint).await;
        client.member_list().await.expect("the members");
        address.move_to(&new).await;
        client.member_list().await.expect("the members");
    });
}

#[test]
fn a_majority_corrects_a_new_client_that_only_watches() {
    each(async |cluster| {
        let stray = Server::start(cluster.kind).await;
        let (expected, found) = (cluster_id(&stray).await, cluster_id(&cluster).await);
        // The client has no token, so the members refuse to give their status.
        let root = cluster.client().await;
        root.user_add("root", "password").await.expect("a user");
        root.user_grant_role("root", "root").await.expect("a role");
        root.auth_enable().await.expect("enabled");
        let members = [Moving::start(&cluster).await, Moving::start(&cluster).await];
        for member in &members {
            member.stop().await;
        }
        let endpoints = [&stray.endpoint, &members[0].proxy.endpoint, &members[1].proxy.endpoint];
        let client = Client::connect(endpoints).await.expect("a client");
        let mut watch = client.watch("w").await.expect("the client waits for nobody");
        for member in &members {
            member.move_to(&cluster).await;
        }
        assert_eq!(watch.next().await, Some(Err(Error::ClusterMismatch { expected, found })));
        assert!(matches!(client.status(&stray.endpoint).await, Err(Error::ClusterMismatch { .. })));
    });
}

#[test]
fn streams_pass_over_a_wiped_member() {
    each(async |cluster| {
        let stray = Server::start(cluster.kind).await;
        let (members, client) = with_three_members(&cluster).await;
        let session = Session::new(&client).ttl(600).await.expect("a session");
        let mut watch = client.watch("w").await.expect("a watch");
        for member in &members {
            member.stop().await;
        }
        members[0].move_to(&stray).await;
        assert!(members[0].is_refused_by(&client).await);
        // Each stream that the client opens there is answered by the wiped member.
        let asked = members[0].proxy.asked();
        let mut renewal = Box::pin(client.lease_keep_alive(session.lease()));
        let retried = until("retries", || async { members[0].proxy.asked() > asked + 1000 });
        tokio::select! {
            ended = &mut renewal => panic!("the renewal has ended: {ended:?}"),
            () = retried => {}
        }

        members[1].move_to(&cluster).await;
        cluster.client().await.put("w", "1").await.expect("put");
        watch.next().await.expect("an item").expect("an event");
        drop(renewal.await.expect("renewed"));
        assert!(!session.is_lost());
    });
}

#[test]
fn a_resolver_continues_under_a_new_id() {
    each(async |old| {
        let new = Server::start_restored(old.kind, BUMP).await;
        for (server, key) in [(&old, "cart/old"), (&new, "cart/new")] {
            let service = Manager::new(&server.client().await, "cart").expect("a name");
            service.add(key, Endpoint::new("cart:1"), 0).await.expect("added");
        }
        let address = Moving::start(&old).await;
        let client = client(&address.proxy.endpoint).await;
        let mut sets = Manager::new(&client, "cart").expect("a name").resolve();
        let mut keys = async || Vec::from_iter(sets.next().await.unwrap().unwrap().into_keys());
        assert_eq!(keys().await, ["cart/old"]);
        address.move_to(&new).await;
        assert_eq!(keys().await, ["cart/new"]);
    });
}
