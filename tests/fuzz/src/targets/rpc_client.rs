//! The proxy's HTTP/2 client (`etch_rpc::client`), connected in memory to a server that sends arbitrary frames.

use bytes::Bytes;
use etch_rpc::client::{Channel, Metadata, UnaryResponse};
use etch_rpc::{Code, Status};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::task::spawn_local;

use super::port::frame;
use crate::{Bits, Target, turns};

/// The input is a script of steps for the client and the server. Then the server disconnects, and every call must end.
pub const TARGET: Target =
    Target { name: "rpc_client", run: |input| drop(play(input)), seeds, memory: 32 << 20 };

/// The server sends a frame. Its type, flags, stream and payload follow.
const FRAME: u8 = 0;
/// The server sends the following piece without a frame header.
const RAW: u8 = 1;
/// The server sends frames of 16 KiB that contain only zeros. Their type, stream and number follow.
const FILL: u8 = 2;
/// The client starts a unary or a streaming call. The size of the request in KiB follows.
const UNARY: u8 = 3;
const STREAM: u8 = 4;
/// The client cancels a call. The number of the call follows.
const CANCEL: u8 = 5;
/// The server stops reading, or resumes reading.
const STALL: u8 = 6;
/// The client retires the connection.
const RETIRE: u8 = 7;

const MAX_STEPS: usize = 128;
const MAX_CALLS: usize = 8;
const MAX_MESSAGE: usize = 512 << 10;
/// A longer unary response is streamed.
const MAX_WHOLE: usize = 100;
/// A future that is pending for this many turns has lost its wakeup.
const STUCK: usize = 10_000;

/// Runs a script. For each call that was not cancelled, returns the number of received bytes or the error code.
fn play(input: &[u8]) -> Vec<Result<usize, Code>> {
    turns::block_on(async {
        let (client, mut server) = duplex(32 << 10);
        let (channel, connection) = Channel::new(client, "member", false);
        spawn_local(connection);
        let mut script = Bits(input);
        let mut calls = Vec::new();
        let mut is_stalled = false;
        let mut requests = vec![0; 32 << 10];
        for _ in 0..MAX_STEPS {
            if script.is_empty() {
                break;
            }
            match script.byte() % (RETIRE + 1) {
                step @ (FRAME | RAW | FILL) => {
                    let bytes = server_bytes(step, &mut script);
                    let written = turns::within(STUCK, server.write_all(&bytes)).await;
                    assert!(written.is_some(), "the client neither reads nor disconnects");
                }
                step @ (UNARY | STREAM) if calls.len() < MAX_CALLS => {
                    let request = vec![0; usize::from(script.byte()) << 10].into();
                    calls.push(spawn_local(call(channel.clone(), step == UNARY, request)));
                }
                CANCEL if !calls.is_empty() => calls.remove(script.below(calls.len())).abort(),
                STALL => is_stalled = !is_stalled,
                RETIRE => channel.retire(),
                _ => {}
            }
            turns::pass(2).await;
            while !is_stalled
                && let Some(Ok(1..)) = turns::within(1, server.read(&mut requests)).await
            {
            }
        }
        drop(server);
        let mut outcomes = Vec::new();
        for call in calls {
            let outcome =
                turns::within(STUCK, call).await.expect("a call ends with its connection");
            outcomes.push(outcome.expect("no panic").map_err(|status| status.code));
        }
        outcomes
    })
}

fn server_bytes(step: u8, script: &mut Bits<'_>) -> Vec<u8> {
    match step {
        FRAME => frame(script.byte() % 16, script.byte(), script.below(32) as u32, script.piece()),
        FILL => frame(script.byte() % 16, 0, script.below(32) as u32, &[0; 16 << 10])
            .repeat(script.below(80)),
        _ => script.piece().to_vec(),
    }
}

/// Makes a call, and returns the total length of the received messages.
async fn call(channel: Channel, is_unary: bool, request: Bytes) -> Result<usize, Status> {
    let call = channel.call("/t.S/M", &Metadata::default(), None);
    call.send(request);
    if !is_unary {
        let mut total = 0;
        while let Some(message) = call.next(MAX_MESSAGE).await? {
            assert!(message.len() <= MAX_MESSAGE, "a message exceeds the limit");
            total += message.len();
        }
        return Ok(total);
    }
    call.finish();
    match call.answer(MAX_WHOLE, MAX_MESSAGE).await? {
        UnaryResponse::Whole(message) => Ok(message.len()),
        UnaryResponse::Large(first, payload) => {
            // A slow reader: the response fills the stream's receive window.
            channel.spent().await;
            let len = payload.message_len();
            let message = payload.into_bytes()?;
            assert!(message.len() == len && message.starts_with(&first), "a message has changed");
            Ok(len)
        }
    }
}

/// Encodes a [`FRAME`] step.
fn send(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let mut step = vec![FRAME, kind, flags, stream];
    Bits::put(&mut step, payload);
    step
}

fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    let mut seed = |steps: &[&[u8]], outcomes: &[Result<usize, Code>]| {
        assert_eq!(play(&steps.concat()), outcomes, "seed {}", seeds.len());
        seeds.push(steps.concat());
    };
    let head = send(1, 4, 1, b"\x88\x5f\x10application/grpc");
    let data = |stream| send(0, 0, stream, b"\0\0\0\0\x03abc");
    let ok = |stream| send(1, 5, stream, b"\x40\x0bgrpc-status\x010");
    let lost = Err(Code::Unavailable);

    // Two calls. The second call's trailers come from HPACK's dynamic table.
    let indexed = send(1, 5, 3, b"\xbe");
    seed(
        &[&[UNARY, 0, STREAM, 1], &head, &data(3), &data(1), &ok(1), &data(3), &indexed],
        &[Ok(3), Ok(6)],
    );

    // An error with padding, a priority, a CONTINUATION frame, percent escapes and a Huffman code.
    let first = send(1, 0x29, 1, b"\x01\0\0\0\0\x09\x3f\xe1\x1f\x88\0\x0bgrpc-status\x015\0");
    let rest = send(9, 4, 1, b"\0\x0cgrpc-message\x08a%C3%A9%\0\x01x\x81\x1f");
    seed(&[&[UNARY, 0], &first, &rest], &[Err(Code::NotFound)]);
    seed(&[&[UNARY, 0], &send(1, 4, 1, b"\x08\x03403")], &[Err(Code::PermissionDenied)]);

    // Flow control of requests, with a limit of one stream.
    let settings = send(4, 0, 0, b"\0\x01\0\0\0\0\0\x03\0\0\0\x01\0\x04\0\0\0\x02");
    let windows = [send(8, 0, 0, b"\0\x10\0\0"), send(8, 0, 1, b"\0\x10\0\0")].concat();
    let calls = [STALL, UNARY, 200, UNARY, 1];
    seed(
        &[&settings, &calls, &windows, &settings, &[STALL, CANCEL, 0], &data(3), &ok(3)],
        &[Ok(3)],
    );

    // Responses of 32 KiB and of 320 KiB. The larger response exceeds the initial window.
    let small = send(0, 8, 1, b"\x01\0\0\0\x80\0\0");
    let large = send(0, 0, 1, b"\0\0\x05\0\0");
    seed(&[&[UNARY, 0], &head, &small, &[FILL, 0, 1, 2], &ok(1)], &[Ok(32 << 10)]);
    seed(&[&[STREAM, 0], &head, &large, &[FILL, 0, 1, 20], &ok(1)], &[Ok(320 << 10)]);
    // The reader of a unary response is slow, so its window does not grow.
    seed(&[&[UNARY, 0], &head, &large, &[FILL, 0, 1, 20], &ok(1)], &[lost]);

    // PING in two reads, RST_STREAM and GOAWAY.
    let mut ping = Vec::new();
    for part in frame(6, 0, 0, &[7; 8]).chunks(10) {
        ping.push(RAW);
        Bits::put(&mut ping, part);
    }
    let ends = [send(3, 0, 3, b"\0\0\0\x07"), send(7, 0, 0, b"\0\0\0\x03\0\0\0\0")].concat();
    let calls = [UNARY, 0, STREAM, 0, UNARY, 0];
    seed(&[&calls, &ping, &ends, &[RETIRE], &data(1), &ok(1)], &[Ok(3), lost, lost]);
    seeds
}
