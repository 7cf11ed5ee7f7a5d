//! The JSON gateway over WebSocket. Each incoming message is one request of the call, and each line
//! of the response is sent as one message.

use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{io, mem};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use etch_rpc::{Handler, PlainBody};
use futures_util::{SinkExt as _, StreamExt as _, stream};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Version};
use http_body_util::BodyExt as _;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::body::RequestBody;
use crate::uploads::{SMALL, Upload};
use crate::{JsonHandler, whole};

/// The maximum size of a WebSocket message from a client, in bytes.
const MAX_MESSAGE: usize = 4 << 20;
/// Longer responses are sent in several frames. The library copies each frame into a buffer that
/// never shrinks.
const MAX_SENT_FRAME: usize = 16 << 10;
/// The maximum number of requests queued for the call. The socket is not read while the queue is
/// full.
const WAITING: usize = 1;
/// The connection is closed if a write to the client takes longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a request asks for an upgrade to WebSocket.
pub fn is_asked_for(head: &Parts) -> bool {
    let has = |name: HeaderName, token: &str| {
        let values = head.headers.get_all(name).into_iter().filter_map(|v| v.to_str().ok());
        let mut tokens = values.flat_map(|value| value.split(',')).map(str::trim);
        tokens.any(|given| given.eq_ignore_ascii_case(token))
    };
    head.version <= Version::HTTP_11 && has(CONNECTION, "upgrade") && has(UPGRADE, "websocket")
}

fn wrong(status: StatusCode) -> Response<PlainBody> {
    let text = format!("{}\n", status.canonical_reason().unwrap_or_default());
    let mut response = Response::new(whole(text));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"));
    let kind = HeaderValue::from_static("text/plain; charset=utf-8");
    headers.insert(http::header::CONTENT_TYPE, kind);
    response
}

/// Returns the auth token of a WebSocket request. Browsers cannot set `Authorization` on such a
/// request, so a `token` cookie and `Sec-WebSocket-Protocol` are accepted too.
fn token(headers: &HeaderMap) -> Option<HeaderValue> {
    let cookies = headers.get_all(COOKIE).into_iter().filter_map(|value| value.to_str().ok());
    let mut pairs = cookies.flat_map(|value| value.split(';')).map(str::trim);
    if let Some(token) = pairs.find_map(|pair| pair.strip_prefix("token=")) {
        return HeaderValue::from_str(&format!("Bearer {token}")).ok();
    }
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    match protocol.and_then(|value| value.split_once("Bearer,")) {
        Some((_, token)) => HeaderValue::from_str(&format!("Bearer {}", token.trim())).ok(),
        None => headers.get(AUTHORIZATION).cloned(),
    }
}

impl<H: Handler> JsonHandler<H> {
    /// Answers the WebSocket handshake, and spawns a task that serves the upgraded connection.
    pub(super) fn socket(&self, head: &mut Parts) -> Response<PlainBody> {
        if head.method != Method::GET {
            return wrong(StatusCode::METHOD_NOT_ALLOWED);
        }
        let headers = &head.headers;
        let key = headers.get(SEC_WEBSOCKET_KEY).and_then(|key| key.to_str().ok());
        let key = key.filter(|key| STANDARD.decode(key).is_ok_and(|key| key.len() == 16));
        let is_13 = headers.get(SEC_WEBSOCKET_VERSION).is_some_and(|version| version == "13");
        let (Some(key), true) = (key, is_13) else { return wrong(StatusCode::BAD_REQUEST) };
        let Some(upgrade) = head.extensions.remove::<OnUpgrade>() else {
            return wrong(StatusCode::BAD_REQUEST);
        };
        let mut response = Response::new(whole(""));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let answer = response.headers_mut();
        answer.insert(UPGRADE, HeaderValue::from_static("websocket"));
        answer.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        if let Ok(accept) = HeaderValue::from_str(&derive_accept_key(key.as_bytes())) {
            answer.insert(SEC_WEBSOCKET_ACCEPT, accept);
        }
        let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).map(HeaderValue::as_bytes);
        if protocol.is_some_and(|protocol| protocol.starts_with(b"Bearer")) {
            answer.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
        }
        let mut inner = http::Request::new(()).into_parts().0;
        inner.method = Method::POST;
        inner.uri = head.uri.clone();
        crate::copy_trace_context(headers, &mut inner.headers);
        if let Some(token) = token(headers) {
            inner.headers.insert(AUTHORIZATION, token);
        }
        let handler = self.clone();
        tokio::task::spawn_local(async move {
            // Ignore connection errors, which affect only this client.
            if let Ok(upgraded) = upgrade.await {
                handler.talk(TokioIo::new(upgraded), inner).await;
            }
        });
        response
    }

    /// Relays messages between the WebSocket and the call, until either ends.
    pub(super) async fn talk(&self, io: impl AsyncRead + AsyncWrite + Unpin, head: Parts) {
        let (sender, receiver) = mpsc::channel(WAITING);
        // The library keeps the buffer of its largest message, so a socket keeps its room until it closes.
        let upload = Rc::new(Upload::new(&self.common.uploads, MAX_MESSAGE));
        let body = RequestBody::from_channel(receiver, Rc::clone(&upload));
        let mut serving = Box::pin(self.call(&head, body));
        let mut socket = open(io, upload).await;
        let mut answer: Option<PlainBody> = None;
        let mut output = Output::default();
        while !output.is_last {
            tokio::select! {
                response = &mut serving, if answer.is_none() => answer = Some(response.into_body()),
                chunk = next_frame(&mut answer) => match chunk {
                    Some(chunk) => output.push(&chunk),
                    None => output.end(),
                },
                () = receive(&mut socket, &sender, &mut output) => {}
            }
            // This also sends the library's answer to a ping or to a close frame.
            let mut messages = stream::iter(output.messages.drain(..).map(Ok));
            tokio::select! {
                biased;
                sent = tokio::time::timeout(WRITE_TIMEOUT, socket.send_all(&mut messages)) => {
                    output.is_last |= !matches!(sent, Ok(Ok(())));
                }
                // A client that has stopped reading must not delay a stop.
                _ = self.peer.stop.streams_end() => return,
            }
        }
    }
}

type Socket<IO> = WebSocketStream<Metered<IO>>;

/// A connection that stops reading a large message until `upload` has room.
struct Metered<IO> {
    io: IO,
    upload: Rc<Upload>,
    /// The bytes that were read of the present message, to within the size of one read.
    read: usize,
}

impl<IO> Metered<IO> {
    fn needs_room(&self) -> bool {
        self.read > SMALL && !self.upload.has_room()
    }

    fn end_message(&mut self) {
        self.read = 0;
        self.upload.completed();
    }

    /// Leaves out a control frame with a payload of `len` bytes. Such a frame can come within a message.
    fn skip(&mut self, len: usize) {
        const HEADER_BYTES: usize = 6;
        self.read = self.read.saturating_sub(HEADER_BYTES + len);
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Metered<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.needs_room() {
            // No waker is needed, because `read_message` sees this state and waits for the room.
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.io).poll_read(cx, buffer);
        let read = buffer.filled().len() - before;
        self.read += read;
        self.upload.received(read);
        polled
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Metered<IO> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

async fn open<IO: AsyncRead + AsyncWrite + Unpin>(io: IO, upload: Rc<Upload>) -> Socket<IO> {
    let config = WebSocketConfig::default()
        // The default would cost 128 KiB for each idle watch.
        .read_buffer_size(4096)
        .write_buffer_size(0)
        // Unlike the size of a message, that of a frame is checked before its payload is read.
        .max_frame_size(Some(MAX_MESSAGE))
        .max_message_size(Some(MAX_MESSAGE));
    WebSocketStream::from_raw_socket(Metered { io, upload, read: 0 }, Role::Server, Some(config))
        .await
}

/// Like [`read_message`], but closes a socket whose room other requests need. Cancel-safe.
async fn receive<IO: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut Socket<IO>,
    call: &mpsc::Sender<Bytes>,
    output: &mut Output,
) {
    let upload = Rc::clone(&socket.get_ref().upload);
    tokio::select! {
        biased;
        () = read_message(socket, call, output) => {}
        _ = upload.evicted() => output.close(CloseCode::Again),
    }
}

/// Reads one message, and passes a request on to the call. For a large message, it first returns when the socket has
/// got its room. Cancel-safe.
async fn read_message<IO: AsyncRead + AsyncWrite + Unpin>(
    socket: &mut Socket<IO>,
    call: &mpsc::Sender<Bytes>,
    output: &mut Output,
) {
    // A call that accepts no more requests may still respond. Then discard the requests and keep
    // reading, to notice when the client disconnects.
    let permit = call.reserve().await;
    let next = poll_fn(|cx| match socket.poll_next_unpin(cx) {
        Poll::Pending if socket.get_ref().needs_room() => Poll::Ready(None),
        polled => polled.map(Some),
    });
    let Some(message) = next.await else { return socket.get_ref().upload.reserve().await };
    match message {
        Some(Ok(request @ (Message::Text(_) | Message::Binary(_)))) => {
            socket.get_mut().end_message();
            if let Ok(permit) = permit {
                permit.send([&request.into_data()[..], b"\n"].concat().into());
            }
        }
        Some(Ok(Message::Close(_))) | None => output.is_last = true,
        Some(Ok(control)) => socket.get_mut().skip(control.len()),
        Some(Err(Error::Capacity(_))) => output.close(CloseCode::Size),
        Some(Err(Error::Utf8(_))) => output.close(CloseCode::Invalid),
        Some(Err(_)) => output.close(CloseCode::Protocol),
    }
}

/// Returns the next chunk of the response body. Never completes if there is no response yet.
async fn next_frame(answer: &mut Option<PlainBody>) -> Option<Bytes> {
    let Some(body) = answer else { return std::future::pending().await };
    loop {
        let frame = body.frame().await?.ok()?;
        if let Ok(data) = frame.into_data() {
            return Some(data);
        }
    }
}

/// What is to be sent to the client.
#[derive(Default)]
struct Output {
    messages: Vec<Message>,
    /// The incomplete last line of the response.
    line: Vec<u8>,
    /// Whether the connection closes once `messages` have been sent.
    is_last: bool,
}

impl Output {
    /// Adds a chunk of the response. Each complete line becomes a text message.
    fn push(&mut self, chunk: &[u8]) {
        for (at, part) in chunk.split(|byte| *byte == b'\n').enumerate() {
            if at > 0 {
                self.end_line();
            }
            self.line.extend_from_slice(part);
        }
    }

    fn end_line(&mut self) {
        let mut rest = Bytes::from(mem::take(&mut self.line));
        let mut kind = Data::Text;
        while !rest.is_empty() {
            let payload = rest.split_to(rest.len().min(MAX_SENT_FRAME));
            let frame = Frame::message(payload, OpCode::Data(kind), rest.is_empty());
            self.messages.push(Message::Frame(frame));
            kind = Data::Continue;
        }
    }

    /// Adds the incomplete last line, if any, and then a close frame.
    fn end(&mut self) {
        self.end_line();
        self.close(CloseCode::Normal);
    }

    fn close(&mut self, code: CloseCode) {
        self.messages.push(Message::Close(Some(CloseFrame { code, reason: "".into() })));
        self.is_last = true;
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::*;
    use crate::Uploads;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn a_token_comes_as_a_cookie_or_as_a_protocol() {
        let of = |pairs: &[_]| token(&headers(pairs)).map(|t| t.to_str().unwrap_or("").to_owned());
        assert_eq!(of(&[("sec-websocket-protocol", "Bearer, t.1")]).as_deref(), Some("Bearer t.1"));
        assert_eq!(of(&[("sec-websocket-protocol", "Bearer,t.1")]).as_deref(), Some("Bearer t.1"));
        assert_eq!(of(&[("cookie", "a=b; token=t.2")]).as_deref(), Some("Bearer t.2"));
        assert_eq!(of(&[("authorization", "t.3")]).as_deref(), Some("t.3"));
        assert_eq!(of(&[("sec-websocket-protocol", "json")]), None);
    }

    fn upload() -> Rc<Upload> {
        Rc::new(Upload::new(&Uploads::default(), MAX_MESSAGE))
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_large_message_waits_for_room() {
        let uploads = Uploads::new(1);
        let other = Upload::new(&uploads, 1);
        other.reserve().await;
        let message = |len| [header(0x81, len), vec![b' '; len]].concat();
        let pings = b"\x89\x80\0\0\0\0".repeat(SMALL / 4);
        let bytes = [pings, message(SMALL / 2).repeat(5), message(2 * SMALL)].concat();
        let (mut client, io) = duplex(bytes.len());
        client.write_all(&bytes).await.expect("room");
        let mut socket = open(io, Upload::new(&uploads, MAX_MESSAGE).into()).await;
        let (call, mut requests) = mpsc::channel(10);
        let mut read_all = async || {
            let mut output = Output::default();
            let mut step = async || {
                let step = receive(&mut socket, &call, &mut output);
                tokio::time::timeout(WRITE_TIMEOUT, step).await.is_ok()
            };
            while step().await {}
            std::iter::from_fn(|| requests.try_recv().ok()).count()
        };
        assert_eq!(read_all().await, 5);
        drop(other);
        assert_eq!(read_all().await, 1);
    }

    /// Reads `bytes` for a call that accepts no requests, until the connection ends. The client
    /// disconnects after the bytes if `leaves`. Returns the code of the server's close frame.
    async fn close_code(bytes: &[u8], leaves: bool) -> Option<CloseCode> {
        let (mut client, io) = duplex(bytes.len());
        client.write_all(bytes).await.expect("room");
        let _client = (!leaves).then_some(client);
        let (mut socket, call, mut output) =
            (open(io, upload()).await, mpsc::channel(1).0, Output::default());
        while !output.is_last {
            let step = receive(&mut socket, &call, &mut output);
            tokio::time::timeout(WRITE_TIMEOUT, step).await.expect("the end is noticed");
        }
        match output.messages.pop()? {
            Message::Close(frame) => frame.map(|frame| frame.code),
            other => panic!("{other:?}"),
        }
    }

    /// The header of a client's frame, with a mask of zeros.
    fn header(first: u8, len: usize) -> Vec<u8> {
        [&[first, 0xff][..], &(len as u64).to_be_bytes(), &[0; 4]].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_goes_is_noticed_when_the_call_takes_no_more() {
        let bytes = [header(0x81, 2), b"{}".to_vec()].concat();
        assert_eq!(close_code(&bytes, true).await, Some(CloseCode::Protocol));
    }

    #[tokio::test(start_paused = true)]
    async fn a_message_that_is_too_large_or_invalid_ends_the_connection() {
        let full = [header(0x02, MAX_MESSAGE), vec![0; MAX_MESSAGE]].concat();
        for (bytes, code) in [
            // The payload never arrives.
            (header(0x81, MAX_MESSAGE + 1), CloseCode::Size),
            ([full, header(0x00, 1), vec![0]].concat(), CloseCode::Size),
            ([header(0x81, 1), vec![0xff]].concat(), CloseCode::Invalid),
            (b"\x81\x01x".to_vec(), CloseCode::Protocol),
        ] {
            assert_eq!(close_code(&bytes, false).await, Some(code));
        }
    }

    #[tokio::test]
    async fn each_line_of_the_response_is_one_message() {
        let long = "€".repeat(MAX_SENT_FRAME);
        let mut output = Output::default();
        for chunk in ["a\nb", "c\n", &long, "\nd"] {
            output.push(chunk.as_bytes());
        }
        output.end();
        let (client, io) = duplex(2 * long.len());
        let mut messages = stream::iter(output.messages.into_iter().map(Ok));
        open(io, upload()).await.send_all(&mut messages).await.expect("room");
        let mut client = WebSocketStream::from_raw_socket(client, Role::Client, None).await;
        for line in ["a", "bc", &long, "d"] {
            assert!(client.next().await.expect("open").expect("valid") == Message::text(line));
        }
        assert!(client.next().await.expect("open").expect("valid").is_close());
    }

    #[test]
    fn an_upgrade_is_seen_among_other_words() {
        let mut head = http::Request::new(()).into_parts().0;
        head.headers = headers(&[("connection", "keep-alive, Upgrade"), ("upgrade", "WebSocket")]);
        assert!(is_asked_for(&head));
        head.headers.remove("upgrade");
        assert!(!is_asked_for(&head));
    }
}
