//! The JSON API over HTTP/1.1 and WebSocket: paths, queries, headers, and the conversion of responses to JSON.
//!
//! Every call returns its request as the response, so the conversion also gets messages of the wrong type.

use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use etch_server::internal::{cleaned, host_name, pairs};
use etch_transcode::page::whole;
use etch_transcode::{Common, Http1Limits, JsonHandler, Uploads, serve_http1};
use http::Response;
use http::request::Parts;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, split};

use super::port::Echo;
use crate::{Target, turns};

/// The input is everything that a client sends on one connection.
pub const TARGET: Target =
    Target { name: "http_api", run: |input| drop(exchange(input)), seeds, memory: 64 << 20 };

static COMMON: LazyLock<Arc<Common>> = LazyLock::new(|| {
    let gateway = etch_transcode::json::Gateway::new();
    Arc::new(Common { gateway, version: "0", max_message: 1 << 20, uploads: Uploads::default() })
});

/// Returns the bytes that the server sends within 32 turns.
fn exchange(input: &[u8]) -> Vec<u8> {
    turns::block_on(async {
        let (client, server) = duplex(64 << 10);
        let (mut from, mut to) = split(client);
        let peer = Rc::new(etch_rpc::Peer::default());
        let json =
            JsonHandler::new(Arc::clone(&COMMON), Rc::new(Echo::default()), Rc::clone(&peer));
        let limits = Http1Limits::default();
        let mut output = Vec::new();
        let answer = async |head, body| {
            limits.with_whole_body(body, async |body| respond(&json, head, body).await).await
        };
        let serve = serve_http1(server, &limits, &peer.stop, answer);
        let all = async { tokio::join!(to.write_all(input), serve, from.read_to_end(&mut output)) };
        let _ = turns::within(32, all).await;
        output
    })
}

async fn respond(json: &JsonHandler<Echo>, mut head: Parts, body: Bytes) -> Response<Bytes> {
    let _ = (pairs(head.uri.query()), etch_rpc::packed_page(&head.headers, &body));
    let _ = head.headers.get("host").map(|host| host.to_str().map(host_name));
    if let Some(path) = cleaned(head.uri.path()) {
        assert_eq!(cleaned(&path), None, "a redirect leads to another redirect");
    }
    if etch_transcode::refuse_path(&head).is_some() {
        return Response::default();
    }
    etch_transcode::modernize(&mut head);
    let (head, body) = json.respond(&mut head, whole(body)).await.into_parts();
    Response::from_parts(head, body.collect().await.map(|body| body.to_bytes()).unwrap_or_default())
}

fn seeds() -> Vec<Vec<u8>> {
    let post = |path: &str, headers: &str, body: &str| {
        format!("POST {path} HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
            .into_bytes()
    };
    let socket = |token: &str| {
        let head = format!(
            "GET /v3/watch HTTP/1.1\r\nConnection: a, Upgrade\r\nUpgrade: websocket\r\n{token}\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        );
        [head.as_bytes(), b"\x81\x82\0\0\0\0{}\x89\x80\0\0\0\0"].concat()
    };
    let seeds = [
        (
            post("/v3beta/kv/r%61nge?a=%C3+b&c;d", "Host: [::1]:1\r\n", r#"{"key":"GAc="}"#),
            "revision",
        ),
        (
            post("/v%33/kv/put", "Grpc-Timeout: 10H\r\nGrpc-Metadata-A-Bin: YQ==\r\n", "{}"),
            "200 OK",
        ),
        (post("/v3/watch", "Authorization: t\r\n", r#"{"create_request":{}} {}"#), "result"),
        (post("/a/..//./b/", "Accept-Encoding: gzip;q=0.5, identity\r\n", ""), "404"),
        (socket("Cookie: a=b; token=t"), "result"),
        (socket("Sec-WebSocket-Protocol: Bearer, t"), "result"),
    ];
    for (seed, expected) in &seeds {
        let output = exchange(seed).escape_ascii().to_string();
        assert!(output.contains(expected), "no {expected} in {output}");
    }
    seeds.map(|(seed, _)| seed).into()
}
