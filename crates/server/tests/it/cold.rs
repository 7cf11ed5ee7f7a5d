//! Reads of a database that is not in the page cache.

#![cfg(target_os = "linux")]

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use etch_api::pb::etcdserverpb::response_op::Response;
use etch_client::{Client, get, put};
use etch_server::Server;
use rustix::fs::{Advice, fadvise, fstatfs};
use tokio::time::timeout;

/// The number of keys for each kind of read. Their total size far exceeds what the kernel maps
/// around one page fault.
const KEYS: usize = 2000;
const TMPFS: u64 = 0x0102_1994;

fn value(prefix: &str, number: usize) -> String {
    format!("{prefix}{number:04} ").repeat(500)
}

/// Sends an HTTP/1.0 request and returns the whole response, including the headers.
fn http(server: &Server, request: &str, body: &str) -> String {
    let address = server.client_urls()[0].trim_start_matches("http://");
    let mut socket = TcpStream::connect(address).unwrap();
    write!(socket, "{request} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    response
}

fn cold_reads(server: &Server) -> u64 {
    let page = http(server, "GET /metrics", "");
    let count = page.lines().find_map(|line| line.strip_prefix("etch_cold_reads_total "));
    count.unwrap().parse().unwrap()
}

/// Writes keys, and commits them to the file.
async fn write(client: &Client, prefix: &str) {
    for first in (0..KEYS).step_by(100) {
        let numbers = (first..first + 100).map(|at| at * 1237 % KEYS);
        let puts = numbers.map(|at| put(format!("{prefix}{at:04}"), value(prefix, at)));
        client.txn().then_all(puts).await.unwrap();
    }
    client.defragment(&client.endpoints()[0]).await.unwrap();
}

/// Returns the values of all keys under `prefix`. The prefix also selects the kind of read, such as
/// `txn` or `watch`.
async fn read(client: &Client, prefix: &str, first_revision: i64) -> Vec<bytes::Bytes> {
    let mut kvs = Vec::new();
    let keys = (0..KEYS).map(|at| format!("{prefix}{at:04}"));
    match prefix {
        "get" => {
            for key in keys {
                kvs.extend(client.get(key).await.unwrap().kvs);
            }
        }
        "page" => {
            for key in keys.step_by(10) {
                kvs.extend(client.get(key).from_key().limit(10).await.unwrap().kvs);
            }
        }
        "txn" => {
            for key in keys {
                let mut responses = client.txn().then(get(key)).await.unwrap().responses;
                let Some(Response::ResponseRange(range)) = responses.remove(0).response else {
                    panic!("not the response to a range");
                };
                kvs.extend(range.kvs);
            }
        }
        "stream" => {
            let mut chunks = client.get(prefix).prefix().stream();
            while let Some(chunk) = chunks.next().await {
                kvs.extend(chunk.unwrap().kvs);
            }
        }
        "watch" => {
            let mut watch = client.watch(prefix).prefix().rev(first_revision).await.unwrap();
            while kvs.len() < KEYS {
                let events = watch.next().await.unwrap().unwrap().events;
                kvs.extend(events.into_iter().map(|event| event.kv.unwrap()));
            }
            kvs.sort_by(|a, b| a.key.cmp(&b.key));
        }
        "previous" => {
            let mut watch = client.watch(prefix).prefix().prev_kv().await.unwrap();
            for hundred in 0..KEYS / 100 {
                client.delete(format!("{prefix}{hundred:02}")).prefix().await.unwrap();
                let events = watch.next().await.unwrap().unwrap().events;
                kvs.extend(events.into_iter().map(|event| event.prev_kv.unwrap()));
            }
        }
        _ => kvs = client.get(prefix).prefix().await.unwrap().kvs,
    }
    kvs.into_iter().map(|kv| kv.value).collect()
}

#[tokio::test]
async fn cold_reads_leave_the_network_thread_and_give_the_same_answers() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let server = Server::start([
        &format!("--data-dir={}", dir.path().display()),
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
        "--log-level=fatal",
    ])
    .unwrap();
    let client = server.client().await.unwrap();
    let file = File::open(dir.path().join("member/snap/db")).unwrap();
    let can_evict = u64::try_from(fstatfs(&file).unwrap().f_type) != Ok(TMPFS);
    for prefix in ["get", "page", "txn", "stream", "list", "json", "watch", "previous"] {
        let first_revision = client.get(prefix).await.unwrap().header.unwrap().revision + 1;
        write(&client, prefix).await;
        // This evicts the pages that the server has written and not read.
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        let before = cold_reads(&server);
        if prefix == "json" {
            let list = || {
                http(&server, "POST /v3/kv/range", r#"{"key":"anNvbg==","range_end":"anNvbw=="}"#)
            };
            let kvs = |response: String| response.split_once("\"kvs\"").unwrap().1.to_owned();
            assert!(kvs(list()) == kvs(list()));
        } else {
            let expected = (0..KEYS).map(|at| value(prefix, at));
            let values =
                timeout(Duration::from_secs(60), read(&client, prefix, first_revision)).await;
            assert!(values.expect(prefix).into_iter().eq(expected), "{prefix}");
        }
        assert!(cold_reads(&server) > before || !can_evict, "{prefix}");
    }
}
