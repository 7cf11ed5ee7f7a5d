//! A minimal HTTP/2 client connection for the load generator. To save CPU, requests are
//! pre-encoded, headers are HPACK-indexed after their first use, and pending output is written at
//! once. Response headers are not parsed: a response without data counts as refused.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::ClientConfig;

use crate::socket::Socket;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;

const INITIAL_WINDOW_SIZE: u16 = 4;
/// The initial flow control window (RFC 9113, section 6.9.2).
const DEFAULT_WINDOW: i64 = 65_535;
/// The default maximum frame payload.
const FRAME_MAX: usize = 16_384;
/// The receive windows of a stream and of the connection. They are large enough not to throttle
/// lists.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
const READ_AT_ONCE: usize = 256 << 10;
/// The index of the newest entry in HPACK's dynamic table. The static table ends at 61.
const DYNAMIC: usize = 62;

/// An event received on a stream.
pub enum Event<'a> {
    /// A stream ID and a DATA payload, which includes gRPC's five-byte message prefixes.
    Data(u32, &'a [u8]),
    /// The stream with this ID has ended.
    End(u32),
}

struct Stream {
    id: u32,
    /// The bytes received since the last WINDOW_UPDATE.
    unread: u32,
    send_window: i64,
}

/// A message that waits for room in a window.
struct Blocked {
    id: u32,
    framed: Vec<u8>,
    /// The bytes of `framed` that have been sent.
    sent: usize,
    end: bool,
}

/// A connection that never blocks.
pub struct Link {
    socket: Socket,
    authority: String,
    /// The auth token, or empty without auth.
    token: String,
    /// The receive buffer, which keeps an incomplete frame between reads.
    input: Vec<u8>,
    filled: usize,
    output: Vec<u8>,
    streams: Vec<Stream>,
    blocked: VecDeque<Blocked>,
    next_id: u32,
    send_window: i64,
    /// The send window that a new stream has.
    peer_window: i64,
    unread: u32,
    /// The headers in the server's HPACK dynamic table, in insertion order.
    known: Vec<&'static str>,
}

impl Link {
    /// Connects, and sends the HTTP/2 preface and settings.
    pub fn connect(to: SocketAddr, tls: Option<&Arc<ClientConfig>>) -> io::Result<Link> {
        let mut link = Link {
            socket: Socket::connect(to, tls)?,
            authority: to.to_string(),
            token: String::new(),
            input: vec![0; READ_AT_ONCE],
            filled: 0,
            output: Vec::with_capacity(64 << 10),
            streams: Vec::new(),
            blocked: VecDeque::new(),
            next_id: 1,
            send_window: DEFAULT_WINDOW,
            peer_window: DEFAULT_WINDOW,
            unread: 0,
            known: Vec::new(),
        };
        link.output.extend_from_slice(PREFACE);
        link.frame(6, SETTINGS, 0, 0);
        link.output.extend_from_slice(&INITIAL_WINDOW_SIZE.to_be_bytes());
        link.output.extend_from_slice(&STREAM_WINDOW.to_be_bytes());
        link.grant(0, CONNECTION_WINDOW - DEFAULT_WINDOW as u32);
        link.flush()?;
        Ok(link)
    }

    /// Returns the socket, for registration with epoll.
    pub fn socket(&self) -> &TcpStream {
        self.socket.tcp()
    }

    /// Sends this auth token with all further calls.
    pub fn bear(&mut self, token: &str) {
        self.token = token.into();
    }

    /// Whether there is buffered output.
    pub fn wants_to_write(&self) -> bool {
        !self.output.is_empty() || self.socket.wants_flush()
    }

    /// Starts a call with its first message, and half-closes the stream if `end` is set. Returns
    /// the stream ID.
    pub fn open(&mut self, path: &'static str, message: &[u8], end: bool) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        self.streams.push(Stream { id, unread: 0, send_window: self.peer_window });
        let at = self.output.len();
        self.frame(0, HEADERS, END_HEADERS, id);
        self.header_block(path);
        let len = self.output.len() - at - 9;
        self.output[at..at + 3].copy_from_slice(&(len as u32).to_be_bytes()[1..]);
        self.send(id, message, end);
        id
    }

    /// Sends a further message on a stream.
    pub fn send(&mut self, id: u32, message: &[u8], end: bool) {
        let len = message.len() + 5;
        let fits = len <= FRAME_MAX
            && self.blocked.is_empty()
            && self.send_window >= len as i64
            && self.stream(id).is_some_and(|s| s.send_window >= len as i64);
        if fits {
            self.charge(id, len);
            self.frame(len, DATA, if end { END_STREAM } else { 0 }, id);
            self.output.push(0);
            self.output.extend_from_slice(&(message.len() as u32).to_be_bytes());
            self.output.extend_from_slice(message);
            return;
        }
        let mut framed = Vec::with_capacity(len);
        framed.push(0);
        framed.extend_from_slice(&(message.len() as u32).to_be_bytes());
        framed.extend_from_slice(message);
        self.blocked.push_back(Blocked { id, framed, sent: 0, end });
        self.unblock();
    }

    /// Writes buffered output until the socket would block.
    pub fn flush(&mut self) -> io::Result<()> {
        let mut written = 0;
        while written < self.output.len() {
            match self.socket.write(&self.output[written..]) {
                Ok(n) => written += n,
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        self.output.drain(..written);
        match self.socket.flush() {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => Ok(()),
            result => result,
        }
    }

    /// Reads the available bytes from the socket, and passes each stream event to `on`.
    pub fn read(&mut self, on: &mut dyn FnMut(Event<'_>)) -> io::Result<()> {
        loop {
            if self.filled == self.input.len() {
                self.input.resize(self.filled + READ_AT_ONCE, 0);
            }
            match self.socket.read(&mut self.input[self.filled..]) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(n) => {
                    self.filled += n;
                    let full = self.filled == self.input.len();
                    self.frames(on)?;
                    if !full {
                        return Ok(());
                    }
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Processes all complete frames in the receive buffer.
    fn frames(&mut self, on: &mut dyn FnMut(Event<'_>)) -> io::Result<()> {
        let input = std::mem::take(&mut self.input);
        let mut at = 0;
        let mut result = Ok(());
        while result.is_ok() && self.filled - at >= 9 {
            let head = &input[at..at + 9];
            let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            if self.filled - at < 9 + len {
                break;
            }
            let id = u32::from_be_bytes([head[5], head[6], head[7], head[8]]) & 0x7fff_ffff;
            result = self.take(head[3], head[4], id, &input[at + 9..at + 9 + len], on);
            at += 9 + len;
        }
        self.input = input;
        self.input.copy_within(at..self.filled, 0);
        self.filled -= at;
        result
    }

    fn take(
        &mut self,
        kind: u8,
        flags: u8,
        id: u32,
        payload: &[u8],
        on: &mut dyn FnMut(Event<'_>),
    ) -> io::Result<()> {
        match kind {
            DATA => {
                self.received(id, payload.len() as u32);
                on(Event::Data(id, without_padding(flags, payload)));
                if flags & END_STREAM != 0 {
                    self.ended(id, on);
                }
            }
            HEADERS if flags & END_STREAM != 0 => self.ended(id, on),
            RST_STREAM => self.ended(id, on),
            SETTINGS if flags & ACK == 0 => self.settings(payload),
            PING if flags & ACK == 0 => {
                self.frame(8, PING, ACK, 0);
                self.output.extend_from_slice(payload);
            }
            WINDOW_UPDATE => self.granted(id, payload),
            GOAWAY => return Err(io::Error::other("the server ends the connection")),
            _ => {}
        }
        Ok(())
    }

    fn ended(&mut self, id: u32, on: &mut dyn FnMut(Event<'_>)) {
        if let Some(at) = self.streams.iter().position(|s| s.id == id) {
            self.streams.swap_remove(at);
            on(Event::End(id));
        }
    }

    /// Counts received bytes, and sends a WINDOW_UPDATE once half a window is used.
    fn received(&mut self, id: u32, len: u32) {
        self.unread += len;
        if self.unread >= CONNECTION_WINDOW / 2 {
            let more = std::mem::take(&mut self.unread);
            self.grant(0, more);
        }
        let Some(stream) = self.stream(id) else { return };
        stream.unread += len;
        if stream.unread >= STREAM_WINDOW / 2 {
            let more = std::mem::take(&mut stream.unread);
            self.grant(id, more);
        }
    }

    fn settings(&mut self, payload: &[u8]) {
        for one in payload.as_chunks::<6>().0 {
            let value = u32::from_be_bytes([one[2], one[3], one[4], one[5]]);
            if u16::from_be_bytes([one[0], one[1]]) == INITIAL_WINDOW_SIZE {
                let by = i64::from(value) - self.peer_window;
                self.peer_window = i64::from(value);
                self.streams.iter_mut().for_each(|s| s.send_window += by);
            }
        }
        self.frame(0, SETTINGS, ACK, 0);
        self.unblock();
    }

    fn granted(&mut self, id: u32, payload: &[u8]) {
        let Ok(by) = payload.try_into().map(u32::from_be_bytes) else { return };
        if id == 0 {
            self.send_window += i64::from(by);
        } else if let Some(stream) = self.stream(id) {
            stream.send_window += i64::from(by);
        }
        self.unblock();
    }

    /// Sends as much blocked data as the flow control windows allow.
    fn unblock(&mut self) {
        while let Some(mut first) = self.blocked.pop_front() {
            let Some(stream) = self.stream(first.id) else { continue };
            let room = stream.send_window.min(self.send_window).clamp(0, FRAME_MAX as i64) as usize;
            let rest = &first.framed[first.sent..];
            let len = rest.len().min(room);
            let last = len == rest.len();
            if len > 0 {
                self.charge(first.id, len);
                self.frame(len, DATA, if first.end && last { END_STREAM } else { 0 }, first.id);
                self.output.extend_from_slice(&rest[..len]);
                first.sent += len;
            }
            if !last {
                self.blocked.push_front(first);
                if len == 0 {
                    return;
                }
            }
        }
    }

    fn charge(&mut self, id: u32, len: usize) {
        self.send_window -= len as i64;
        if let Some(stream) = self.stream(id) {
            stream.send_window -= len as i64;
        }
    }

    fn stream(&mut self, id: u32) -> Option<&mut Stream> {
        self.streams.iter_mut().find(|s| s.id == id)
    }

    fn grant(&mut self, id: u32, by: u32) {
        self.frame(4, WINDOW_UPDATE, 0, id);
        self.output.extend_from_slice(&by.to_be_bytes());
    }

    fn frame(&mut self, len: usize, kind: u8, flags: u8, id: u32) {
        self.output.extend_from_slice(&(len as u32).to_be_bytes()[1..]);
        self.output.extend_from_slice(&[kind, flags]);
        self.output.extend_from_slice(&id.to_be_bytes());
    }

    /// Encodes the headers of a call like a gRPC client: as literals first, and then as HPACK indexes.
    fn header_block(&mut self, path: &'static str) {
        // `:method: POST` and both schemes are in the static table, and so are the names of most other headers.
        let scheme = if self.socket.has_tls() { 0x87 } else { 0x86 };
        self.output.extend_from_slice(&[0x83, scheme]);
        let authority = std::mem::take(&mut self.authority);
        self.header(":authority", &[0x41], authority.as_bytes());
        self.authority = authority;
        self.header(path, &[0x44], path.as_bytes());
        self.header("content-type", &[0x5f], b"application/grpc");
        self.header("te", &[0x40, 2, b't', b'e'], b"trailers");
        self.header("user-agent", &[0x7a], b"etch-bench/1");
        let token = std::mem::take(&mut self.token);
        if !token.is_empty() {
            self.header("token", b"\x40\x05token", token.as_bytes());
        }
        self.token = token;
    }

    /// Encodes a header as an HPACK index if it was sent before, and otherwise as a literal.
    fn header(&mut self, which: &'static str, name: &[u8], value: &[u8]) {
        if let Some(at) = self.known.iter().position(|k| *k == which) {
            self.output.push(0x80 | (DYNAMIC + self.known.len() - 1 - at) as u8);
            return;
        }
        self.known.push(which);
        self.output.extend_from_slice(name);
        // Lengths of 127 and more would need further bytes; nothing here is so long.
        self.output.push(value.len() as u8);
        self.output.extend_from_slice(value);
    }
}

fn without_padding(flags: u8, payload: &[u8]) -> &[u8] {
    if flags & PADDED == 0 {
        return payload;
    }
    let pad = payload.first().map_or(0, |n| usize::from(*n));
    payload.get(1..payload.len().saturating_sub(pad)).unwrap_or_default()
}
