//! Queues, barriers and the read-write lock, through a real server.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use etch_client::concurrency::Session;
use etch_client::recipes::{Barrier, DoubleBarrier, PriorityQueue, Queue, RwLock};
use etch_client::{BoxFuture, CallOptions, Client, Error, Kv, RangeStream, Result, pb};

use crate::common::{each, until};

struct Woken(tokio::sync::Notify);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Drops the future `asking` after the server has stored its key but before the future has seen the
/// response. Then waits until the key is deleted.
async fn drop_while_asking<T>(client: &Client, asking: impl Future<Output = T>) {
    let in_line = async || client.get("l/").prefix().await.expect("get").count;
    {
        let woken = Arc::new(Woken(tokio::sync::Notify::new()));
        let waker = Waker::from(woken.clone());
        let mut asking = std::pin::pin!(asking);
        while in_line().await == 0 {
            let polled = asking.as_mut().poll(&mut Context::from_waker(&waker));
            assert!(polled.is_pending());
            woken.0.notified().await;
        }
    }
    until("the key is gone", || async { in_line().await == 0 }).await;
}

#[test]
fn a_dropped_rwlock_or_double_barrier_leaves_no_key_behind() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(60).await.expect("session");
        let lock = RwLock::new(&session, "l");
        drop_while_asking(&client, lock.read()).await;
        drop_while_asking(&client, lock.write()).await;
        drop_while_asking(&client, DoubleBarrier::new(&session, "l", 2).enter()).await;
    });
}

/// A `Kv` layer that fails every put as if the response was lost. Transactions pass through.
struct LosesPuts(Arc<dyn Kv>);

impl Kv for LosesPuts {
    fn range(&self, o: CallOptions, r: pb::RangeRequest) -> BoxFuture<Result<pb::RangeResponse>> {
        self.0.range(o, r)
    }

    fn range_stream(&self, o: CallOptions, r: pb::RangeRequest) -> RangeStream {
        self.0.range_stream(o, r)
    }

    fn put(&self, _: CallOptions, _: pb::PutRequest) -> BoxFuture<Result<pb::PutResponse>> {
        Box::pin(async { Err(Error::Unknown("lost".into())) })
    }

    fn delete_range(
        &self,
        o: CallOptions,
        r: pb::DeleteRangeRequest,
    ) -> BoxFuture<Result<pb::DeleteRangeResponse>> {
        self.0.delete_range(o, r)
    }

    fn txn(&self, o: CallOptions, r: pb::TxnRequest) -> BoxFuture<Result<pb::TxnResponse>> {
        self.0.txn(o, r)
    }

    fn compact(
        &self,
        o: CallOptions,
        r: pb::CompactionRequest,
    ) -> BoxFuture<Result<pb::CompactionResponse>> {
        self.0.compact(o, r)
    }
}

#[test]
fn who_cannot_open_a_double_barrier_has_not_entered() {
    each(async |server| {
        let client = server.client().await;
        let far = client.with_kv(Arc::new(LosesPuts(client.kv())));
        let session = Session::new(&far).ttl(60).await.expect("session");
        let mut barrier = DoubleBarrier::new(&session, "d", 1);
        barrier.enter().await.expect_err("no answer");
        until("the key is gone", || async {
            client.get("d/").prefix().await.is_ok_and(|all| all.count == 0)
        })
        .await;
    });
}

#[test]
fn queues_give_each_item_once_and_in_order() {
    each(async |server| {
        let client = server.client().await;
        let queue = Queue::new(&client, "q");
        let waiting = tokio::spawn({
            let queue = Queue::new(&client, "q");
            async move { queue.dequeue().await }
        });
        queue.enqueue("0").await.expect("enqueue");
        assert_eq!(waiting.await.expect("the task").expect("an item"), "0");
        for n in 1..5 {
            queue.enqueue(n.to_string()).await.expect("enqueue");
        }
        for n in 1..5 {
            assert_eq!(queue.dequeue().await.expect("an item"), n.to_string());
        }
        let urgent = PriorityQueue::new(&client, "pq");
        for (item, priority) in [("c", 7), ("a", 1), ("d", 7), ("b", 2)] {
            urgent.enqueue(item, priority).await.expect("enqueue");
        }
        for item in ["a", "b", "c", "d"] {
            assert_eq!(urgent.dequeue().await.expect("an item"), item);
        }
    });
}

#[test]
fn barriers_hold_and_let_go() {
    each(async |server| {
        let client = server.client().await;
        let barrier = Barrier::new(&client, "b");
        barrier.wait().await.expect("open");
        barrier.hold().await.expect("closed");
        assert_eq!(barrier.hold().await, Err(Error::Locked));
        let waiting = tokio::spawn({
            let client = client.clone();
            async move { Barrier::new(&client, "b").wait().await }
        });
        // A waiter that is blocked has a watch. Only the release ends that watch.
        until("the waiter watches the barrier", || async {
            let page = client.metrics(&server.endpoint).await.expect("metrics");
            assert!(!waiting.is_finished(), "the waiter has passed a closed barrier");
            page.lines().any(|line| line == "etcd_debugging_mvcc_watcher_total 1")
        })
        .await;
        barrier.release().await.expect("released");
        waiting.await.expect("the task").expect("open");

        let inside = Arc::new(AtomicUsize::new(0));
        let mut tasks = Vec::new();
        for _ in 0..3 {
            let client = server.client().await;
            let inside = inside.clone();
            tasks.push(tokio::spawn(async move {
                let session = Session::new(&client).ttl(20).await?;
                let mut barrier = DoubleBarrier::new(&session, "d", 3);
                barrier.enter().await?;
                inside.fetch_add(1, Ordering::SeqCst);
                until("all are inside", || async { inside.load(Ordering::SeqCst) == 3 }).await;
                barrier.leave().await?;
                session.close().await
            }));
        }
        for task in tasks {
            task.await.expect("the task").expect("no error");
        }
        assert_eq!(client.get("d/").prefix().await.expect("get").count, 0);
    });
}

#[test]
fn readers_share_and_writers_wait() {
    each(async |server| {
        let client = server.client().await;
        let session = Session::new(&client).ttl(20).await.expect("session");
        let lock = RwLock::new(&session, "rw");
        let one = lock.read().await.expect("read");
        let two = lock.read().await.expect("read");
        assert!(one.fencing() < two.fencing());
        let waiting = tokio::spawn({
            let lock = RwLock::new(&session, "rw");
            async move { lock.write().await }
        });
        until("the writer is in line", || async {
            client.get("rw/").prefix().await.is_ok_and(|all| all.count == 3)
        })
        .await;
        assert!(!waiting.is_finished());
        one.unlock().await.expect("unlock");
        two.unlock().await.expect("unlock");
        let writing = waiting.await.expect("the task").expect("write");
        let late = tokio::time::timeout(Duration::from_millis(200), lock.read()).await;
        assert!(late.is_err(), "a writer is in there");
        writing.unlock().await.expect("unlock");
        lock.read().await.expect("read").unlock().await.expect("unlock");
    });
}
