//! Limits against floods, silent clients and clients that do not read; and the graceful shutdown of a connection.

use std::time::Duration;

use crate::common::raw::*;
use crate::common::*;
use bytes::Bytes;
use etch_rpc::stop::Stage;
use etch_rpc::*;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::Instant;

#[test]
fn ping_flood() {
    run(async {
        let (served, mut io) = serve(Limits::default());
        greet(&mut io).await;
        for _ in 0..10 {
            io.write_all(&raw(6, 0, 0, &[0; 8])).await.expect("ping");
        }
        assert_eq!(goaway(&mut io).await, Some((11, "too_many_pings".into())));
        drop(io);
        assert!(matches!(served.closed.await.expect("joined"), Closed::TooManyPings));
        assert_eq!(served.server.stats.connections_cut.get(), 1);
    });
}

#[test]
fn pings_without_a_policy() {
    run(async {
        let (served, mut io) = serve(Limits::default().without_ping_policy());
        greet(&mut io).await;
        for _ in 0..10 {
            io.write_all(&raw(6, 0, 0, &[0; 8])).await.expect("ping");
        }
        settle().await;
        assert!(!served.closed.is_finished());
    });
}

#[test]
fn settings_flood() {
    run(async {
        let limits = Limits { max_control_per_second: 50, ..Limits::default() };
        let (served, mut io) = serve(limits);
        greet(&mut io).await;
        for _ in 0..200 {
            if io.write_all(&raw(4, 0, 0, &[])).await.is_err() {
                break;
            }
        }
        assert_eq!(goaway(&mut io).await.map(|g| g.0), Some(11));
        drop(io);
        assert!(matches!(served.closed.await.expect("joined"), Closed::Flood));
    });
}

#[test]
fn rapid_reset() {
    run(async {
        let limits = Limits { max_resets_per_second: 100, ..Limits::default() };
        let (served, client) = connect(limits).await;
        let mut client = client.ready().await.expect("ready");
        for _ in 0..1000 {
            let head = request("Later").body(()).expect("request");
            let Ok((_, mut stream)) = client.send_request(head, false) else { break };
            if stream.send_data(frame(b""), false).is_err() {
                break;
            }
            settle().await;
            stream.send_reset(h2::Reason::CANCEL);
        }
        assert!(matches!(served.closed.await.expect("joined"), Closed::Flood));
        assert!(served.server.later.borrow().len() <= 204);
    });
}

#[test]
fn calls_that_were_reset_still_count() {
    run(async {
        let limits = Limits { max_concurrent_streams: 3, ..Limits::default() };
        let (served, client) = connect(limits).await;
        for _ in 0..3 {
            let head = request("Later").body(()).expect("request");
            let response = send(&client, head, frame(b"")).await;
            served.server.changed.notified().await;
            drop(response);
            settle().await;
        }
        let head = request("Echo").body(()).expect("request");
        let e = send(&client, head, frame(b"")).await.await.expect_err("refused");
        assert_eq!(e.reason(), Some(h2::Reason::REFUSED_STREAM));
        served.server.later.borrow_mut().clear();
        assert_eq!(call(&client, "Echo", frame(b"")).await.code, "0");
    });
}

#[test]
fn no_preface_in_time() {
    run(async {
        let (served, mut io) = serve(Limits::default());
        io.write_all(&PREFACE[..5]).await.expect("write");
        assert!(matches!(served.closed.await.expect("joined"), Closed::Handshake(None)));
    });
}

#[test]
fn silence_is_pinged_and_then_closed() {
    run(async {
        let (served, mut io) = serve(Limits::default());
        let start = tokio::time::Instant::now();
        greet(&mut io).await;
        let closed = served.closed.await.expect("joined");
        assert!(matches!(closed, Closed::KeepaliveTimeout), "{closed:?}");
        assert_eq!(start.elapsed().as_secs(), 2 * 60 * 60 + 20);
    });
}

#[test]
fn a_client_that_answers_pings_stays() {
    run(async {
        let (served, client) = connect(Limits::default()).await;
        tokio::time::sleep(Duration::from_secs(24 * 60 * 60)).await;
        assert!(!served.closed.is_finished());
        assert_eq!(call(&client, "Echo", frame(b"")).await.code, "0");
    });
}

/// Opens streams with huge windows and reads nothing.
async fn ask_and_not_read(io: &mut DuplexStream, n: u32) {
    greet_with_huge_windows(io).await;
    let block = head("Lazy", &[]);
    for id in 0..n {
        let id = id * 2 + 1;
        io.write_all(&raw(1, 4, id, &block)).await.expect("head");
        io.write_all(&raw(0, 1, id, &frame(b""))).await.expect("data");
    }
}

#[test]
fn a_reader_that_reads_nothing_is_held_and_cut() {
    run(async {
        let limits =
            Limits { write_stall_timeout: Some(Duration::from_secs(30)), ..Limits::default() };
        let bound = limits.send_buffer + limits.stream_send_buffer;
        let (served, mut io) = serve(limits);
        ask_and_not_read(&mut io, 100).await;
        let server = served.server.clone();
        let closed = served.closed.await.expect("joined");
        assert!(matches!(closed, Closed::WriteStall), "{closed:?}");
        let made = server.made.get();
        assert!(made > 0 && made < 2 * bound, "{made} bytes made for nobody");
        drop(io);
        settle().await;
        assert_eq!(server.stats.calls_in_flight.get(), 0);
    });
}

#[test]
fn unfinished_requests_are_bounded() {
    let one = Limits { max_partial_bytes: 200_000, ..Limits::default() };
    unfinished("Echo", one.clone());
    unfinished("Bidi", one);
    // Above the thread's limit, a connection still gets its fair share.
    let fair = 200_000;
    let all =
        Limits { max_partial_bytes_all: 150_000, fair_partial_bytes: fair, ..Limits::default() };
    unfinished("Bidi", all);
    // Above twice the thread's limit, a connection does not even get its fair share.
    let all = Limits { max_partial_bytes_all: 100_000, ..Limits::default() };
    unfinished("Echo", all);
}

fn unfinished(method: &'static str, limits: Limits) {
    run(async {
        let (served, client) = connect(limits).await;
        let mut held = Vec::new();
        let mut refused = 0;
        for _ in 0..4 {
            let mut ready = client.clone().ready().await.expect("ready");
            let head = request(method).body(()).expect("request");
            let (response, mut stream) = ready.send_request(head, false).expect("send");
            stream.send_data(frame(&[0; 100_000]).slice(..90_000), false).expect("data");
            settle().await;
            let sleep = tokio::time::sleep(Duration::from_secs(1));
            tokio::select! {
                response = response => {
                    let code = response.expect("response").headers()["grpc-status"].clone();
                    assert_eq!(code, "8");
                    refused += 1;
                }
                () = sleep => held.push(stream),
            }
        }
        assert_eq!((held.len(), refused), (2, 2));
        assert_eq!(served.server.stats.calls_in_flight.get(), 2);
        assert_eq!(served.server.stats.partial_bytes.get(), 180_000);
        drop((held, client));
        served.closed.await.expect("joined");
        settle().await;
        assert_eq!(served.server.stats.partial_bytes.get(), 0);
    });
}

#[test]
fn drain_lets_calls_end() {
    run(async {
        let (served, client) = connect(Limits::default()).await;
        let head = request("Later").body(()).expect("request");
        let response = send(&client, head, frame(b"")).await;
        served.server.changed.notified().await;
        served.stop.advance(Stage::Dismissed);
        settle().await;
        assert!(client.clone().ready().await.is_err(), "the client was told to go elsewhere");
        let reply = served.server.later.borrow_mut().pop().expect("a reply");
        reply.ok(Bytes::from_static(b"late"));
        let got = outcome(response.await.expect("response")).await;
        assert_eq!(got.body, frame(b"late"));
        drop(client);
        assert!(matches!(served.closed.await.expect("joined"), Closed::Done));
    });
}

/// If the server closed first, further input would cause a TCP reset and lose the rest of the response.
#[test]
fn a_drained_connection_is_closed_by_its_client_first() {
    run(async {
        let (served, mut io) = serve(Limits::default());
        greet(&mut io).await;
        served.stop.advance(Stage::Dismissed);
        while let Some(frame) = next_frame(&mut io).await {
            if frame.kind == 6 {
                io.write_all(&raw(6, 1, 0, &frame.payload)).await.expect("an answer to the ping");
            }
        }
        io.write_all(&raw(8, 0, 0, &1u32.to_be_bytes())).await.expect("the server still reads");
        drop(io);
        assert!(matches!(served.closed.await.expect("joined"), Closed::Done));
    });
}

#[test]
fn a_stalled_client_gets_the_last_goaway() {
    for (has_greeted, stage) in
        [(true, Stage::Dismissed), (true, Stage::Expired), (false, Stage::Expired)]
    {
        run(async move {
            let (served, mut io) = serve(Limits::default());
            if has_greeted {
                greet(&mut io).await;
            }
            settle().await;
            served.stop.advance(stage);
            let mut last = None;
            while let Some(frame) = next_frame(&mut io).await {
                last = Some((frame.kind, frame.payload.to_vec()));
            }
            // No stream was processed, and there is no error.
            assert_eq!(last, Some((7, vec![0; 8])), "{has_greeted}, {stage:?}");
        });
    }
}

#[test]
fn drain_has_an_end() {
    run(async {
        let (served, client) = connect(Limits::default()).await;
        let head = request("Hang").body(()).expect("request");
        let _response = send(&client, head, frame(b"")).await;
        settle().await;
        served.stop.advance(Stage::Expired);
        assert!(matches!(served.closed.await.expect("joined"), Closed::DrainTimeout));
        settle().await;
        assert_eq!(served.server.streams_dropped.get(), 1);
    });
}

#[test]
fn a_stream_that_only_waits_does_not_hold_up_the_end() {
    run(async {
        let (served, client) = connect(Limits::default()).await;
        let began = Instant::now();
        let waits = send(&client, request("Wait").body(()).expect("request"), frame(b"")).await;
        settle().await;
        served.stop.advance(Stage::Dismissed);
        assert_eq!(outcome(waits.await.expect("response")).await.code, "14");
        assert!(matches!(served.closed.await.expect("joined"), Closed::Done));
        assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    });
}

#[test]
fn a_call_beside_it_is_waited_for() {
    run(async {
        let (served, client) = connect(Limits::default()).await;
        let began = Instant::now();
        let _waits = send(&client, request("Wait").body(()).expect("request"), frame(b"")).await;
        let head = request("Later").body(()).expect("request");
        let response = send(&client, head, frame(b"")).await;
        served.server.changed.notified().await;
        served.stop.advance(Stage::Dismissed);
        tokio::time::sleep(Duration::from_secs(5)).await;
        served.server.later.borrow_mut().pop().expect("a reply").ok(Bytes::from_static(b"late"));
        let got = outcome(response.await.expect("response")).await;
        assert_eq!(got.body, frame(b"late"));
        assert!(matches!(served.closed.await.expect("joined"), Closed::Done));
        assert!(began.elapsed() < Duration::from_secs(6), "{:?}", began.elapsed());
    });
}

#[test]
fn a_cancelled_call_holds_up_the_end_no_longer_than_it_runs() {
    run(async {
        let (served, client) = connect(Limits::default()).await;
        let began = Instant::now();
        let _waits = send(&client, request("Wait").body(()).expect("request"), frame(b"")).await;
        let head = request("Later").body(()).expect("request");
        let cancelled = send(&client, head, frame(b"")).await;
        served.server.changed.notified().await;
        drop(cancelled);
        settle().await;
        served.stop.advance(Stage::Dismissed);
        tokio::time::sleep(Duration::from_secs(2)).await;
        served.server.later.borrow_mut().clear();
        assert!(matches!(served.closed.await.expect("joined"), Closed::Done));
        assert!(began.elapsed() < Duration::from_secs(4), "{:?}", began.elapsed());
    });
}
