//! Sessions, locks, elections and STM, through a real server.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use etch_client::concurrency::{Election, Isolation, Mutex, Session, Stm};
use etch_client::{Client, Error, pb, put};
use futures_util::{FutureExt, StreamExt};

use crate::common::{Mock, Mode, Proxy, each, run, until};

#[test]
fn a_session_ends_with_its_scope_and_tells_when_it_is_lost() {
    each(async |server| {
        let client = server.client().await;
        let inside = Session::scope(&client, 10, async |session| {
            let lease = session.lease();
            session.client().put("s", "1").lease(lease).await?;
            Ok(lease)
        });
        let lease = inside.await.expect("done");
        assert_eq!(client.lease_time_to_live(lease).await.expect("ttl").ttl, -1);
        assert_eq!(client.get("s").await.expect("get").count, 0);

        let session = Session::new(&client).ttl(10).await.expect("session");
        client.lease_revoke(session.lease()).await.expect("revoke");
        assert_eq!(session.lost().await, Error::LeaseLost(session.lease()));
        let mutex = Mutex::exclusive(&session, "m");
        assert!(matches!(mutex.lock().await.err(), Some(Error::LeaseLost(_))));

        let session = Session::new(&client).ttl(10).await.expect("session");
        let lease = session.lease();
        drop(session);
        until("a dropped session's lease is revoked", || async {
            client.lease_time_to_live(lease).await.is_ok_and(|left| left.ttl == -1)
        })
        .await;
        let session = Session::new(&client).ttl(10).await.expect("session");
        let lease = session.lease();
        session.orphan();
        let heir = Session::new(&client).ttl(10).lease(lease).await.expect("taken over");
        assert_eq!(heir.lease(), lease);
        heir.close().await.expect("closed");
    });
}

#[test]
fn a_session_ends_even_if_its_close_is_dropped() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(60).await.expect("session");
        let lease = session.lease();
        let _lock = Mutex::exclusive(&session, "holds the session, too");
        {
            let mut closing = std::pin::pin!(session.close());
            // Poll the `close` future once, and then drop it.
            _ = std::future::poll_fn(|cx| Poll::Ready(closing.as_mut().poll(cx))).await;
        }
        until("the lease is revoked", || async {
            client.lease_time_to_live(lease).await.is_ok_and(|left| left.ttl == -1)
        })
        .await;
    });
}

/// `Session::scope` must not wait to revoke a lost lease: the cluster may be unreachable, and the
/// revocation would then hang.
#[test]
fn a_scope_does_not_wait_for_the_end_of_a_lost_lease() {
    run(async {
        let server = Mock::start(async |mut call| match call.number {
            0 => {
                call.say(&pb::LeaseGrantResponse { id: 7, ttl: 10_000, ..Default::default() });
                call.end(0, "");
            }
            1 => {
                for ttl in [3, 0] {
                    let request: pb::LeaseKeepAliveRequest = call.next().await.expect("a request");
                    let id = request.id;
                    call.say(&pb::LeaseKeepAliveResponse { header: None, id, ttl });
                }
                // Keep the call open until the client ends the stream.
                call.next::<pb::LeaseKeepAliveRequest>().await;
            }
            _ => std::future::pending().await,
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        let ended: Result<(), Error> =
            Session::scope(&client, 10_000, async |_| std::future::pending().await).await;
        assert_eq!(ended, Err(Error::LeaseLost(7)));
    });
}

/// Lock and election keys end with the lease ID in hexadecimal. As in Go, a negative ID has a minus
/// sign.
#[test]
fn places_in_line_bear_the_lease_as_go_writes_it() {
    each(async |server| {
        let client = server.client().await;
        for (lease, name) in [(0x2a, "2a"), (-0xff, "-ff")] {
            client.lease_grant(60).id(lease).await.expect("grant");
            let session = Session::new(&client).lease(lease).await.expect("session");
            let guard = Mutex::exclusive(&session, "lock").lock().await.expect("lock");
            assert_eq!(&guard.key()[..], format!("lock/{name}").as_bytes());
            let leads = Election::new(&session, "vote").campaign("me").await.expect("elected");
            assert_eq!(&leads.key()[..], format!("vote/{name}").as_bytes());
            guard.unlock().await.expect("unlock");
            leads.resign().await.expect("resign");
        }
    });
}

#[test]
fn a_lock_is_held_by_one_at_a_time_with_growing_numbers() {
    each(async |server| {
        let inside = Arc::new(AtomicUsize::new(0));
        let last = Arc::new(AtomicI64::new(0));
        let mut tasks = Vec::new();
        for _ in 0..4 {
            let client = server.client().await;
            let inside = inside.clone();
            let last = last.clone();
            tasks.push(tokio::spawn(async move {
                let session = Session::new(&client).ttl(20).await?;
                for _ in 0..5 {
                    let guard = Mutex::exclusive(&session, "lock").lock().await?;
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two at once");
                    assert!(last.swap(guard.fencing(), Ordering::SeqCst) < guard.fencing());
                    let fenced = client.txn().when(guard.is_owner()).then(put("data", "x"));
                    assert!(fenced.await?.succeeded);
                    inside.fetch_sub(1, Ordering::SeqCst);
                    guard.unlock().await?;
                }
                session.close().await
            }));
        }
        for task in tasks {
            task.await.expect("the task").expect("no error");
        }
        assert_eq!(server.client().await.get("lock/").prefix().await.expect("get").count, 0);
    });
}

#[test]
fn try_lock_and_dropped_waiters_leave_nothing_in_line() {
    each(async |server| {
        let client = server.client().await;
        let one = Session::new(&client).ttl(20).await.expect("session");
        let two = Session::new(&client).ttl(20).await.expect("session");
        let held = Mutex::exclusive(&one, "l").lock().await.expect("lock");
        let waiting = Mutex::exclusive(&two, "l");
        assert_eq!(waiting.try_lock().await.err(), Some(Error::Locked));
        let line = || async { client.get("l/").prefix().await.map(|all| all.count) };
        assert_eq!(line().await, Ok(1));
        let impatient = tokio::time::timeout(Duration::from_millis(300), waiting.lock()).await;
        assert!(impatient.is_err(), "it is held");
        until("the waiter left the line", || async { line().await == Ok(1) }).await;
        drop(held);
        let held = waiting.lock().await.expect("the lock was let go");
        assert!(held.key().starts_with(b"l/"));
        held.unlock().await.expect("unlock");
        waiting.try_lock().await.expect("free").unlock().await.expect("unlock");
        assert_eq!(line().await, Ok(0));
    });
}

/// Joins the wait queue `l` of a lock or an election, and stays in it.
async fn stand(session: Session, campaigns: bool) -> Result<(), Error> {
    if campaigns {
        Election::new(&session, "l").campaign("me").await?.keep();
    } else {
        Mutex::exclusive(&session, "l").lock().await?.keep();
    }
    Ok(())
}

#[test]
fn who_gives_up_while_it_asks_is_not_left_in_line() {
    each(async |server| {
        let direct = server.client().await;
        let in_line = async |count: i64| {
            until("so many are in line", || async {
                direct.get("l/").prefix().await.is_ok_and(|all| all.count == count)
            })
            .await;
        };
        let proxy = Proxy::start(server.address()).await;
        let far = crate::common::client(&proxy.endpoint).await;
        let session = Session::new(&far).ttl(60).await.expect("session");
        for campaigns in [false, true] {
            // The caller drops the future before the response arrives.
            proxy.set(Mode::HoldReplies);
            let asking = tokio::spawn(stand(session.clone(), campaigns));
            in_line(1).await;
            asking.abort();
            assert!(asking.await.is_err_and(|error| error.is_cancelled()));
            proxy.set(Mode::Pass);
            in_line(0).await;
            // The deletion must have its response before responses are held again.
            far.get("l/").await.expect("a get");
            // The connection breaks before the response arrives.
            proxy.set(Mode::HoldReplies);
            let asking = tokio::spawn(stand(session.clone(), campaigns));
            in_line(1).await;
            proxy.cut_once().await;
            let error = asking.await.expect("the task").expect_err("no answer");
            assert!(error.may_have_happened(), "{error:?}");
            in_line(0).await;
            far.get("l/").await.expect("a get");
        }
    });
}

#[test]
fn who_stands_in_line_again_has_a_new_place() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(60).await.expect("session");
        let mutex = Mutex::exclusive(&session, "l");
        for _ in 0..20 {
            drop(mutex.lock().await.expect("lock"));
            let guard = mutex.lock().await.expect("lock");
            // The first attempt's cleanup has finished, and has not deleted the second's key.
            let held = client.txn().when(guard.is_owner()).await.expect("txn");
            assert!(held.succeeded);
            guard.unlock().await.expect("unlock");
        }
    });
}

#[test]
fn a_failed_try_lock_leaves_a_waiter_of_its_session_in_the_queue() {
    each(async |server| {
        let client = server.client().await;
        let one = Session::new(&client).ttl(60).await.expect("session");
        let two = Session::new(&client).ttl(60).await.expect("session");
        let held = Mutex::exclusive(&one, "l").lock().await.expect("lock");
        let mutex = Mutex::exclusive(&two, "l");
        let mut waiter = Box::pin(mutex.lock());
        assert!(waiter.as_mut().now_or_never().is_none());
        let (locked, ()) = tokio::join!(waiter, async {
            assert_eq!(mutex.try_lock().await.err(), Some(Error::Locked));
            held.unlock().await.expect("unlock");
        });
        drop(locked.expect("its key is still there"));
    });
}

#[test]
fn a_lease_that_cannot_be_taken_over_is_let_be() {
    each(async |server| {
        let client = server.client().await;
        let lease = client.lease_grant(60).await.expect("grant").id;
        let proxy = Proxy::start(server.address()).await;
        let far = crate::common::client(&proxy.endpoint).await;
        far.get("warm").await.expect("get");
        proxy.set(Mode::HoldReplies);
        let far = far.with_timeout(Duration::from_millis(500));
        let error = Session::new(&far).lease(lease).await.expect_err("no answer");
        assert!(matches!(error, Error::Deadline { .. }), "{error:?}");
        assert!(client.lease_time_to_live(lease).await.expect("time to live").ttl > 0);
    });
}

/// A waiter whose lease has ended does not get the lock.
#[test]
fn i11456_no_lock_after_the_own_lease_is_gone() {
    each(async |server| {
        let client = server.client().await;
        let one = Session::new(&client).ttl(20).await.expect("session");
        let proxy = Proxy::start(server.address()).await;
        let far = crate::common::client(&proxy.endpoint).await;
        let two = Session::new(&far).ttl(20).await.expect("session");
        let held = Mutex::exclusive(&one, "l").lock().await.expect("lock");
        let mutex = Mutex::exclusive(&two, "l");
        let waiting = tokio::spawn(async move { mutex.lock().await.map(|guard| guard.fencing()) });
        until("both are in line", || async {
            client.get("l/").prefix().await.is_ok_and(|all| all.count == 2)
        })
        .await;
        proxy.set(Mode::Hang);
        client.lease_revoke(two.lease()).await.expect("revoke");
        held.unlock().await.expect("unlock");
        proxy.set(Mode::Pass);
        let error = waiting.await.expect("the task").expect_err("not the owner");
        assert!(matches!(error, Error::LeaseLost(_)), "{error:?}");
    });
}

#[test]
fn elections_have_one_leader_and_observers_see_each() {
    each(async |server| {
        let client = server.client().await;
        let one = Session::new(&client).ttl(20).await.expect("session");
        let two = Session::new(&client).ttl(20).await.expect("session");
        let first = Election::new(&one, "e");
        let second = Election::new(&two, "e");
        assert_eq!(first.leader().await.err(), Some(Error::NotLeading));
        let mut leaders = second.observe();
        let mut leader = first.campaign("one").await.expect("elected");
        let seen = |kv: Option<Result<etch_client::KeyValue, Error>>| {
            String::from_utf8(kv.expect("goes on").expect("no error").value.to_vec()).expect("text")
        };
        assert_eq!(seen(leaders.next().await), "one");
        leader.proclaim("one, again").await.expect("leads");
        assert_eq!(seen(leaders.next().await), "one, again");
        let waiting = tokio::spawn(async move { second.campaign("two").await });
        until("two candidates", || async {
            client.get("e/").prefix().await.is_ok_and(|all| all.count == 2)
        })
        .await;
        assert_eq!(first.leader().await.expect("a leader").value, "one, again");
        let (key, revision) = leader.keep();
        first.resume(key, revision).resign().await.expect("resigned");
        let mut leader = waiting.await.expect("the task").expect("elected");
        assert_eq!(seen(leaders.next().await), "two");
        assert!(leader.revision() > revision);
        client.lease_revoke(two.lease()).await.expect("revoke");
        assert_eq!(leader.proclaim("too late").await, Err(Error::NotLeading));
    });
}

async fn amount(tx: &Stm, key: &str) -> Result<i64, Error> {
    let value = tx.get(key).await?;
    let text = String::from_utf8_lossy(&value).into_owned();
    text.parse::<i64>().map_err(|e| Error::Malformed(e.to_string()))
}

async fn balance(client: &Client, account: usize) -> i64 {
    let read = client.get(format!("acc/{account}")).await.expect("get");
    std::str::from_utf8(&read.kvs[0].value).expect("text").parse().expect("a number")
}

#[test]
fn money_is_neither_made_nor_lost_by_transfers() {
    each(async |server| {
        for isolation in
            [Isolation::SerializableSnapshot, Isolation::Serializable, Isolation::RepeatableReads]
        {
            let client = server.client().await;
            for account in 0..3 {
                client.put(format!("acc/{account}"), "100").await.expect("put");
            }
            let mut tasks = Vec::new();
            for task in 0..3usize {
                let client = client.clone();
                tasks.push(tokio::spawn(async move {
                    for n in 0..10 {
                        let from = format!("acc/{task}");
                        let to = format!("acc/{}", (task + n) % 3);
                        let stm = client.stm().isolation(isolation).prefetch([&from]);
                        stm.run(|tx| {
                            let from = &from;
                            let to = &to;
                            async move {
                                let left = amount(&tx, from).await? - 1;
                                tx.put(from, left.to_string());
                                let more = amount(&tx, to).await? + 1;
                                tx.put(to, more.to_string());
                                Ok(())
                            }
                        })
                        .await
                        .expect("a transfer");
                    }
                }));
            }
            for task in tasks {
                task.await.expect("the task");
            }
            let total =
                balance(&client, 0).await + balance(&client, 1).await + balance(&client, 2).await;
            assert_eq!(total, 300, "{isolation:?}");
        }
    });
}

#[test]
fn isolation_levels_differ_where_they_should() {
    each(async |server| {
        // Each row has the expected number of attempts when a concurrent write changes a key that
        // the transaction reads (`read`), or a key that the transaction only writes (`blind`).
        for (isolation, read, blind) in [
            (Isolation::SerializableSnapshot, 2, 2),
            (Isolation::Serializable, 2, 1),
            (Isolation::RepeatableReads, 2, 1),
            (Isolation::ReadCommitted, 1, 1),
        ] {
            for (meddled, expected) in [("read", read), ("blind", blind)] {
                let client = server.client().await;
                client.put("read", "0").await.expect("put");
                client.put("blind", "0").await.expect("put");
                let runs = AtomicUsize::new(0);
                let runs = &runs;
                let meddler = &client;
                client
                    .stm()
                    .isolation(isolation)
                    .run(|tx| async move {
                        tx.get("read").await?;
                        if runs.fetch_add(1, Ordering::SeqCst) == 0 {
                            meddler.put(meddled, "meddled").await?;
                        }
                        tx.put("blind", "mine");
                        Ok(())
                    })
                    .await
                    .expect("goes through");
                assert_eq!(runs.load(Ordering::SeqCst), expected, "{isolation:?}, {meddled}");
            }
        }
    });
}

#[test]
fn a_transaction_s_error_writes_nothing_and_its_own_writes_are_read() {
    each(async |server| {
        let client = server.client().await;
        let refused = client
            .stm()
            .run(|tx| async move {
                tx.put("a", "1");
                assert_eq!(tx.get("a").await?, "1");
                tx.delete("a");
                assert_eq!(tx.get("a").await?, "");
                tx.put("a", "2");
                Err::<(), _>(Error::Invalid("changed my mind".into()))
            })
            .await;
        assert!(matches!(refused, Err(Error::Invalid(_))));
        assert_eq!(client.get("a").await.expect("get").count, 0);
    });
}

#[test]
fn concurrent_reads_of_a_transaction_see_one_revision() {
    run(async {
        // The server's revision grows with each call, and each value is the revision that was read.
        let server = Mock::start(async |mut call| {
            let request: pb::TxnRequest = call.next().await.expect("a request");
            let revision = 10 + call.number as i64;
            let read = |op: pb::RequestOp| {
                let Some(pb::request_op::Request::RequestRange(range)) = op.request else {
                    panic!("no read");
                };
                let at = if range.revision > 0 { range.revision } else { revision };
                let kv =
                    etch_client::KeyValue { value: at.to_string().into(), ..Default::default() };
                let range = pb::RangeResponse { kvs: vec![kv], ..Default::default() };
                pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(range)) }
            };
            let header = Some(pb::ResponseHeader { revision, ..Default::default() });
            let responses = request.success.into_iter().map(read).collect();
            call.say(&pb::TxnResponse { header, succeeded: true, responses });
            call.end(0, "");
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        let both = |tx: Stm| async move { tokio::try_join!(tx.get("a"), tx.get("b")) };
        let ((a, b), _) = client.stm().run(both).await.expect("committed");
        assert_eq!(a, b);
    });
}
