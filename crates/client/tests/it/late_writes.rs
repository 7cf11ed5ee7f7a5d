//! Requests of a lock that reach the server after their caller has given up.

use std::collections::VecDeque;
use std::sync::Arc;

use etch_client::concurrency::{Mutex, Session};
use etch_client::{BoxFuture, CallOptions, Client, Error, Kv, RangeStream, Result, pb};
use futures_util::FutureExt;

use crate::common::{Kind, Server, each};

/// What happens to a transaction.
enum Fate {
    Answered,
    ResponseLost,
    /// The request does not arrive yet, and fails with an error that ends the retries.
    Delayed,
}

/// Gives the next transactions their fates, and keeps a copy of every transaction.
struct Faulty {
    inner: Arc<dyn Kv>,
    fates: std::sync::Mutex<VecDeque<Fate>>,
    sent: std::sync::Mutex<Vec<pb::TxnRequest>>,
}

impl Kv for Faulty {
    fn range(
        &self,
        options: CallOptions,
        request: pb::RangeRequest,
    ) -> BoxFuture<Result<pb::RangeResponse>> {
        self.inner.range(options, request)
    }

    fn range_stream(&self, options: CallOptions, request: pb::RangeRequest) -> RangeStream {
        self.inner.range_stream(options, request)
    }

    fn put(
        &self,
        options: CallOptions,
        request: pb::PutRequest,
    ) -> BoxFuture<Result<pb::PutResponse>> {
        self.inner.put(options, request)
    }

    fn delete_range(
        &self,
        options: CallOptions,
        request: pb::DeleteRangeRequest,
    ) -> BoxFuture<Result<pb::DeleteRangeResponse>> {
        self.inner.delete_range(options, request)
    }

    fn compact(
        &self,
        options: CallOptions,
        request: pb::CompactionRequest,
    ) -> BoxFuture<Result<pb::CompactionResponse>> {
        self.inner.compact(options, request)
    }

    fn txn(
        &self,
        options: CallOptions,
        request: pb::TxnRequest,
    ) -> BoxFuture<Result<pb::TxnResponse>> {
        self.sent.lock().unwrap().push(request.clone());
        let send = || self.inner.txn(options, request);
        match self.fates.lock().unwrap().pop_front().unwrap_or(Fate::Answered) {
            Fate::Answered => send(),
            Fate::ResponseLost => send().map(|_| Err(Error::Deadline { sent: true })).boxed(),
            Fate::Delayed => async { Err(Error::Closed) }.boxed(),
        }
    }
}

/// Takes a lock twice, and then delivers all transactions again. Returns whether the lock is still held.
async fn survives(client: &Client, fates: Vec<Fate>) -> bool {
    let fates = VecDeque::from(fates).into();
    let faulty = Arc::new(Faulty { inner: client.kv(), fates, sent: <_>::default() });
    let session = Session::new(&client.with_kv(faulty.clone())).ttl(60).await.expect("session");
    let mutex = Mutex::exclusive(&session, "l");
    drop(mutex.lock().await);
    let guard = mutex.lock().await.expect("lock");
    let sent = faulty.sent.lock().unwrap().clone();
    for request in sent {
        client.kv().txn(CallOptions::default(), request).await.expect("txn");
    }
    client.txn().when(guard.is_owner()).await.expect("txn").succeeded
}

#[test]
fn a_late_cleanup_of_a_failed_lock_does_not_delete_the_next_key() {
    each(async |server| {
        assert!(survives(&server.client().await, vec![Fate::ResponseLost]).await);
    });
}

#[test]
fn a_key_whose_deletion_may_still_arrive_is_not_used_again() {
    each(async |server| {
        assert!(survives(&server.client().await, vec![Fate::Answered, Fate::Delayed]).await);
    });
}

#[test]
fn a_lock_that_is_dropped_before_it_is_sent_writes_nothing() {
    // With one thread, the lock's task cannot run before its future is dropped.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("a runtime").block_on(async {
        let server = Server::start(Kind::Etch).await;
        let session = Session::new(&server.client().await).ttl(60).await.expect("session");
        let mutex = Mutex::exclusive(&session, "l");
        assert!(mutex.lock().now_or_never().is_none());
        assert_eq!(mutex.lock().await.expect("lock").fencing(), 2, "the first write");
    });
}
