//! Requests to a member wait for a bounded number of connections, and use them again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use etch_raft_transport::{Address, BoxFuture, CallError, CallLimits, Client, Dialer, Stream};
use http::Request;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, duplex};
use tokio::task::JoinSet;

const MAX: usize = 20;
const LATENCY: Duration = Duration::from_millis(100);

/// Connects to a member in memory that answers each request after [`LATENCY`], and counts the connections.
#[derive(Default)]
struct Counting(AtomicUsize);

impl Dialer for Counting {
    fn dial<'a>(
        &'a self,
        _url: &'a Address,
        _timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        self.0.fetch_add(1, Relaxed);
        let (near, far) = duplex(1024);
        tokio::spawn(async move {
            let mut lines = BufReader::new(far).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.is_empty() {
                    tokio::time::sleep(LATENCY).await;
                    let _ = lines.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await;
                }
            }
        });
        Box::pin(async { Ok(Box::new(near) as _) })
    }

    fn max_connections(&self) -> usize {
        MAX
    }
}

/// Makes concurrent requests, and returns their errors.
async fn errors(client: &Arc<Client>, requests: usize, time: Duration) -> Vec<CallError> {
    let mut calls = JoinSet::new();
    for _ in 0..requests {
        let client = Arc::clone(client);
        let limits = CallLimits { time, body: 0 };
        let urls = ["http://127.0.0.1:1".to_owned()];
        calls.spawn(async move { client.call(&urls, Request::new(Bytes::new()), limits).await });
    }
    calls.join_all().await.into_iter().filter_map(Result::err).collect()
}

#[tokio::test(start_paused = true)]
async fn requests_share_a_bounded_number_of_connections() {
    let dialer = Arc::new(Counting::default());
    let client = Arc::new(Client::new(dialer.clone()));
    for _ in 0..3 {
        let errors = errors(&client, 10 * MAX, 20 * LATENCY).await;
        assert!(errors.is_empty(), "{errors:?}");
    }
    assert_eq!(dialer.0.load(Relaxed), MAX);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_connection_counts_towards_the_timeout() {
    let client = Arc::new(Client::new(Arc::new(Counting::default())));
    let errors = errors(&client, 3 * MAX, LATENCY * 3 / 2).await;
    assert_eq!(errors.len(), 2 * MAX);
    assert!(errors.iter().all(|error| matches!(error, CallError::Timeout(_))), "{errors:?}");
}
