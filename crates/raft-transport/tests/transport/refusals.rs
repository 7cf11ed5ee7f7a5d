//! Tests that invalid requests are refused with etcd's statuses and texts, checked in etcd's order.
//! Also tests the HTTP client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etch_raft_transport::{CallError, CallLimits, Client, Plain};
use http::{Method, Request, Response};

use crate::member::{CLUSTER, Closed, Member, OwnerCall, run};

/// An invalid request, with the expected status and body of the response.
type Refused = (Request<Bytes>, u16, &'static str);

/// Builds the table of invalid requests for the given member and cluster IDs.
pub fn requests(member: u64, cluster: u64) -> Vec<Refused> {
    let member = format!("{member:x}");
    let cluster = format!("{cluster:x}");
    let request = |method: Method, path: &str, change: &[(&'static str, &str)]| {
        let mut headers = vec![
            ("x-server-from", "b"),
            ("x-server-version", "3.6.14"),
            ("x-min-cluster-version", "3.0.0"),
            ("x-etcd-cluster-id", &*cluster),
            ("x-raft-to", &*member),
        ];
        headers.retain(|(name, _)| !change.iter().any(|(changed, _)| changed == name));
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers.iter().chain(change) {
            request = request.header(*name, *value);
        }
        request.body(Bytes::new()).expect("a good request")
    };
    let get = |path, change| request(Method::GET, path, change);
    let post = |path, change| request(Method::POST, path, change);
    let stream = "/raft/stream/message/b";
    let old = ("x-server-version", "2.3.0");
    let other = ("x-etcd-cluster-id", "c2");
    vec![
        (post(stream, &[old]), 405, "Method Not Allowed\n"),
        (get(stream, &[old, other]), 412, "incompatible version\n"),
        (get("/raft/stream/x/y", &[other]), 412, "cluster ID mismatch\n"),
        (get("/raft/stream/x/b", &[]), 404, "invalid path\n"),
        (get("/raft/stream/x", &[]), 404, "invalid path\n"),
        (get("/raft/stream/msgapp/y", &[]), 404, "invalid from\n"),
        (get("/raft/stream/msgapp/dead", &[]), 410, "removed member\n"),
        (get("/raft/stream/msgapp/d", &[]), 404, "error sender not found\n"),
        (get(stream, &[("x-raft-to", "f")]), 412, "to field mismatch\n"),
        (get("/raft", &[]), 405, "Method Not Allowed\n"),
        (post("/raft", &[old]), 412, "incompatible version\n"),
        (post("/raft", &[other]), 412, "cluster ID mismatch\n"),
        (get("/raft/snapshot", &[]), 405, "Method Not Allowed\n"),
        (post("/raft/snapshot", &[]), 400, "failed to decode raft message (EOF)\n"),
    ]
}

/// Sends `request` to `url` and returns the response.
pub async fn ask_at(url: &str, request: Request<Bytes>) -> Response<Bytes> {
    let client = Client::new(Arc::new(Plain));
    client.call(&[url.to_owned()], request, CallLimits::default()).await.expect("an answer")
}

#[test]
fn i17814_i20071_requests_are_refused_as_etcd_refuses_them() {
    run(async {
        let a = Member::new(0xa).await;
        let closed = Closed::new();
        a.transport.set_peer(0xb, vec![closed.url.clone()]);
        a.removes(0xdead);
        for (request, status, text) in requests(a.id, CLUSTER) {
            let what = format!("{} {}", request.method(), request.uri());
            let answer = ask_at(&a.url, request).await;
            assert_eq!(
                (answer.status().as_u16(), &answer.body()[..]),
                (status, text.as_bytes()),
                "{what}"
            );
        }
    });
}

#[test]
fn i12506_only_a_removed_member_is_told_so() {
    run(async {
        let a = Member::new(0xa).await;
        let mut b = Member::new(0xb).await;
        a.knows(&b);
        b.knows(&a);
        b.heard_by(a.id).await;
        a.removes(b.id);
        b.wait("the news", |heard| matches!(heard, OwnerCall::Expelled).then_some(())).await;
    });
}

#[test]
fn a_call_tries_each_url_and_keeps_its_bounds() {
    run(async {
        let a = Member::new(0xa).await;
        let client = Client::new(Arc::new(Plain));
        let probe = || Request::builder().uri("/raft/probing").body(Bytes::new()).expect("good");
        let closed = Closed::new();
        let urls = ["nonsense".to_owned(), closed.url.clone(), a.url.clone()];
        for _ in 0..3 {
            let answer =
                client.call(&urls, probe(), CallLimits::default()).await.expect("one answers");
            assert!(answer.body().starts_with(b"{\"OK\":true,\"Now\":\"2"), "{answer:?}");
        }
        let small = CallLimits { body: 10, ..CallLimits::default() };
        let error = client.call(&urls, probe(), small).await.expect_err("too large");
        assert!(matches!(error, CallError::TooLarge(url) if url == a.url));
        assert!(matches!(client.call(&urls[..1], probe(), small).await, Err(CallError::Url(_))));
        assert!(matches!(client.call(&urls[..2], probe(), small).await, Err(CallError::Dial(_))));
        // A server that never responds.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", silent.local_addr().expect("bound"));
        let short = CallLimits { time: Duration::from_millis(50), ..small };
        let error =
            client.call(std::slice::from_ref(&url), probe(), short).await.expect_err("silent");
        assert!(matches!(error, CallError::Timeout(named) if named == url));
    });
}
