//! Headers of all kinds, encoded by `h2`'s client, compared with those that the server decodes.

use std::cell::RefCell;
use std::rc::Rc;

use crate::common::{frame, outcome, run};
use bytes::Bytes;
use etch_rpc::*;
use http::{HeaderMap, HeaderName, HeaderValue, Request};
use http_body_util::{BodyExt as _, Full};
use tokio::task::spawn_local;

#[derive(Default)]
struct Keeper {
    stats: Stats,
    seen: RefCell<Vec<(String, HeaderMap)>>,
}

impl Handler for Keeper {
    fn route(&self, path: &str) -> Route {
        if path.starts_with("/t.S/") { Route::Unary(0) } else { Route::UnknownService }
    }

    fn unary(&self, _method: u16, call: CallInfo, message: Bytes, reply: Responder) {
        let authority = call.authority().unwrap_or("none").to_string();
        self.seen.borrow_mut().push((authority, call.headers().clone()));
        reply.ok(message);
    }

    fn stream(
        self: Rc<Self>,
        _method: u16,
        _call: CallInfo,
        _messages: MessageStream,
        _sender: StreamSender,
    ) -> LocalFuture<Status> {
        Box::pin(async { Status::OK })
    }

    fn plain(
        self: Rc<Self>,
        request: Request<PlainBody>,
        _peer: Rc<Peer>,
    ) -> LocalFuture<http::Response<PlainBody>> {
        let mut said = format!("{} {}", request.method(), request.uri());
        for (name, value) in request.headers() {
            said += &format!("\n{name}: {}", value.to_str().expect("text"));
        }
        Box::pin(async move {
            let body = request.into_body().collect().await.expect("a body").to_bytes();
            let whole = Full::new(Bytes::from([said.as_bytes(), b"\n", &body].concat()));
            http::Response::new(Box::pin(whole.map_err(BoxError::from)) as PlainBody)
        })
    }

    fn stats(&self) -> &Stats {
        &self.stats
    }
}

/// A deterministic random generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % n as u64) as usize
    }

    fn name(&mut self) -> HeaderName {
        const KNOWN: [&str; 8] =
            ["accept", "cookie", "user-agent", "authorization", "token", "etag", "range", "x"];
        if self.below(2) == 0 {
            return HeaderName::from_static(KNOWN[self.below(KNOWN.len())]);
        }
        const LETTERS: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789-_.!#$%&'*+^`|~";
        let len = 1 + self.below(30);
        let name: Vec<u8> = (0..len).map(|_| LETTERS[self.below(LETTERS.len())]).collect();
        HeaderName::from_bytes(&[b"n", &name[..]].concat()).expect("a name")
    }

    fn value(&mut self) -> HeaderValue {
        let len = [0, 1, 10, 100, 1_000, 6_000][self.below(6)];
        let any = self.below(2) == 0;
        let byte = |rng: &mut Rng| match rng.below(224) as u8 + 32 {
            127 => b'\t',
            b if any => b,
            b => b'a' + b % 26,
        };
        let value: Vec<u8> = (0..len).map(|_| byte(self)).collect();
        HeaderValue::from_bytes(&value).expect("a value")
    }
}

#[test]
fn what_is_sent_arrives() {
    run(async {
        let (client, io) = tokio::io::duplex(64 * 1024);
        let keeper = Rc::new(Keeper::default());
        let limits = Rc::new(Limits::default());
        let serving = serve_connection(io, keeper.clone(), Peer::default(), limits);
        spawn_local(serving);
        let (client, connection) = h2::client::handshake(client).await.expect("handshake");
        spawn_local(async move { drop(connection.await) });
        let mut rng = Rng(0x9e37_79b9_7f4a_7c15);
        let mut kept: Vec<(HeaderName, HeaderValue)> = Vec::new();
        for n in 0..2_000 {
            let mut want = HeaderMap::new();
            want.insert("content-type", HeaderValue::from_static("application/grpc"));
            // Some headers may be in the HPACK table, others are new.
            for _ in 0..rng.below(6) {
                if kept.len() < 20 || rng.below(3) == 0 {
                    kept.push((rng.name(), rng.value()));
                }
                let (name, value) = kept[rng.below(kept.len())].clone();
                want.append(name, value);
            }
            kept.truncate(40);
            let authority = format!("host-{}", rng.below(3));
            let uri = format!("http://{authority}/t.S/M{}", rng.below(4));
            let mut request = Request::post(uri).body(()).expect("request");
            *request.headers_mut() = want.clone();
            if n % 2 == 0 {
                // The timeout is parsed separately, so calls can still share their headers.
                let timeout = HeaderValue::from_str(&format!("{}S", 1_000 + n)).expect("a value");
                request.headers_mut().append("grpc-timeout", timeout);
            }
            let answer = crate::common::send(&client, request, frame(b"x")).await;
            assert_eq!(outcome(answer.await.expect("response")).await.body, frame(b"x"));
            let (seen_authority, seen) = keeper.seen.borrow_mut().pop().expect("a call");
            assert_eq!(seen_authority, authority);
            assert_eq!(seen, want, "call {n}");
        }
    });
}

/// A request that is not gRPC keeps all headers, including `grpc-timeout`.
#[test]
fn pages_see_all_headers() {
    run(async {
        let (client, io) = tokio::io::duplex(64 * 1024);
        let page = Rc::new(Keeper::default());
        spawn_local(serve_connection(io, page, Peer::default(), Rc::default()));
        let (client, connection) = h2::client::handshake(client).await.expect("handshake");
        spawn_local(async move { drop(connection.await) });
        let request = Request::post("http://host:1/page?x=y").header("grpc-timeout", "1S");
        let request = request.header("a", "b").body(()).expect("request");
        let answer = crate::common::send(&client, request, Bytes::from_static(b"the body")).await;
        let mut body = answer.await.expect("response").into_body();
        let mut said = Vec::new();
        while let Some(data) = body.data().await {
            said.extend_from_slice(&data.expect("data"));
        }
        let want = "POST http://host:1/page?x=y\na: b\ngrpc-timeout: 1S\nthe body";
        assert_eq!(String::from_utf8_lossy(&said), want);
    });
}
