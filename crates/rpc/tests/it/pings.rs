//! Tests that pings are acknowledged without waiting for running calls.

use etch_rpc::Limits;
use tokio::io::{AsyncWriteExt, DuplexStream};

use crate::common::raw::{call_frames, greet, next_frame, raw};
use crate::common::{run, serve};

const DATA: u8 = 0;
const PING: u8 = 6;
/// The payload of the pings with which Go's gRPC clients estimate the bandwidth-delay product.
const BDP: [u8; 8] = [2, 4, 16, 16, 9, 14, 7, 7];
const KEEPALIVE: [u8; 8] = [0; 8];

/// The next frame that is data or a ping: its kind and payload.
async fn next(io: &mut DuplexStream) -> (u8, Vec<u8>) {
    loop {
        let frame = next_frame(io).await.expect("not cut");
        if matches!(frame.kind, DATA | PING) {
            return (frame.kind, frame.payload);
        }
    }
}

/// A client closes the connection if a keepalive is not acknowledged in time, and a call for a lock can take hours.
#[test]
fn pings_wait_for_no_response_and_none_is_lost() {
    run(async {
        let (served, mut io) = serve(Limits::default().without_ping_policy());
        greet(&mut io).await;
        io.write_all(&call_frames(1, "Later", b"", true)).await.expect("a call");
        served.server.changed.notified().await;
        io.write_all(&raw(PING, 0, 0, &KEEPALIVE)).await.expect("a ping");
        assert_eq!(next(&mut io).await, (PING, KEEPALIVE.to_vec()));
        io.write_all(&raw(PING, 0, 0, &BDP).repeat(2)).await.expect("two pings");
        assert_eq!(next(&mut io).await, (PING, BDP.to_vec()));
        assert_eq!(next(&mut io).await, (PING, BDP.to_vec()));
    });
}
