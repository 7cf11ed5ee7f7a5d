//! Tests of lease keep-alives: renewals, lost leases, multiple handles, and broken or stalled
//! streams.

use std::time::Duration;

use crate::common::{Mock, Mode, Proxy, each, run, until};
use etch_client::{Client, Config, Error, EtcdError, pb};

#[test]
fn a_lease_lives_while_it_is_kept_and_no_longer() {
    each(async |server| {
        let client = server.client().await;
        let lease = client.lease_grant(4).await.expect("grant").id;
        client.put("l", "1").lease(lease).await.expect("put");
        let mut one = client.lease_keep_alive(lease).await.expect("kept");
        let two = client.lease_keep_alive(lease).await.expect("kept twice");
        // Four renewals take longer than the TTL, so the lease survives only if the renewals work.
        for _ in 0..4 {
            one.next().await.expect("goes on").expect("alive");
        }
        drop(two);
        one.next().await.expect("goes on").expect("alive");
        let mut watch = client.watch("l").await.expect("watch");
        drop(one);
        let gone = watch.next().await.expect("goes on").expect("no error");
        assert_eq!(gone.events.len(), 1);
    });
}

#[test]
fn loss_is_told() {
    each(async |server| {
        let client = server.client().await;
        let missing = client.lease_keep_alive(12345).await.expect_err("no such lease");
        assert!(missing.is(EtcdError::LeaseNotFound), "{missing:?}");
        let lease = client.lease_grant(6).await.expect("grant").id;
        assert_eq!(client.lease_keep_alive_once(lease).await, Ok(6));
        let mut kept = client.lease_keep_alive(lease).await.expect("kept");
        client.lease_revoke(lease).await.expect("revoke");
        assert_eq!(kept.lost().await, Error::LeaseLost(lease));
        assert!(kept.next().await.is_none());
    });
}

#[test]
fn a_broken_stream_is_opened_again_and_a_stuck_one_is_left() {
    each(async |server| {
        let one = Proxy::start(server.address()).await;
        let two = Proxy::start(server.address()).await;
        let config = Config::new([one.endpoint.as_str(), two.endpoint.as_str()]);
        let client = Client::connect(config).await.expect("a client");
        until("both are connected", || async {
            client.get("a").await.is_ok() && one.open() == 1 && two.open() == 1
        })
        .await;
        let lease = client.lease_grant(6).await.expect("grant").id;
        let mut kept = client.lease_keep_alive(lease).await.expect("kept");
        one.cut_once().await;
        kept.next().await.expect("goes on").expect("alive");
        two.cut_once().await;
        kept.next().await.expect("goes on").expect("alive");
        // Make each proxy hang in turn. The stream must move to the other proxy before the lease
        // expires.
        for hung in [&one, &two] {
            hung.set(Mode::Hang);
            for _ in 0..2 {
                kept.next().await.expect("goes on").expect("alive");
            }
            hung.set(Mode::Pass);
        }
    });
}

/// A successful renewal.
fn renewed(id: i64) -> pb::LeaseKeepAliveResponse {
    pb::LeaseKeepAliveResponse { header: None, id, ttl: 3 }
}

/// Other calls advance the round robin, which alone could lead each new stream to the silent
/// endpoint.
#[test]
fn renewals_leave_an_endpoint_that_never_answers_their_stream() {
    run(async {
        let (sender, mut unanswered) = tokio::sync::mpsc::unbounded_channel();
        let silent = Mock::start(move |call| {
            let _ = sender.send(call);
            async {}
        })
        .await;
        let working = Mock::start(async |mut call| {
            while let Some(request) = call.next::<pb::LeaseKeepAliveRequest>().await {
                call.say(&renewed(request.id));
            }
            call.end(0, "");
        })
        .await;
        let config = Config::new([silent.endpoint.as_str(), working.endpoint.as_str()]);
        let client = Client::connect(config).await.expect("a client");
        // Call the silent endpoint and then the other, so that the silent endpoint is next.
        for wants_silent in [true, false] {
            let mut was_silent = !wants_silent;
            while was_silent != wants_silent {
                was_silent = tokio::select! {
                    _ = client.lease_revoke(1) => false,
                    _ = unanswered.recv() => true,
                };
            }
        }
        let other_calls = async {
            let mut held = Vec::new();
            loop {
                held.push(unanswered.recv().await);
                client.lease_revoke(1).await.expect("the other endpoint is next");
            }
        };
        tokio::select! {
            kept = client.lease_keep_alive(7) => drop(kept.expect("kept")),
            () = other_calls => {}
        }
    });
}

/// When etcd is stopped, it ends its streams over TLS without a gRPC status. The client must reopen
/// such a stream.
#[test]
fn a_stream_that_ends_without_a_status_is_opened_again() {
    run(async {
        let server = Mock::start(async |mut call| {
            let request: pb::LeaseKeepAliveRequest = call.next().await.expect("a request");
            call.say(&renewed(request.id));
            call.end_without_status();
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        let mut kept = client.lease_keep_alive(7).await.expect("kept");
        for _ in 0..2 {
            kept.next().await.expect("goes on").expect("alive");
        }
    });
}

#[test]
fn a_lease_that_may_not_be_kept_is_given_up_alone() {
    run(async {
        let server = Mock::start(async |mut call| {
            while let Some(request) = call.next::<pb::LeaseKeepAliveRequest>().await {
                if request.id == 8 {
                    return call.end(7, "etcdserver: permission denied");
                }
                call.say(&renewed(request.id));
            }
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        // The server refuses lease 8: first when all leases start together, and then while the
        // other leases are being renewed.
        let all = futures_util::future::join_all((6..11).map(|id| client.lease_keep_alive(id)));
        let mut kept = Vec::new();
        for (id, lease) in (6..).zip(all.await) {
            match lease {
                Ok(lease) => kept.push(lease),
                Err(error) => {
                    assert!(id == 8 && error.is(EtcdError::PermissionDenied), "{error:?}")
                }
            }
        }
        assert_eq!(kept.len(), 4);
        let error = client.lease_keep_alive(8).await.expect_err("refused");
        assert!(error.is(EtcdError::PermissionDenied), "{error:?}");
        for lease in &mut kept {
            for _ in 0..2 {
                lease.next().await.expect("goes on").expect("alive");
            }
        }
    });
}

fn token() -> pb::AuthenticateResponse {
    pb::AuthenticateResponse { token: "t".into(), ..Default::default() }
}

#[test]
fn a_lease_runs_out_while_a_login_hangs() {
    run(async {
        let server = Mock::start(async |mut call| match call.number {
            0 => {
                call.say(&token());
                call.end(0, "");
            }
            1 => {
                let request: pb::LeaseKeepAliveRequest = call.next().await.expect("a request");
                call.say(&renewed(request.id));
                call.next::<pb::LeaseKeepAliveRequest>().await.expect("another");
                call.end(16, "etcdserver: invalid auth token");
            }
            _ => std::future::pending().await,
        })
        .await;
        let config = Config::new([server.endpoint.as_str()]).user("alice", "a");
        let client = Client::connect(config).await.expect("a client");
        let mut kept = client.lease_keep_alive(7).await.expect("kept");
        assert_eq!(kept.lost().await, Error::LeaseLost(7));
        // Closing the client does not wait for the login either.
        let (late, ()) = tokio::join!(client.lease_keep_alive(8), async { client.close() });
        assert_eq!(late.err(), Some(Error::Closed));
    });
}

/// Simulates a member that has restarted without a quorum: the member refuses the old auth token,
/// and logins fail for a while.
#[test]
fn a_lease_outlives_logins_that_fail() {
    run(async {
        let server = Mock::start(async |mut call| match call.number {
            0 | 14 => {
                call.say(&token());
                call.end(0, "");
            }
            // Six logins fail. The keep-alive would time out if each failure delayed the renewal as
            // a refusal of the lease does.
            2 | 4 | 6 | 8 | 10 | 12 => call.end(14, "etcdserver: no leader"),
            number => {
                while let Some(request) = call.next::<pb::LeaseKeepAliveRequest>().await {
                    if number < 15 {
                        return call.end(16, "etcdserver: invalid auth token");
                    }
                    call.say(&renewed(request.id));
                }
            }
        })
        .await;
        // The dial timeout also limits the wait for a lease's first keep-alive response.
        let limit = Duration::from_secs(11);
        let mut config =
            Config::new([server.endpoint.as_str()]).user("alice", "a").dial_timeout(limit);
        config.max_unary_retries = 1;
        let client = Client::connect(config).await.expect("a client");
        drop(client.lease_keep_alive(7).await.expect("kept"));
    });
}

#[test]
fn nobody_to_keep_it_is_a_lost_lease_in_time() {
    each(async |server| {
        let proxy = Proxy::start(server.address()).await;
        let client = crate::common::client(&proxy.endpoint).await;
        let lease = client.lease_grant(4).await.expect("grant").id;
        let mut kept = client.lease_keep_alive(lease).await.expect("kept");
        proxy.set(Mode::Cut);
        assert_eq!(kept.lost().await, Error::LeaseLost(lease));
        let config =
            Config::new([proxy.endpoint.as_str()]).dial_timeout(Duration::from_millis(100));
        let client = Client::connect(config).await.expect("a client");
        let error = client.lease_keep_alive(lease).await.expect_err("nobody there");
        assert!(matches!(error, Error::Deadline { .. } | Error::NoEndpoint(_)), "{error:?}");
    });
}

#[test]
fn many_leases_share_a_stream_and_leave_nothing_behind() {
    run(async {
        let server = crate::common::Server::start(crate::common::Kind::Etch).await;
        let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
        until("the first client's tasks are gone", || async { tasks() == 0 }).await;
        let client = server.client().await;
        client.get("a").await.expect("get");
        let quiet = tasks();
        let mut kept = Vec::new();
        for _ in 0..200 {
            let lease = client.lease_grant(60).await.expect("grant").id;
            kept.push(client.lease_keep_alive(lease).await.expect("kept"));
        }
        assert!(tasks() <= quiet + 4, "{} tasks", tasks());
        drop(kept);
        until("the stream's tasks are gone", || async { tasks() <= quiet }).await;
        let lease = client.lease_grant(60).await.expect("grant").id;
        let mut one = client.lease_keep_alive(lease).await.expect("kept");
        client.close();
        assert_eq!(one.lost().await, Error::Closed);
    });
}
