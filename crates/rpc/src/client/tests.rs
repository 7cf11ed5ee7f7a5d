//! The client in memory, with a server that sends given frames.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

use super::*;
use crate::codec::frame::{flag, head, kind};

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&head(payload.len(), kind, flags, stream), payload].concat()
}

fn settings(payload: &[u8]) -> Vec<u8> {
    frame(kind::SETTINGS, 0, 0, payload)
}

/// The result of an exchange.
struct Outcome {
    failed: Failed,
    spent: RetireReason,
    /// All bytes that the client has sent.
    sent: Vec<u8>,
}

/// Makes one call. The server sends `before` ahead of the call and `after` behind it, and closes.
async fn exchange(before: &[u8], after: &[u8]) -> Outcome {
    let (client, mut server) = duplex(1 << 16);
    let (channel, connection) = Channel::new(client, "member", false);
    let script = async {
        server.write_all(before).await.unwrap();
        tokio::task::yield_now().await;
        let call = channel.call("/t.S/M", &Metadata::default(), None);
        tokio::task::yield_now().await;
        server.write_all(after).await.unwrap();
        server.shutdown().await.unwrap();
        call
    };
    let (call, ()) = tokio::join!(biased; script, connection);
    let mut sent = Vec::new();
    server.read_to_end(&mut sent).await.unwrap();
    Outcome { failed: call.next(0).await.unwrap_err(), spent: channel.spent().await, sent }
}

#[tokio::test]
async fn reset_codes_become_the_codes_of_grpc() {
    for (reason, code) in [
        (Reason::NO_ERROR, Code::Internal),
        (Reason::INTERNAL_ERROR, Code::Internal),
        (Reason::REFUSED_STREAM, Code::Unavailable),
        (Reason::CANCEL, Code::Canceled),
        (Reason::ENHANCE_YOUR_CALM, Code::ResourceExhausted),
        (Reason::INADEQUATE_SECURITY, Code::PermissionDenied),
    ] {
        let reset = frame(kind::RST_STREAM, 0, 1, &reason.0.to_be_bytes());
        assert_eq!(Status::from(exchange(&settings(&[]), &reset).await.failed).code, code);
    }
}

#[tokio::test]
async fn a_violation_of_the_protocol_is_answered_with_its_code() {
    for (violation, reason) in [
        (settings(&[0; 5]), Reason::FRAME_SIZE_ERROR),
        (frame(kind::SETTINGS, 0, 1, &[]), Reason::PROTOCOL_ERROR),
        (settings(&[0, 4, 0x80, 0, 0, 0]), Reason::FLOW_CONTROL_ERROR),
        (settings(&[0, 5, 0, 0, 0, 1]), Reason::PROTOCOL_ERROR),
        (frame(kind::WINDOW_UPDATE, 0, 0, &[0; 4]), Reason::PROTOCOL_ERROR),
        (frame(kind::WINDOW_UPDATE, 0, 1, &[0xff; 4]), Reason::FLOW_CONTROL_ERROR),
    ] {
        let Outcome { sent, spent, .. } = exchange(&settings(&[]), &violation).await;
        let goaway = frame(kind::GOAWAY, 0, 0, &u64::from(reason.0).to_be_bytes());
        assert!(sent.ends_with(&goaway), "{violation:?}: {spent}");
    }
}

#[tokio::test]
async fn the_end_of_a_connection_names_its_cause() {
    let goaway = frame(kind::GOAWAY, 0, 0, b"\0\0\0\x01\0\0\0\x0btoo_many_pings");
    let Outcome { spent, failed, .. } = exchange(&settings(&[]), &goaway).await;
    assert!(spent.is_for_pings() && !spent.is_graceful());
    assert!(Status::from(failed).message.contains("ENHANCE_YOUR_CALM: too_many_pings"));
    for (first_bytes, cause) in [
        (&[21, 3, 1, 0, 2, 2, 70][..], "speaks TLS"),
        (b"HTTP/1.1 400 Bad Request", "does not speak HTTP/2"),
        (b"", "peer port"),
    ] {
        let text = exchange(&[], first_bytes).await.spent.to_string();
        assert!(text.contains(cause), "{text}");
    }
}

#[tokio::test]
async fn a_response_must_have_the_content_type_of_grpc() {
    let page = frame(kind::HEADERS, flag::END_HEADERS, 1, b"\x88\x5f\x09text/html");
    let status = Status::from(exchange(&settings(&[]), &page).await.failed);
    assert!(status.code == Code::Unknown && status.message.contains("text/html"), "{status}");
}

#[tokio::test]
async fn headers_above_the_limit_of_the_server_are_not_sent() {
    // The call's six fields have 87 bytes, and each counts 32 more.
    for (limit, code) in [(278_u32, Code::Internal), (279, Code::Unavailable)] {
        let limit = settings(&[&[0, 6], &limit.to_be_bytes()[..]].concat());
        assert_eq!(Status::from(exchange(&limit, &[]).await.failed).code, code);
    }
}
