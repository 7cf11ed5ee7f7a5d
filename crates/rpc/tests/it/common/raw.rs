//! HTTP/2 frames written by hand, which a normal client would not send.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Encodes one HTTP/2 frame.
pub fn raw(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
    out
}

/// Sends the preface and empty settings.
pub async fn greet(io: &mut (impl AsyncWriteExt + Unpin)) {
    io.write_all(PREFACE).await.expect("preface");
    io.write_all(&raw(4, 0, 0, &[])).await.expect("settings");
}

/// A preface and settings with very large windows.
pub fn greeting_with_huge_windows() -> Vec<u8> {
    let settings = raw(4, 0, 0, &[0, 4, 0x7f, 0xff, 0xff, 0xff]);
    let window = raw(8, 0, 0, &0x7000_0000u32.to_be_bytes());
    [PREFACE, &settings, &window].concat()
}

/// Sends the preface and settings with very large flow-control windows.
pub async fn greet_with_huge_windows(io: &mut DuplexStream) {
    io.write_all(&greeting_with_huge_windows()).await.expect("greeting");
}

/// Encodes the header block of a gRPC request for `method`, with `others` as additional headers.
/// Does not use the dynamic table.
pub fn head(method: &str, others: &[(&str, &str)]) -> Vec<u8> {
    let mut block = vec![0x83, 0x86, 0x04, 5 + method.len() as u8];
    block.extend_from_slice(b"/t.S/");
    block.extend_from_slice(method.as_bytes());
    for (name, value) in [("content-type", "application/grpc")].iter().chain(others) {
        block.push(0);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.extend_from_slice(text.as_bytes());
        }
    }
    block
}

/// Encodes the HEADERS and DATA frames of a call. The last frame has END_STREAM if `end` is set.
pub fn call_frames(id: u32, method: &str, message: &[u8], end: bool) -> Vec<u8> {
    let mut out = raw(1, 4, id, &head(method, &[]));
    let message = super::frame(message);
    let mut rest = message.chunks(16_384).peekable();
    while let Some(chunk) = rest.next() {
        out.extend(raw(0, u8::from(end && rest.peek().is_none()), id, chunk));
    }
    out
}

/// A received HTTP/2 frame.
#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Frame {
    pub fn ends_stream(&self) -> bool {
        matches!(self.kind, 0 | 1) && self.flags & 1 != 0
    }
}

/// Reads the next frame; `None` at the end.
pub async fn next_frame(io: &mut (impl AsyncReadExt + Unpin)) -> Option<Frame> {
    let mut head = [0; 9];
    io.read_exact(&mut head).await.ok()?;
    let [a, b, c, kind, flags, s0, s1, s2, s3] = head;
    let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
    io.read_exact(&mut payload).await.ok()?;
    Some(Frame { kind, flags, stream: u32::from_be_bytes([s0, s1, s2, s3]), payload })
}

/// Reads `before` bytes of a response and pings. Returns the bytes received until the acknowledgement.
pub async fn taken_until_heard(io: &mut DuplexStream, before: usize) -> usize {
    let mut taken = 0;
    while taken < before {
        taken += next_frame(io).await.expect("not cut").payload.len();
    }
    io.write_all(&raw(6, 0, 0, &[7; 8])).await.expect("a ping");
    loop {
        let frame = next_frame(io).await.expect("not cut");
        if frame.kind == 6 {
            return taken;
        }
        taken += frame.payload.len();
    }
}

/// Reads frames until the server closes; gives the GOAWAY's code and text.
pub async fn goaway(mut io: impl AsyncReadExt + Unpin) -> Option<(u32, String)> {
    let mut found = None;
    while let Some(frame) = next_frame(&mut io).await {
        if frame.kind == 7 {
            let code = u32::from_be_bytes(frame.payload[4..8].try_into().expect("four"));
            found = Some((code, String::from_utf8_lossy(&frame.payload[8..]).into_owned()));
        }
    }
    found
}
