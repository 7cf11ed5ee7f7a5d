//! Large requests wait for their flow-control windows instead of being refused.

use std::time::Duration;

use crate::common::raw::{greet, head, next_frame, raw};
use crate::common::*;
use etch_rpc::*;
use tokio::io::{AsyncWriteExt as _, DuplexStream};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

const LEN: usize = 100_000;
const SECOND: Duration = Duration::from_secs(1);

/// Returns limits that admit four requests of [`LEN`] bytes at a time, and that fail requests if
/// flow control lets in too much data.
fn tight() -> Limits {
    Limits {
        admitted_bytes: 4 * (LEN + 5),
        initial_connection_window: 200_000,
        max_partial_bytes: 2_500_000,
        ..Limits::default()
    }
}

/// Answers all pending `Later` calls, and returns their number.
async fn answer_all(server: &Server) -> usize {
    // The paused clock advances only when all tasks are idle.
    sleep(Duration::from_millis(1)).await;
    let replies = server.later.take();
    let count = replies.len();
    replies.into_iter().for_each(|reply| reply.ok(Vec::new()));
    count
}

#[test]
fn large_requests_wait_for_earlier_answers_and_small_ones_pass() {
    run(async {
        let (served, client) = connect(tight()).await;
        let stream = request("Bidi").body(()).expect("request");
        let mut ready = client.clone().ready().await.expect("ready");
        let (echoes, mut stream) = ready.send_request(stream, false).expect("send");
        let body = frame(&[7; LEN]);
        let mut responses = Vec::new();
        for _ in 0..400 {
            let head = request("Later").body(()).expect("request");
            let response = send(&client, head, body.clone()).await;
            // Read at once: `h2` closes a connection with many small frames that are unread.
            responses.push(spawn_local(async { outcome(response.await.expect("response")).await }));
        }
        sleep(SECOND).await;
        assert_eq!(served.server.later.borrow().len(), 4);
        for len in [0, 251, 252, 10_000] {
            let small = timeout(SECOND, call(&client, "Echo", frame(&vec![1; len]))).await;
            assert_eq!(small.expect("it does not wait").body.len(), 5 + len);
        }
        for _ in 0..3 {
            stream.send_data(frame(&[1; 40_000]), false).expect("data");
        }
        sleep(SECOND).await;
        assert_eq!(served.server.received.get(), 3, "a streaming call goes on");
        // The unread echo responses would otherwise use up the client's receive window.
        drop((echoes, stream));
        for _ in 0..100 {
            assert_eq!(answer_all(&served.server).await, 4);
        }
        for response in responses {
            let answer = timeout(SECOND, response).await.expect("it is complete");
            assert_eq!(answer.expect("joined").code, "0");
        }
        assert_eq!(served.server.stats.partial_bytes.get(), 0);
    });
}

#[test]
fn cancelled_requests_return_their_permits() {
    run(async {
        let (served, client) = connect(tight()).await;
        let mut responses = Vec::new();
        for _ in 0..100 {
            let head = request("Later").body(()).expect("request");
            responses.push(send(&client, head, frame(&[7; LEN])).await);
        }
        sleep(SECOND).await;
        drop(responses);
        sleep(SECOND).await;
        assert_eq!(answer_all(&served.server).await, 4);
        let next = timeout(SECOND, call(&client, "Echo", frame(&[7; LEN]))).await;
        assert_eq!(next.expect("it does not wait").code, "0");
    });
}

#[test]
fn calls_that_wait_for_long_do_not_block_other_large_ones() {
    run(async {
        let (_served, client) = connect(tight()).await;
        let mut campaigns = Vec::new();
        for _ in 0..4 {
            let head = request("Later").body(()).expect("request");
            campaigns.push(send(&client, head, frame(&[7; LEN])).await);
        }
        let next = timeout(60 * SECOND, call(&client, "Echo", frame(&[7; LEN]))).await;
        assert_eq!(next.expect("it is admitted").code, "0");
    });
}

/// Sends only the headers and the gRPC length prefix of a request of [`LEN`] bytes.
async fn announce(io: &mut DuplexStream) {
    greet(io).await;
    let frames = [raw(1, 4, 1, &head("Echo", &[])), raw(0, 0, 1, &frame(&[7; LEN])[..5])];
    io.write_all(&frames.concat()).await.expect("written");
}

async fn window_opens(io: &mut DuplexStream) {
    while next_frame(io).await.is_some_and(|frame| (frame.kind, frame.stream) != (8, 1)) {}
}

#[test]
fn connections_share_permits_but_a_stopped_client_loses_its_own() {
    run(async {
        let limits = Limits { admitted_in_process: Permits::new(LEN), ..Limits::default() };
        let (_first, mut stopped) = serve(limits.clone());
        announce(&mut stopped).await;
        window_opens(&mut stopped).await;
        let (second, mut other) = serve(limits);
        announce(&mut other).await;
        assert!(timeout(SECOND, window_opens(&mut other)).await.is_err());
        timeout(10 * SECOND, window_opens(&mut other)).await.expect("it is admitted");
        assert!(!second.closed.is_finished());
    });
}
