//! A client that several runtimes share, or whose runtime is blocked.

use std::panic::{RefUnwindSafe, UnwindSafe};
use std::time::Duration;

use etch_client::concurrency::{Guard, Leadership, Mutex, Session, Stm};
use etch_client::mirror::PrefixStream;
use etch_client::recipes::RwGuard;
use etch_client::{Client, Error, KeepAlive, WatchSpec, WatchStream, pb};
use etch_server::Cluster;
use futures_util::FutureExt;
use tokio::runtime::{Builder, Runtime};

use crate::common::{LIMIT, Mock, client, run};

/// A runtime that runs only during `block_on`.
fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().expect("a runtime")
}

fn with_worker() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
}

fn wait<T>(runtime: &Runtime, work: impl Future<Output = T>) -> T {
    runtime.block_on(async { tokio::time::timeout(LIMIT, work).await.expect("nothing hangs") })
}

#[test]
fn public_types_can_be_shared_between_threads() {
    fn is_shared<T: Send + Sync + Unpin>() {}
    fn is_unwind_safe<T: UnwindSafe + RefUnwindSafe>() {}
    is_shared::<(Client, Session, Mutex, Guard, RwGuard, Leadership, Stm)>();
    is_shared::<(KeepAlive, WatchStream, PrefixStream)>();
    is_unwind_safe::<(Error, KeepAlive, WatchSpec)>();
}

#[test]
fn background_work_outlives_the_runtime_that_asked_for_it() {
    let cluster = Cluster::start(1).expect("a server");
    let lasting = with_worker();
    let client = wait(&lasting, client(&crate::common::server::closed_endpoint()));
    let short = one_thread();
    let (mut watch, mut kept, session) = wait(&short, async {
        client.set_endpoints(cluster.client_urls()).expect("an endpoint");
        let session = Session::new(&client).ttl(60).await.expect("a session");
        let kept = client.lease_keep_alive(session.lease()).await.expect("renewed");
        (client.watch("a").await.expect("a watch"), kept, session)
    });
    drop(short);
    wait(&lasting, async {
        client.put("a", "1").await.expect("put");
        assert_eq!(watch.next().await.expect("an item").expect("an event").events.len(), 1);
        client.lease_keep_alive_once(session.lease()).await.expect("renewed");
        kept.next().await.expect("an item").expect("a renewal");
    });
    assert!(!session.is_lost());
}

#[test]
fn a_keep_alive_reports_its_expiry_while_the_runtime_of_its_client_is_idle() {
    let cluster = Cluster::start(1).expect("a server");
    let idle = one_thread();
    let mut kept = wait(&idle, async {
        let client = cluster.client().await.expect("a client");
        let lease = client.lease_grant(2).await.expect("grant").id;
        client.lease_keep_alive(lease).await.expect("renewed")
    });
    let without_timers = Builder::new_current_thread().build().expect("a runtime");
    let (tell, told) = std::sync::mpsc::channel();
    std::thread::spawn(move || tell.send(without_timers.block_on(kept.lost())));
    assert!(matches!(told.recv_timeout(LIMIT), Ok(Error::LeaseLost(_))));
}

/// Readers in another runtime must not hang.
#[test]
fn watches_and_renewals_end_with_the_runtime_of_their_client() {
    let cluster = Cluster::start(1).expect("a server");
    let short = with_worker();
    let client = wait(&short, cluster.client()).expect("a client");
    let lasting = one_thread();
    let (mut watch, mut kept, session) = wait(&lasting, async {
        let session = Session::new(&client).ttl(600).await.expect("a session");
        let kept = client.lease_keep_alive(session.lease()).await.expect("renewed");
        (client.watch("a").await.expect("a watch"), kept, session)
    });
    assert!(!session.is_lost());
    drop(short);
    assert!(session.is_lost());
    wait(&lasting, async {
        assert_eq!(watch.next().await, Some(Err(Error::Closed)));
        assert_eq!(kept.lost().await, Error::Closed);
        assert_eq!(client.watch("a").await.err(), Some(Error::Closed));
        assert_eq!(client.lease_keep_alive(session.lease()).await.err(), Some(Error::Closed));
    });
}

/// The clock of the client's runtime jumps, and no task of the client runs before the questions.
#[test]
fn a_blocked_client_does_not_claim_its_lease() {
    let cluster = Cluster::start(1).expect("a server");
    one_thread().block_on(async {
        let client = cluster.client().await.expect("a client");
        client.put("price", "old").await.expect("put");
        let cached = client.leasing("owners/").await.expect("leasing");
        cached.get("price").await.expect("get");
        let asked = Session::new(&client).ttl(600).await.expect("a session");
        let awaited = Session::new(&client).ttl(600).await.expect("a session");
        assert!(cached.get("price").into_future().now_or_never().is_some(), "it is cached");

        tokio::time::pause();
        assert!(tokio::time::advance(Duration::from_secs(601)).now_or_never().is_none());
        assert!(asked.is_lost());
        assert_eq!(awaited.lost().now_or_never(), Some(Error::LeaseLost(awaited.lease())));
        assert!(cached.get("price").into_future().now_or_never().is_none(), "it asks the server");
    });
}

#[test]
fn a_session_is_lost_for_good_while_the_runtime_of_its_client_is_idle() {
    let main = with_worker();
    let (renewed, mut renewals) = tokio::sync::mpsc::unbounded_channel();
    let server = wait(
        &main,
        Mock::start(move |mut call| {
            let renewed = renewed.clone();
            async move {
                while call.next::<pb::LeaseKeepAliveRequest>().await.is_some() {
                    call.say(&pb::LeaseKeepAliveResponse { header: None, id: 7, ttl: 2 });
                }
                let _ = renewed.send(());
            }
        }),
    );
    let idle = one_thread();
    let client = wait(&idle, client(&server.endpoint));
    let session = wait(&idle, Session::new(&client).lease(7).into_future()).expect("a session");
    assert_eq!(wait(&main, session.lost()), Error::LeaseLost(7));
    // The stream of renewals ends, although the session and its client still exist.
    wait(&idle, renewals.recv());
    assert!(session.is_lost());
}

/// `stop_member` blocks the only thread, so the client has not seen the end of its connection.
#[test]
fn a_write_on_a_connection_that_a_stopped_member_has_closed_is_sent_again() {
    let mut cluster = Cluster::start(1).expect("a server");
    wait(&one_thread(), async {
        let client = cluster.client().await.expect("a client");
        client.put("a", "1").await.expect("put");
        cluster.stop_member(0).expect("it stops");
        cluster.start_member(0).expect("it starts");
        cluster.member(0).expect("it runs").wait_ready(LIMIT).expect("it is ready");
        client.put("a", "2").await.expect("put");
    });
}

#[test]
fn the_longest_durations_do_not_overflow() {
    let cluster = Cluster::start(1).expect("a server");
    run(async {
        let config = etch_client::Config::new(cluster.client_urls())
            .dial_timeout(Duration::MAX)
            .dial_keep_alive_time(Duration::MAX)
            .dial_keep_alive_timeout(Duration::MAX)
            .backoff_wait_between(Duration::MAX)
            .auto_sync_interval(Duration::MAX);
        let client = Client::connect(config).await.expect("a client");
        for timeout in [Duration::MAX, Duration::from_secs(1 << 60)] {
            let client = client.with_timeout(timeout);
            client.get("a").await.expect("get");
            drop(client.watch("a").await.expect("a watch"));
            Session::new(&client).await.expect("a session").close().await.expect("closed");
        }
    });
}
