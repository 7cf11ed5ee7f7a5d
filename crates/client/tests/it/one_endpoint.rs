//! Tests of a client whose only endpoint is a load balancer, when one member's machine fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::common::{Kind, LIMIT, Mode, Proxy, Server, each, run, until};
use etch_client::concurrency::{Mutex, Session};
use etch_client::{Client, Config, Error};

/// A load balancer in front of two paths to one server.
struct Balanced {
    /// The path that stands for the member whose machine fails.
    failing: Proxy,
    balancer: Proxy,
    /// The number of connections that the balancer has accepted.
    accepted: Arc<AtomicUsize>,
}

impl Balanced {
    /// Starts a balancer that sends its first `to_failing` connections to the failing member.
    async fn start(server: &Server, to_failing: usize) -> Balanced {
        let failing = Proxy::start(server.address()).await;
        let accepted = Arc::new(AtomicUsize::new(0));
        let count = accepted.clone();
        let paths = [failing.address(), server.address()].map(str::to_owned);
        let pick =
            move || paths[usize::from(count.fetch_add(1, Ordering::SeqCst) >= to_failing)].clone();
        Balanced { failing, balancer: Proxy::balancer(pick).await, accepted }
    }

    /// Returns a client whose pings do not end a connection during the test.
    async fn client(&self) -> Client {
        let config = Config::new([self.balancer.endpoint.as_str()]).dial_keep_alive_time(LIMIT);
        Client::connect(config).await.expect("a client")
    }

    fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }
}

#[test]
fn a_lease_of_10_s_is_kept_although_the_balancer_picks_the_failed_member_again() {
    each(async |server| {
        let front = Balanced::start(&server, 3).await;
        let client = front.client().await;
        let lease = client.lease_grant(10).await.expect("grant").id;
        client.put("held", "1").lease(lease).await.expect("put");
        let mut kept = client.lease_keep_alive(lease).await.expect("kept");
        front.failing.set(Mode::Hang);
        for _ in 0..2 {
            kept.next().await.expect("goes on").expect("alive");
        }
        assert_eq!(client.get("held").await.expect("the new connection").count, 1);
    });
}

#[test]
fn a_lease_is_kept_if_its_connection_breaks_and_the_next_one_hangs() {
    run(async {
        let server = Server::start(Kind::Etch).await;
        let front = Balanced::start(&server, 2).await;
        let config = Config::new([front.balancer.endpoint.as_str()]).dial_timeout(LIMIT);
        let client = Client::connect(config).await.expect("a client");
        let lease = client.lease_grant(6).await.expect("grant").id;
        let mut kept = client.lease_keep_alive(lease).await.expect("kept");
        front.failing.set(Mode::Hang);
        front.balancer.cut_once().await;
        for _ in 0..2 {
            kept.next().await.expect("goes on").expect("alive");
        }
    });
}

#[test]
fn the_old_connection_keeps_its_write_and_its_waiting_lock() {
    each(async |server| {
        let direct = server.client().await;
        let holder = Session::new(&direct).await.expect("a session");
        let held = Mutex::exclusive(&holder, "lock").lock().await.expect("the lock");

        let front = Balanced::start(&server, 1).await;
        let client = front.client().await;
        let session = Session::new(&client).ttl(6).await.expect("a session");
        let mut kept = client.lease_keep_alive(session.lease()).await.expect("kept");
        let waiting = tokio::spawn(async move { Mutex::exclusive(&session, "lock").lock().await });
        until("the lock waits", || async {
            direct.get("lock").prefix().await.expect("get").count == 2
        })
        .await;

        front.failing.set(Mode::HoldReplies);
        let writer = client.clone();
        let write = tokio::spawn(async move { writer.put("once", "1").await });
        for _ in 0..2 {
            kept.next().await.expect("goes on").expect("alive");
        }
        assert!(front.accepted() > 1 && !write.is_finished() && !waiting.is_finished());

        front.failing.set(Mode::Pass);
        write.await.expect("the task").expect("the old connection answers");
        assert_eq!(direct.get("once").await.expect("get").kvs[0].version, 1);
        held.unlock().await.expect("unlocked");
        let _held = waiting.await.expect("the task").expect("the lock");
        until("the old connection closes", || async { front.failing.open() == 0 }).await;
    });
}

#[test]
fn many_stuck_leases_share_a_few_connection_attempts() {
    run(async {
        let server = Server::start(Kind::Etch).await;
        let front = Balanced::start(&server, usize::MAX).await;
        let client = front.client().await;
        let mut kept = Vec::new();
        // Calls with other options have a keep-alive stream of their own.
        for client in [client.clone(), client.with_require_leader()].iter().cycle().take(20) {
            let lease = client.lease_grant(10).await.expect("grant").id;
            kept.push((lease, client.lease_keep_alive(lease).await.expect("kept")));
        }
        front.failing.set(Mode::Hang);
        let lost = tokio::spawn(async move {
            for (lease, kept) in &mut kept {
                assert_eq!(kept.lost().await, Error::LeaseLost(*lease));
            }
        });
        let mut most = 0;
        until("the leases are lost", || {
            most = most.max(front.balancer.open());
            std::future::ready(lost.is_finished())
        })
        .await;
        lost.await.expect("the task");
        // The old connection, four attempts, and a canceled attempt that is still closing.
        assert!((2..=6).contains(&most), "{most} open connections");
    });
}
