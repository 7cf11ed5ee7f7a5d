//! Tests of flow control: how much a server may send without waiting for the client, and what unread
//! streams do to other calls.

use etch_client::pb;
use prost::Message as _;
use tokio::sync::mpsc;

use crate::common::{Mock, client, run};

/// What a server must be able to send on a stream in one round trip.
const WINDOW: usize = 4_000_000;
const STREAMS: usize = 10;

/// Returns a part of a streamed range with a key of `len` bytes.
fn part(len: usize) -> pb::RangeStreamResponse {
    let kvs = vec![etch_client::KeyValue { key: vec![b'k'; len].into(), ..Default::default() }];
    let range_response = Some(pb::RangeResponse { kvs, ..Default::default() });
    pb::RangeStreamResponse { range_response }
}

#[test]
fn unread_streams_take_4_mb_each_and_delay_no_renewal() {
    run(async {
        let (filled, mut full) = mpsc::unbounded_channel();
        let mock = Mock::start(move |mut call| {
            let filled = filled.clone();
            async move {
                if call.number == STREAMS {
                    let request: pb::LeaseKeepAliveRequest = call.next().await.expect("a renewal");
                    let (id, ttl) = (request.id, 7);
                    call.say(&pb::LeaseKeepAliveResponse { id, ttl, ..Default::default() });
                } else {
                    // The first stream's messages are as small as the smallest watch response.
                    let part = part(if call.number == 0 { 22 } else { 10_000 });
                    for _ in 0..WINDOW / (5 + part.encoded_len()) {
                        call.say_within_window(&part).await;
                    }
                    filled.send(()).expect("the test waits");
                }
                call.end(0, "");
            }
        })
        .await;
        let client = client(&mock.endpoint).await;
        let mut unread = Vec::new();
        for _ in 0..STREAMS {
            let mut stream = client.get("k").prefix().stream();
            stream.next().await.expect("a first part").expect("no error");
            full.recv().await.expect("the server has sent everything");
            unread.push(stream);
        }
        assert_eq!(client.lease_keep_alive_once(1).await, Ok(7));
        let mut parts = 1;
        while let Some(part) = unread[0].next().await {
            part.expect("the connection is open");
            parts += 1;
        }
        assert_eq!(parts, WINDOW / (5 + part(22).encoded_len()));
    });
}
