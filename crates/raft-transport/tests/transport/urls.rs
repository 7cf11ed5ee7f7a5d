//! Requests to a member that has several URLs, of which one fails. The clock is simulated.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use etch_raft_transport::{
    Address, BoxFuture, CallError, CallLimits, Client, Dialer, Exclusive, Stream,
};
use http::{Request, StatusCode};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, duplex};
use tokio::time::{Instant, sleep};

const LIMITS: CallLimits = CallLimits { time: Duration::from_secs(8), body: 0 };

/// What a URL leads to.
#[derive(Clone, Copy, PartialEq)]
enum Path {
    /// Connecting and answering each take this many milliseconds.
    Works(u64),
    /// All packets are dropped, also those of open connections.
    Dead,
    /// A proxy that cannot reach the member, and answers with this status.
    Refuses(u16),
}

/// A member in memory with the URLs `http://member:1` and `http://member:2`.
#[derive(Clone)]
struct Network {
    paths: Arc<Mutex<[Path; 2]>>,
    /// The index of the URL of each request that was not dropped.
    requests: Arc<Mutex<Vec<usize>>>,
}

impl Network {
    fn with(paths: [Path; 2]) -> (Network, Client) {
        let network = Network { paths: Arc::new(Mutex::new(paths)), requests: Arc::default() };
        (network.clone(), Client::new(Arc::new(network)))
    }

    fn set(&self, paths: [Path; 2]) {
        *self.paths.lock().expect("not poisoned") = paths;
    }

    /// Waits until a packet to the URL with this index is answered, and returns the URL's path.
    async fn round_trip(&self, url: usize) -> Path {
        let path = self.paths.lock().expect("not poisoned")[url];
        match path {
            Path::Works(ms) => sleep(Duration::from_millis(ms)).await,
            Path::Dead => std::future::pending().await,
            Path::Refuses(_) => {}
        }
        path
    }

    fn requests(&self) -> Vec<usize> {
        self.requests.lock().expect("not poisoned").clone()
    }
}

impl Dialer for Network {
    fn dial<'a>(
        &'a self,
        url: &'a Address,
        _timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Stream>>> {
        let url = usize::from(url.authority.ends_with('2'));
        let (near, far) = duplex(1024);
        let network = self.clone();
        tokio::spawn(async move {
            let mut lines = BufReader::new(far).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.is_empty() {
                    let path = network.round_trip(url).await;
                    network.requests.lock().expect("not poisoned").push(url);
                    let status = if let Path::Refuses(status) = path { status } else { 200 };
                    let answer = format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n");
                    let _ = lines.get_mut().write_all(answer.as_bytes()).await;
                }
            }
        });
        Box::pin(async move {
            self.round_trip(url).await;
            Ok(Box::new(near) as _)
        })
    }
}

fn urls() -> [String; 2] {
    [1, 2].map(|port| format!("http://member:{port}"))
}

/// Makes a request, and returns the simulated milliseconds until its response.
async fn call_ms(client: &Client) -> u128 {
    let began = Instant::now();
    client.call(&urls(), Request::new(Bytes::new()), LIMITS).await.expect("a response");
    began.elapsed().as_millis()
}

#[tokio::test(start_paused = true)]
async fn a_dead_url_delays_only_the_first_request_a_little() {
    let (network, client) = Network::with([Path::Dead, Path::Works(10)]);
    assert_eq!([call_ms(&client).await, call_ms(&client).await], [320, 10]);
    assert_eq!(network.requests(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_request_on_a_connection_that_has_died_is_sent_to_the_other_url() {
    let (network, client) = Network::with([Path::Works(10); 2]);
    assert_eq!(call_ms(&client).await, 20);
    network.set([Path::Dead, Path::Works(10)]);
    assert_eq!([call_ms(&client).await, call_ms(&client).await], [2020, 10]);
    network.set([Path::Works(10), Path::Dead]);
    assert_eq!([call_ms(&client).await, call_ms(&client).await], [2020, 10]);
}

#[tokio::test(start_paused = true)]
async fn a_distant_member_gets_the_request_once() {
    let (network, client) = Network::with([Path::Works(800); 2]);
    assert_eq!(call_ms(&client).await, 1600);
    sleep(LIMITS.time).await;
    assert_eq!(network.requests(), [0]);
}

#[tokio::test(start_paused = true)]
async fn an_exclusive_request_is_not_repeated_while_it_may_still_run() {
    let (network, client) = Network::with([Path::Works(3000), Path::Dead]);
    let urls = urls();
    let request = Request::builder().extension(Exclusive).body(Bytes::new()).expect("valid");
    let repair = async {
        sleep(Duration::from_secs(4)).await;
        network.set([Path::Works(10); 2]);
    };
    let (answer, ()) = tokio::join!(client.call(&urls, request, LIMITS), repair);
    assert!(answer.is_ok(), "{answer:?}");
    assert_eq!(network.requests(), [0]);
}

#[tokio::test(start_paused = true)]
async fn the_timeout_covers_all_urls() {
    let (_, client) = Network::with([Path::Dead; 2]);
    let began = Instant::now();
    let error = client.call(&urls(), Request::new(Bytes::new()), LIMITS).await.expect_err("dead");
    assert!(matches!(error, CallError::Timeout(_)), "{error}");
    assert_eq!(began.elapsed(), LIMITS.time);
}

#[tokio::test(start_paused = true)]
async fn a_url_whose_proxy_cannot_reach_the_member_is_passed_over() {
    let (network, client) = Network::with([Path::Refuses(403), Path::Works(10)]);
    let status = async || {
        let answer = client.call(&urls(), Request::new(Bytes::new()), LIMITS).await;
        answer.expect("a response").status()
    };
    assert_eq!(status().await, StatusCode::OK);
    network.set([Path::Refuses(500), Path::Refuses(502)]);
    assert_eq!(status().await, StatusCode::BAD_GATEWAY);
    assert_eq!(network.requests(), [0, 1, 1, 0]);

    let (_, client) = Network::with([Path::Refuses(503), Path::Dead]);
    assert_eq!(call_ms(&client).await, 2000);
}
