//! The HTTP/1.1 server over a pipe.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::*;

/// Answers each request with `yes`.
async fn serve(
    io: DuplexStream,
    limits: &Http1Limits,
    stop: StopSignal,
) -> Result<(), hyper::Error> {
    let yes = async |_| Response::new(Bytes::from_static(b"yes"));
    serve_http1(io, limits, &stop, async |_, body| limits.with_whole_body(body, yes).await).await
}

/// Sends bytes over a connection and reads what comes back until it is closed.
async fn exchange(sent: &[u8], limits: &Http1Limits) -> String {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    let serve = serve(far, limits, StopSignal::default());
    let talk = async move {
        near.write_all(sent).await.expect("sent");
        let mut text = String::new();
        near.read_to_string(&mut text).await.expect("received");
        text
    };
    let (served, text) = tokio::join!(serve, talk);
    drop(served);
    text
}

#[tokio::test]
async fn a_connection_serves_one_request_after_another() {
    let text = exchange(
        b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n\
          HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n\
          POST /health HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc\
          GET /health HTTP/1.0\r\n\r\n",
        &Http1Limits::default(),
    )
    .await;
    let count = |part: &str| text.matches(part).count();
    assert_eq!((count("HTTP/1.1 200"), count("HTTP/1.0 200")), (3, 1), "{text}");
    assert_eq!(count("Content-Length: 3\r\n"), 4, "{text}");
    assert_eq!(count("\r\n\r\nyes"), 3, "HEAD has no body");
}

#[tokio::test(start_paused = true)]
async fn a_connection_has_bounds() {
    let limits = Http1Limits { headers: 8, body_bytes: 10, ..Http1Limits::default() };
    let many = format!("GET / HTTP/1.1\r\nHost: x\r\n{}\r\n", "A: b\r\n".repeat(20));
    assert!(exchange(many.as_bytes(), &limits).await.contains(" 431 "));
    let long = format!("GET / HTTP/1.1\r\nHost: x\r\nA: {}\r\n\r\n", "b".repeat(300_000));
    assert!(exchange(long.as_bytes(), &limits).await.contains(" 431 "));
    let large = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 11\r\n\r\n";
    assert!(exchange(large, &limits).await.contains(" 413 "));
    let chunked =
        b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\nf\r\n123456789012345\r\n";
    assert!(exchange(chunked, &limits).await.contains(" 413 "));
    let unfinished = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nab";
    assert!(exchange(unfinished, &limits).await.contains(" 408 "));
    // The paused clock advances once all tasks wait, so the header timeout ends this exchange.
    exchange(b"GET / HTTP/1.1\r\nHos", &limits).await;
    assert!(exchange(b"nonsense\r\n\r\n", &limits).await.contains(" 400 "));
}

#[tokio::test(start_paused = true)]
async fn a_larger_buffer_allows_no_larger_headers() {
    let limits = Http1Limits { buffer_bytes: 1 << 20, ..Http1Limits::default() };
    let with = |bytes| format!("GET /livez HTTP/1.0\r\nA: {}\r\n\r\n", "b".repeat(bytes));
    assert!(exchange(with(limits.header_bytes - 100).as_bytes(), &limits).await.contains(" 200 "));
    assert!(exchange(with(limits.header_bytes).as_bytes(), &limits).await.contains(" 431 "));
}

/// Closing the socket while the rest of the request arrives would discard the response.
#[tokio::test(start_paused = true)]
async fn a_client_that_is_refused_early_can_finish_sending() {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    let limits = Http1Limits { body_bytes: 10, ..Http1Limits::default() };
    let served = serve(far, &limits, StopSignal::default());
    let talk = async move {
        let head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 11\r\n\r\n";
        near.write_all(head).await.expect("sent");
        let mut text = String::new();
        near.read_to_string(&mut text).await.expect("received");
        assert!(text.contains(" 413 "), "{text}");
        near.write_all(b"hello world").await.expect("the server still reads");
    };
    let (_served, ()) = tokio::join!(served, talk);
}

#[tokio::test(start_paused = true)]
async fn a_connection_ends_on_shutdown() {
    let (_near, far) = tokio::io::duplex(1024);
    let stop = StopSignal::default();
    stop.advance(Stage::Finishing);
    serve(far, &Http1Limits::default(), stop).await.expect("ended");
}

#[tokio::test(start_paused = true)]
async fn an_idle_connection_does_not_delay_shutdown() {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    let limits = Http1Limits::default();
    let stop = StopSignal::default();
    let served = serve(far, &limits, stop.clone());
    let talk = async {
        near.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("sent");
        let mut answer = Vec::new();
        while !answer.ends_with(b"yes") {
            assert_ne!(near.read_buf(&mut answer).await.expect("it is open"), 0);
        }
        stop.advance(Stage::Finishing);
        tokio::time::Instant::now()
    };
    let (ended, stopped) = tokio::join!(served, talk);
    ended.expect("in order");
    assert_eq!(stopped.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_connection_may_be_idle_between_requests() {
    let (mut near, far) = tokio::io::duplex(1 << 20);
    let limits = Http1Limits::default();
    let served = serve(far, &limits, StopSignal::default());
    let talk = async {
        for _ in 0..3 {
            tokio::time::sleep(limits.header_time * 10).await;
            near.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("it is open");
            let mut answer = Vec::new();
            while !answer.ends_with(b"yes") {
                assert_ne!(near.read_buf(&mut answer).await.expect("it is open"), 0);
            }
        }
        // A request that has begun must be finished within the timeout.
        near.write_all(b"GET / HT").await.expect("it is open");
        near.read_to_end(&mut Vec::new()).await.expect("closed in order");
    };
    let (ended, ()) = tokio::join!(served, talk);
    assert!(ended.is_err_and(|error| error.is_timeout()));
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_client_gets_its_answer_unless_the_request_hangs() {
    for (delay_ms, is_answered) in [(900, true), (5000, false)] {
        let (mut near, far) = tokio::io::duplex(1 << 20);
        near.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("sent");
        near.shutdown().await.expect("closed");
        let answer = async |_, _| {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            Response::new(whole("yes"))
        };
        let _ = serve_http1(far, &Http1Limits::default(), &StopSignal::default(), answer).await;
        let mut text = String::new();
        near.read_to_string(&mut text).await.expect("received");
        assert_eq!(text.ends_with("yes"), is_answered, "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_half_closed_client_may_pause_while_it_reads() {
    let (mut near, far) = tokio::io::duplex(64);
    near.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("sent");
    near.shutdown().await.expect("closed");
    let (limits, stop) = (Http1Limits::default(), StopSignal::default());
    let serving = serve_http1(far, &limits, &stop, async |_, _| {
        Response::new(whole("x".repeat(1 << 20) + "yes"))
    });
    let reading = async {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let mut text = String::new();
        near.read_to_string(&mut text).await.expect("received");
        text
    };
    let (_, text) = tokio::join!(serving, reading);
    assert!(text.ends_with("yes"), "only {} bytes", text.len());
}
