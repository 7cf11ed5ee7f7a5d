//! Requests over HTTP/2 that are not gRPC, such as calls in JSON.

use std::rc::Rc;
use std::time::Duration;

use crate::common::raw::{greet_with_huge_windows, raw, taken_until_heard};
use crate::common::{run, send, settle};
use bytes::Bytes;
use etch_rpc::stop::{Stage, StopSignal};
use etch_rpc::*;
use h2::client::SendRequest;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::task::{JoinHandle, spawn_local};

/// A handler that echoes the body of a plain HTTP request after 2 s. `/stream` echoes each piece at
/// once, `/keep` does so without releasing the pieces, and `/refuse` does not read the body.
#[derive(Default)]
struct Pages(Stats);

impl Handler for Pages {
    fn route(&self, _path: &str) -> Route {
        Route::UnknownService
    }

    fn unary(&self, _method: u16, _call: CallInfo, _message: Bytes, _reply: Responder) {}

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
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let whole = |body| Box::pin(Full::new(body).map_err(BoxError::from)) as PlainBody;
            http::Response::new(match head.uri.path() {
                "/keep" => body,
                "/stream" => Box::pin(body.map_frame(move |frame| {
                    head.extensions.get::<Buffered>().expect("a count").set(0);
                    frame
                })),
                "/refuse" => whole(Bytes::from_static(b"no")),
                _ => {
                    let body = body.collect().await.expect("a body").to_bytes();
                    tokio::time::sleep(Duration::from_secs(2)).await;
                    whole(body)
                }
            })
        })
    }

    fn stats(&self) -> &Stats {
        &self.0
    }
}

fn serve(limits: Limits, stop: StopSignal) -> (JoinHandle<Closed>, DuplexStream) {
    let (client, io) = tokio::io::duplex(64 * 1024);
    let pages = Rc::new(Pages::default());
    let limits = Rc::new(limits);
    let closed = spawn_local(serve_connection(io, pages, Peer { stop, ..Peer::default() }, limits));
    (closed, client)
}

async fn connect(limits: Limits, stop: StopSignal) -> (JoinHandle<Closed>, SendRequest<Bytes>) {
    let (closed, io) = serve(limits, stop);
    let (client, connection) = h2::client::handshake(io).await.expect("handshake");
    spawn_local(async move { drop(connection.await) });
    (closed, client)
}

fn post() -> Request<()> {
    post_to("page")
}

fn post_to(path: &str) -> Request<()> {
    Request::post(format!("http://host:1/{path}")).body(()).expect("request")
}

#[test]
fn a_drain_waits_for_pages() {
    run(async {
        let stop = StopSignal::default();
        let (closed, client) = connect(Limits::default(), stop.clone()).await;
        let answer = send(&client, post(), Bytes::from_static(b"page")).await;
        settle().await;
        stop.advance(Stage::Dismissed);
        let mut body = answer.await.expect("response").into_body();
        assert_eq!(body.data().await.expect("some").expect("data"), "page");
        drop((body, client));
        assert!(matches!(closed.await.expect("joined"), Closed::Done));
    });
}

#[test]
fn the_answer_to_head_has_no_body() {
    run(async {
        let (_closed, client) = connect(Limits::default(), StopSignal::default()).await;
        let head = Request::head("http://host:1/page").body(()).expect("request");
        let answer = send(&client, head, Bytes::from_static(b"page")).await;
        let mut body = answer.await.expect("response").into_body();
        assert!(body.data().await.is_none());
    });
}

#[test]
fn a_client_is_heard_while_it_takes_a_large_page_slowly() {
    run(async {
        const FRAMES: usize = 192;
        let (_closed, mut io) = serve(Limits::default(), StopSignal::default());
        greet_with_huge_windows(&mut io).await;
        // The HPACK bytes mean `:method: POST`, `:scheme: http` and `:path: /`.
        io.write_all(&raw(1, 4, 1, &[0x83, 0x86, 0x84])).await.expect("a head");
        for frame in 1..=FRAMES {
            let data = raw(0, u8::from(frame == FRAMES), 1, &[b'x'; 16_384]);
            io.write_all(&data).await.expect("a part of the body");
        }
        let taken = taken_until_heard(&mut io, 300_000).await;
        assert!(taken < FRAMES * 16_384 / 2, "{taken} bytes go first");
    });
}

#[test]
fn a_body_may_be_longer_than_the_admitted_bytes() {
    run(async {
        let limits = Limits { max_recv_message: 100_000, ..Limits::default() };
        let (_closed, client) = connect(limits, StopSignal::default()).await;
        let answer = send(&client, post(), vec![b'x'; 300_000].into()).await;
        let answer = tokio::time::timeout(Duration::from_secs(60), answer).await;
        assert_eq!(answer.expect("the upload ends").expect("response").status(), 200);
    });
}

#[test]
fn an_open_request_is_answered_and_is_limited_only_by_what_the_handler_keeps() {
    for (path, want) in [("stream", 100), ("keep", 20)] {
        run(async {
            let limits =
                Limits { max_recv_message: 10_000, max_partial_bytes: 200_000, ..<_>::default() };
            let (_closed, client) = connect(limits, StopSignal::default()).await;
            let mut client = client.ready().await.expect("ready");
            let (answer, mut request) = client.send_request(post_to(path), false).expect("send");
            let mut response = answer.await.expect("response").into_body();
            let mut echoed = 0;
            while echoed < 100 * 10_000 {
                if echoed % 10_000 == 0 {
                    request.send_data(vec![b'x'; 10_000].into(), false).expect("data");
                }
                let Some(Ok(data)) = response.data().await else { break };
                response.flow_control().release_capacity(data.len()).expect("a window");
                echoed += data.len();
            }
            assert_eq!(echoed / 10_000, want, "{path}");
        });
    }
}

#[test]
fn a_refusal_waits_for_the_end_of_an_upload_but_not_of_a_stream() {
    run(async {
        let (_closed, client) = connect(Limits::default(), StopSignal::default()).await;
        for has_length in [true, false] {
            let mut head = post_to("refuse");
            if has_length {
                head.headers_mut().insert("content-length", 5_000_000.into());
            }
            let mut client = client.clone().ready().await.expect("ready");
            let (mut answer, mut request) = client.send_request(head, false).expect("send");
            let early = tokio::time::timeout(Duration::from_secs(1), &mut answer).await;
            assert_eq!(early.is_err(), has_length);
            if has_length {
                request.send_data(vec![b'x'; 5_000_000].into(), true).expect("data");
                let answer = tokio::time::timeout(Duration::from_secs(5), answer).await;
                assert_eq!(answer.expect("the upload ends").expect("response").status(), 200);
            }
        }
    });
}

#[test]
fn unfinished_bodies_are_bounded() {
    run(async {
        let limits = Limits { max_partial_bytes: 200_000, ..Limits::default() };
        let (_closed, client) = connect(limits, StopSignal::default()).await;
        let mut begun = Vec::new();
        for _ in 0..3 {
            let mut client = client.clone().ready().await.expect("ready");
            let (answer, mut body) = client.send_request(post(), false).expect("send");
            body.send_data(vec![b'x'; 90_000].into(), false).expect("data");
            settle().await;
            begun.push((answer, body));
        }
        let (refused, _body) = begun.pop().expect("three");
        assert_eq!(refused.await.expect("response").status(), 503);
        for (answer, mut body) in begun {
            body.send_data(Bytes::new(), true).expect("the end");
            assert_eq!(answer.await.expect("response").status(), 200);
        }
    });
}

#[test]
fn large_bodies_wait_for_each_other_with_or_without_a_length() {
    const LEN: usize = 300_000;
    for has_length in [true, false] {
        run(async {
            let limits = Limits {
                admitted_bytes: 2 * LEN,
                initial_connection_window: 200_000,
                max_partial_bytes: 4 << 20,
                ..Limits::default()
            };
            let (_closed, client) = connect(limits, StopSignal::default()).await;
            let body = Bytes::from(vec![b'x'; LEN]);
            let mut answers = Vec::new();
            for _ in 0..100 {
                let mut head = post();
                if has_length {
                    head.headers_mut().insert("content-length", LEN.into());
                }
                answers.push(send(&client, head, body.clone()).await);
            }
            for answer in answers {
                assert_eq!(answer.await.expect("response").status(), 200);
            }
        });
    }
}
