//! What the calls that wait leave behind if they are canceled, at each point at which they can be.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::task::Poll;

use etch_api::Method;
use etch_api::pb::{etcdserverpb as pb, mvccpb::KeyValue};
use etch_client::concurrency::{Election, Mutex, Session};
use etch_client::recipes::{Barrier, DoubleBarrier, PriorityQueue, Queue, RwLock};
use etch_client::{Bytes, Client, Error, EtcdError, Result};
use futures_util::{FutureExt, StreamExt};

use crate::common::{Mock, client, each, run, until};

/// Polls the future at most `polls` times, and drops it the next time that it is woken.
async fn cancel_after<T>(mut polls: usize, future: impl Future<Output = T>) -> Option<T> {
    let mut future = std::pin::pin!(future);
    std::future::poll_fn(|cx| match polls.checked_sub(1) {
        None => Poll::Ready(None),
        Some(left) => {
            polls = left;
            future.as_mut().poll(cx).map(Some)
        }
    })
    .await
}

/// Cancels a call later and later, until it completes.
async fn in_the_end<T>(mut call: impl AsyncFnMut() -> T) -> T {
    let mut polls = 0;
    loop {
        polls += 1;
        if let Some(result) = cancel_after(polls, call()).await {
            return result;
        }
    }
}

async fn await_keys(client: &Client, prefix: &str, count: i64) {
    until("the number of keys", || async {
        client.get(prefix).prefix().await.is_ok_and(|all| all.count == count)
    })
    .await;
}

#[test]
fn a_worker_that_cancels_dequeue_gets_every_job_once() {
    each(async |server| {
        let client = server.client().await;
        let (queue, urgent) = (Queue::new(&client, "q"), PriorityQueue::new(&client, "p"));
        let jobs: BTreeSet<Bytes> = (0..5).map(|job| job.to_string().into()).collect();
        for job in &jobs {
            queue.enqueue(job).await.expect("enqueue");
            urgent.enqueue(job, 1).await.expect("enqueue");
        }
        let mut received = [BTreeSet::new(), BTreeSet::new()];
        for _ in &jobs {
            received[0].insert(in_the_end(async || queue.dequeue().await).await.expect("a job"));
            received[1].insert(in_the_end(async || urgent.dequeue().await).await.expect("a job"));
        }
        assert_eq!(received, [jobs.clone(), jobs]);
        queue.close().await.expect("closed");
        urgent.close().await.expect("closed");
        assert_eq!(client.get("p/").range("r").await.expect("get").count, 0);
    });
}

/// Cancels `dequeue` after the server has deleted the only key below `q/`.
async fn cancel_while_taking(
    client: &Client,
    enqueue: impl AsyncFn() -> Result<()>,
    dequeue: impl AsyncFn() -> Result<Bytes>,
) {
    loop {
        enqueue().await.expect("enqueue");
        let mut polls = 1;
        while cancel_after(polls, dequeue()).await.is_none() {
            if client.get("q/").prefix().await.expect("get").count == 0 {
                return;
            }
            polls += 1;
        }
    }
}

#[test]
fn the_job_of_a_canceled_dequeue_goes_back_if_no_call_follows() {
    each(async |server| {
        let client = server.client().await;
        let other = Queue::new(&client, "q");
        for ending in ["idle", "drop", "close", "canceled close"] {
            let queue = Queue::new(&client, "q");
            let enqueue = async || queue.enqueue(ending).await;
            cancel_while_taking(&client, enqueue, async || queue.dequeue().await).await;
            match ending {
                "drop" => drop(queue),
                "close" => {
                    queue.close().await.expect("closed");
                    assert_eq!(client.get("q/").prefix().await.expect("get").count, 1);
                }
                "canceled close" => drop(queue.close().now_or_never()),
                _ => {}
            }
            assert_eq!(other.dequeue().await.expect("a job"), ending);
        }
    });
}

#[test]
fn a_job_that_goes_back_keeps_its_priority_and_replaces_no_other_job() {
    each(async |server| {
        let client = server.client().await;
        let (queue, other) = (PriorityQueue::new(&client, "q"), PriorityQueue::new(&client, "q"));
        let enqueue = async || queue.enqueue("job", 5).await;
        cancel_while_taking(&client, enqueue, async || queue.dequeue().await).await;
        for (job, priority) in [("job", 5), ("last", 6), ("first", 4)] {
            other.enqueue(job, priority).await.expect("enqueue");
        }
        queue.close().await.expect("closed");
        for job in ["first", "job", "job", "last"] {
            assert_eq!(other.dequeue().await.expect("a job"), job);
        }
    });
}

/// A mock member whose queue has one job. The member refuses writes with `refusal` until it is repaired.
struct Refusing {
    mock: Mock,
    deletes: Arc<AtomicUsize>,
    writes: Arc<AtomicUsize>,
    is_repaired: Arc<AtomicBool>,
}

impl Refusing {
    async fn start(refusal: EtcdError) -> Refusing {
        let [deletes, writes] = [(); 2].map(|()| Arc::new(AtomicUsize::new(0)));
        let is_repaired = Arc::new(AtomicBool::new(false));
        let shared = (deletes.clone(), writes.clone(), is_repaired.clone());
        let mock = Mock::start(move |mut call| {
            let (deletes, writes, is_repaired) = shared.clone();
            async move {
                if call.head.uri.path() == Method::Range.path() {
                    let job = KeyValue { key: "q/1".into(), value: "job".into(), ..<_>::default() };
                    call.say(&pb::RangeResponse { kvs: vec![job], ..<_>::default() });
                    return call.end(0, "");
                }
                let txn = call.next::<pb::TxnRequest>().await.expect("a transaction");
                let is_put =
                    matches!(txn.success[0].request, Some(pb::request_op::Request::RequestPut(_)));
                let is_refused = is_put && !is_repaired.load(SeqCst);
                (if is_put { writes } else { deletes }).fetch_add(1, SeqCst);
                if is_refused {
                    return call.end(refusal.code() as u32, refusal.message());
                }
                call.say(&pb::TxnResponse { succeeded: true, ..<_>::default() });
                call.end(0, "");
            }
        });
        Refusing { mock: mock.await, deletes, writes, is_repaired }
    }

    /// Returns a queue that has tried to put back the job of a canceled `dequeue`.
    async fn queue_after_refusal(&self) -> Queue {
        let queue = Queue::new(&client(&self.mock.endpoint).await, "q");
        while self.writes.load(SeqCst) == 0 {
            self.deletes.store(0, SeqCst);
            let mut polls = 1;
            while cancel_after(polls, queue.dequeue()).await.is_none() {
                if self.deletes.load(SeqCst) > 0 {
                    until("the job is refused", || async { self.writes.load(SeqCst) > 0 }).await;
                    break;
                }
                polls += 1;
            }
        }
        queue
    }
}

#[test]
fn a_job_that_cannot_go_back_is_kept_for_the_next_call() {
    for refusal in [EtcdError::NoSpace, EtcdError::PermissionDenied] {
        run(async {
            let member = Refusing::start(refusal).await;
            let queue = member.queue_after_refusal().await;
            assert_eq!(queue.dequeue().await.expect("the job"), "job");
            assert_eq!(member.deletes.load(SeqCst), 1);
            queue.close().await.expect("no job is left");
        });
    }
}

#[test]
fn close_tries_again_to_put_a_job_back() {
    for is_repaired in [false, true] {
        run(async {
            let member = Refusing::start(EtcdError::Timeout).await;
            let queue = member.queue_after_refusal().await;
            until("the write is repeated", || async { member.writes.load(SeqCst) == 3 }).await;
            member.is_repaired.store(is_repaired, SeqCst);
            let returned = queue.close().await.err().map(|failure| failure.item);
            assert_eq!(returned, (!is_repaired).then(|| Bytes::from("job")));
            assert_eq!(member.writes.load(SeqCst), if is_repaired { 4 } else { 6 });
        });
    }
}

/// Cancels a call that creates a key below `l/` later and later, and checks that the key goes away.
async fn leaves_no_key<T>(client: &Client, mut call: impl AsyncFnMut() -> Result<T>) {
    for polls in 1.. {
        let is_done = cancel_after(polls, call()).await.transpose().expect("no error").is_some();
        await_keys(client, "l/", 0).await;
        if is_done {
            return;
        }
    }
}

#[test]
fn canceled_locks_elections_and_releases_leave_no_key() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(600).await.expect("a session");
        let (mutex, lock) = (Mutex::exclusive(&session, "l"), RwLock::new(&session, "l"));
        let election = Election::new(&session, "l");
        leaves_no_key(&client, async || mutex.lock().await?.unlock().await).await;
        leaves_no_key(&client, async || mutex.try_lock().await?.unlock().await).await;
        leaves_no_key(&client, async || election.campaign("me").await?.resign().await).await;
        leaves_no_key(&client, async || lock.read().await?.unlock().await).await;
        leaves_no_key(&client, async || lock.write().await?.unlock().await).await;
        let scoped = async |session: Session| {
            Mutex::exclusive(&session, "l").lock().await.map(|guard| guard.keep())
        };
        leaves_no_key(&client, async || Session::scope(&client, 600, scoped).await).await;
    });
}

/// Cancels `call` while it waits behind one other key below `l/`.
async fn cancel_in_queue<T>(client: &Client, call: impl Future<Output = T>) {
    tokio::select! {
        _ = call => panic!("the call has not waited"),
        () = await_keys(client, "l/", 2) => {}
    }
    await_keys(client, "l/", 1).await;
}

#[test]
fn canceled_waiters_leave_the_queue() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(600).await.expect("a session");
        client.put("l/write/holder", "").await.expect("put");
        cancel_in_queue(&client, Mutex::exclusive(&session, "l").lock()).await;
        cancel_in_queue(&client, Election::new(&session, "l").campaign("me")).await;
        cancel_in_queue(&client, RwLock::new(&session, "l").read()).await;
        cancel_in_queue(&client, RwLock::new(&session, "l").write()).await;
        cancel_in_queue(&client, DoubleBarrier::new(&session, "l", 2).enter()).await;
    });
}

#[test]
fn barriers_work_after_canceled_waits() {
    each(async |server| {
        let client = server.client().await;
        let barrier = Barrier::new(&client, "b");
        barrier.hold().await.expect("held");
        assert!(cancel_after(1, barrier.wait()).await.is_none());
        assert_eq!(barrier.hold().await, Err(Error::Locked));
        barrier.release().await.expect("released");
        in_the_end(async || barrier.wait().await).await.expect("open");

        let session = Session::new(&client).ttl(600).await.expect("a session");
        let [mut one, mut two] = [(); 2].map(|()| DoubleBarrier::new(&session, "d", 2));
        tokio::try_join!(one.enter(), two.enter()).expect("both have entered");
        assert!(one.leave().now_or_never().is_none());
        await_keys(&client, "d/waiters", 1).await;
        tokio::try_join!(one.leave(), two.leave()).expect("both have left");
        await_keys(&client, "d/", 0).await;
    });
}

#[test]
fn streams_lose_no_item_to_a_canceled_wait() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(600).await.expect("a session");
        let mut watch = client.watch("e/").prefix().await.expect("a watch");
        let mut followed = client.follow_prefix("e/");
        let mut leaders = Election::new(&session, "e").observe();
        let mut copy = std::collections::BTreeMap::new();
        in_the_end(async || followed.next().await).await.expect("an item").expect("the keys");
        for value in ["1", "2", "3"] {
            assert!(watch.next().now_or_never().is_none());
            assert!(followed.next().now_or_never().is_none());
            assert!(leaders.next().now_or_never().is_none());
            client.put("e/key", value).await.expect("put");
            let response = in_the_end(async || watch.next().await).await.unwrap().unwrap();
            assert_eq!(response.events[0].kv.as_ref().expect("a key").value, value);
            in_the_end(async || followed.next().await).await.unwrap().unwrap().apply_to(&mut copy);
            assert_eq!(copy[&Bytes::from("e/key")], value);
            assert_eq!(
                in_the_end(async || leaders.next().await).await.unwrap().unwrap().value,
                value
            );
        }

        client.put("e/other", "").await.expect("put");
        let mut chunks = client.get("e/").prefix().stream().page(1);
        let mut keys = Vec::new();
        while let Some(chunk) = in_the_end(async || chunks.next().await).await {
            keys.extend(chunk.expect("a chunk").kvs.into_iter().map(|kv| kv.key));
        }
        assert_eq!(keys, ["e/key", "e/other"]);
    });
}

#[test]
fn a_canceled_wait_does_not_hide_the_loss_of_a_lease() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(3).await.expect("a session");
        let mut kept = client.lease_keep_alive(session.lease()).await.expect("renewed");
        drop((kept.next().now_or_never(), kept.lost().now_or_never()));
        drop(session.lost().now_or_never());
        client.lease_revoke(session.lease()).await.expect("revoke");
        let lost = Error::LeaseLost(session.lease());
        assert_eq!(in_the_end(async || kept.lost().await).await, lost);
        assert_eq!(in_the_end(async || session.lost().await).await, lost);
    });
}
