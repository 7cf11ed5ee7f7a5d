//! What a guard keeps alive, and how locks and elections exclude the tasks of one session.

use etch_client::concurrency::{Election, Guard, Mutex, Session};
use etch_client::recipes::RwLock;
use etch_client::{Client, Error, Result, put};
use futures_util::FutureExt;

use crate::common::{Mock, each, run, until};

async fn session(client: &Client) -> Session {
    Session::new(client).ttl(60).await.expect("a session")
}

async fn await_no_keys(client: &Client, prefix: &str) {
    until("the keys are deleted", || async {
        client.get(prefix).prefix().await.is_ok_and(|all| all.count == 0)
    })
    .await;
}

#[test]
fn a_guard_keeps_its_session_alive() {
    each(async |server| {
        let client = server.client().await;
        let only = Mutex::exclusive(&session(&client).await, "l/b").lock().await.expect("lock");
        let write = RwLock::new(&session(&client).await, "l/c").write().await.expect("lock");
        let leads = Election::new(&session(&client).await, "l/d").campaign("").await.expect("won");
        // This session is dropped last, so its lease is not revoked before the others.
        Mutex::exclusive(&session(&client).await, "kept").lock().await.expect("lock").keep();
        await_no_keys(&client, "kept/").await;
        assert_eq!(client.get("l/").prefix().await.expect("get").count, 3);

        for session in [only.session(), write.session(), leads.session()] {
            assert!(!session.is_lost());
            session.clone().close().await.expect("closed");
            assert_eq!(session.lost().await, Error::LeaseLost(session.lease()));
        }
        assert_eq!(client.get("l/").prefix().await.expect("get").count, 0);
    });
}

#[test]
fn a_guard_that_is_dropped_outside_a_runtime_releases_its_lock() {
    each(async |server| {
        let client = server.client().await;
        let lasting = session(&client).await;
        let guard = Mutex::exclusive(&lasting, "l/guard").lock().await.expect("lock");
        let short = session(&client).await;
        Mutex::exclusive(&short, "l/session").lock().await.expect("lock").keep();
        std::thread::spawn(move || drop((guard, short))).join().expect("no panic");
        await_no_keys(&client, "l/").await;
    });
}

async fn counter(client: &Client) -> Result<u32> {
    let kvs = client.get("counter").await?.kvs;
    Ok(kvs.first().map_or(0, |kv| String::from_utf8_lossy(&kv.value).parse().expect("a number")))
}

#[test]
fn an_exclusive_lock_admits_one_task_at_a_time() {
    each(async |server| {
        let client = server.client().await;
        let sessions = [session(&client).await, session(&client).await];
        let mut tasks = tokio::task::JoinSet::<Result<Vec<i64>>>::new();
        for task in 0..8 {
            let mutex = Mutex::exclusive(&sessions[task % 2], "l");
            let client = client.clone();
            tasks.spawn(async move {
                let mut tokens = Vec::new();
                for round in 0..4 {
                    let guard = mutex.lock().await?;
                    tokens.push(guard.fencing());
                    let add = put("counter", (counter(&client).await? + 1).to_string());
                    assert!(client.txn().when(guard.is_owner()).then(add).await?.succeeded);
                    if round % 2 == 0 {
                        guard.unlock().await?;
                    }
                }
                Ok(tokens)
            });
        }
        let tokens = tasks.join_all().await.into_iter().flat_map(|task| task.expect("no error"));
        assert_eq!(tokens.collect::<std::collections::BTreeSet<_>>().len(), 32);
        assert_eq!(counter(&client).await, Ok(32));
    });
}

#[test]
fn a_task_waits_for_its_own_session_until_the_unlock_or_the_loss() {
    each(async |server| {
        let client = server.client().await;
        let session = session(&client).await;
        let mutex = Mutex::exclusive(&session, "l");
        let first = mutex.lock().await.expect("lock");
        assert_eq!(mutex.try_lock().await.err(), Some(Error::Locked));
        assert!(mutex.lock().now_or_never().is_none());
        assert!(client.txn().when(first.is_owner()).await.expect("txn").succeeded);
        let fencing = first.fencing();
        drop(first);
        let second: Guard = mutex.try_lock().await.expect("it is free");
        assert!(second.fencing() > fencing);
        second.keep();
        assert_eq!(mutex.try_lock().await.err(), Some(Error::Locked));
        let (waited, _) = tokio::join!(mutex.lock(), session.clone().close());
        assert_eq!(waited.err(), Some(Error::LeaseLost(session.lease())));
    });
}

#[test]
fn a_second_campaign_of_a_session_waits_for_the_first() {
    each(async |server| {
        let client = server.client().await;
        let election = Election::new(&session(&client).await, "e");
        let first = election.campaign("first").await.expect("elected");
        let revision = first.revision();
        let mut second = Box::pin(election.campaign("second"));
        // The second call gets its turns while this task makes as many requests as a campaign needs.
        for _ in 0..10 {
            assert!(second.as_mut().now_or_never().is_none());
            client.put("other", "").await.expect("put");
        }
        assert_eq!(election.leader().await.expect("a leader").value, "first");
        first.resign().await.expect("resigned");
        let mut second = second.await.expect("elected");
        assert!(second.revision() > revision);

        // A leadership that is known to have ended does not block its session.
        client.delete(second.key()).await.expect("delete");
        assert_eq!(second.proclaim("late").await, Err(Error::NotLeading));
        let mut third = election.campaign("third").await.expect("elected");
        second.resign().await.expect("nothing to do");
        third.proclaim("still third").await.expect("it leads");
    });
}

#[test]
fn only_one_task_resumes_a_kept_leadership() {
    each(async |server| {
        let client = server.client().await;
        let election = Election::new(&session(&client).await, "e");
        let (key, revision) = election.campaign("kept").await.expect("elected").keep();
        let mut first = election.resume(&key, revision);
        let mut second = election.resume(&key, revision);
        assert!(!client.txn().when(second.is_leader()).await.expect("txn").succeeded);
        assert_eq!(second.proclaim("second").await, Err(Error::NotLeading));
        second.resign().await.expect("nothing to do");
        first.proclaim("first").await.expect("it leads");
        first.resign().await.expect("resigned");
        assert!(election.campaign("next").await.expect("elected").revision() > revision);
    });
}

#[test]
fn the_writers_of_one_session_exclude_each_other() {
    each(async |server| {
        let client = server.client().await;
        let lock = RwLock::new(&session(&client).await, "l");
        let first = lock.write().await.expect("lock");
        let queued = until("the second writer waits", || async {
            client.get("l/").prefix().await.is_ok_and(|all| all.count == 2)
        });
        let mut second = Box::pin(lock.write());
        tokio::select! {
            _ = &mut second => panic!("two writers"),
            () = queued => {}
        }
        first.unlock().await.expect("unlock");
        drop(second.await.expect("lock"));
    });
}

#[test]
fn a_scope_returns_its_result_even_if_the_revocation_fails() {
    use etch_client::pb;
    run(async {
        let server = Mock::start(async |mut call| match call.number {
            0 => {
                call.say(&pb::LeaseGrantResponse { id: 7, ttl: 600, ..Default::default() });
                call.end(0, "");
            }
            1 => {
                while call.next::<pb::LeaseKeepAliveRequest>().await.is_some() {
                    call.say(&pb::LeaseKeepAliveResponse { header: None, id: 7, ttl: 600 });
                }
            }
            _ => call.end(14, "unavailable"),
        })
        .await;
        let client = crate::common::client(&server.endpoint).await;
        assert_eq!(Session::scope(&client, 600, async |_| Ok("done")).await, Ok("done"));
    });
}
